"""Which signals and updates a Python workflow takes, and their types, so that others are rejected.

Owns the look-ups of what `raftoral.lint.mail` found in the text. They happen when the first one comes:
a workflow may be registered before the rest of its module is there. Nothing is evaluated or imported.
"""

from __future__ import annotations

import ast
import builtins
import inspect
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.convert import shape
from raftoral.errors import InvalidInput

if TYPE_CHECKING:
    from raftoral.convert import Values
    from raftoral.lint.mail import Mail
    from raftoral.lint.modules import Function
    from raftoral.replay.effects import Workflow
    from raftoral.values import Value

_UNKNOWN: Final = object
"""Stands for a type that the text does not show."""
_COMPUTED: Final = ""
"""Stands for the key of a callback that the text does not show."""


class Boxes(NamedTuple):
    """The names that a workflow takes, each with its types; ``complete`` if it takes no other one."""

    kinds: dict[str, list[Any]]
    complete: bool


class Mailboxes:
    """What one workflow takes. ``found`` is what the lint read; None if it did not look."""

    def __init__(self, workflow: Workflow[Any, Any], found: Mail | None) -> None:
        self._workflow = workflow
        self._found = found
        self._boxes: dict[str, Boxes] = {}

    def checked(self, noun: str, name: str, payload: object, values: Values) -> Value:
        """Return the payload of a signal, an update or a callback (``noun``) as it is stored.

        `InvalidInput` says what was expected. Where the type is not known, the run checks it later.
        """
        kinds, complete = self.boxes(noun)
        if noun == "callback":
            # Its key may be computed, so it may be any of those too.
            wanted = [*kinds.get(name, ()), *kinds.get(_COMPUTED, ())]
        elif name not in kinds and complete:
            from raftoral.lang.boundary import unknown_mail

            raise unknown_mail(noun, name, self._workflow.name, kinds)
        else:
            wanted = kinds.get(name, [])
        if not wanted or _UNKNOWN in wanted:
            return values.data(payload, f"{noun} {name}")
        try:
            return values.payload(payload, wanted, f"{noun} {name}")
        except InvalidInput as error:
            takes = " or ".join(shape(kind) for kind in wanted)
            raise InvalidInput(f"{error}; workflow {self._workflow.name} takes {takes}") from None

    def boxes(self, noun: str) -> Boxes:
        """Return the names of the signals or updates (``noun``), with their types."""
        if noun not in self._boxes:
            self._boxes[noun] = self._look(noun)
        return self._boxes[noun]

    # -------------------------------------------------------------- from the text to the types
    def _look(self, noun: str) -> Boxes:
        kinds: dict[str, list[Any]] = {}
        complete = self._found is not None and self._found.complete
        for taking in [] if self._found is None else self._found.takings:
            if taking.noun != noun:
                continue
            name = self._value(taking.name, taking.function)
            if noun == "callback" and not isinstance(name, str):
                name = noun if taking.name is None or name is None else _COMPUTED
            if isinstance(name, str):
                kind = Any if taking.kind is None else self._value(taking.kind, taking.function)
                known = kinds.setdefault(name, [])
                if kind not in known:
                    known.append(kind)
            else:
                complete = False
        said = self._workflow.mail.get(noun)
        if said is None:
            return Boxes(kinds, complete)
        return Boxes(kinds | {name: [kind] for name, kind in said.items()}, complete=True)

    def _value(self, node: ast.expr | None, function: Function) -> Any:
        """Return what an expression of ``function`` names for this workflow, or `_UNKNOWN`."""
        try:
            return self._found_at(node, function)
        except Exception:  # a type of the application may raise anything: the kind is unknown then
            return _UNKNOWN

    def _found_at(self, node: ast.expr | None, function: Function) -> Any:
        match node:
            case ast.Constant(value):
                return value
            case ast.Name(name):
                return self._named(name, function)
            case ast.Attribute(value, name):
                return getattr(self._found_at(value, function), name)
            case ast.Subscript(value, index):
                return self._found_at(value, function)[self._found_at(index, function)]
            case ast.Tuple(items):
                return tuple(self._found_at(item, function) for item in items)
            case ast.BinOp(left, ast.BitOr(), right):
                return self._found_at(left, function) | self._found_at(right, function)
            case _:
                raise LookupError("it is worked out")

    def _named(self, name: str, function: Function) -> Any:
        own = inspect.unwrap(self._workflow.function)
        inside: Function | None = function
        while inside is not None and name not in inside.names:
            inside = inside.outer
        if inside is None:
            names = _names_of(function.module.path, own)
            return names[name] if name in names else vars(builtins)[name]
        if own.__qualname__.startswith(f"{inside.qualname}.<locals>."):
            return inspect.getclosurevars(own).nonlocals[name]
        raise LookupError("a variable of the workflow")


def _names_of(path: Path, own: Any) -> dict[str, Any]:
    """Return the names of the module that was imported from ``path``; none if there is none."""
    modules = [getattr(module, "__dict__", {}) for module in [*sys.modules.values()]]
    for names in [own.__globals__, *modules]:
        file = names.get("__file__")
        if isinstance(file, str) and file.endswith(path.name) and Path(file).resolve() == path:
            return dict(names)
    return {}
