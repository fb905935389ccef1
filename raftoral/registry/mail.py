"""Validate signals, updates and callbacks against the names and types that a Python workflow accepts.

`raftoral.lint.mail` finds the expressions in the source; this module resolves them to objects, without executing
or importing anything. It does so when the first message arrives, because a workflow may be registered before the
rest of its module has loaded.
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
"""Placeholder for a type that cannot be determined from the source."""
_COMPUTED: Final = ""
"""Placeholder for a callback key that cannot be determined from the source."""


class Boxes(NamedTuple):
    """The message names that a workflow accepts, with their types. ``complete`` means that there are no others."""

    kinds: dict[str, list[Any]]
    complete: bool


class Mailboxes:
    """The messages that one workflow accepts. ``found`` is the lint's result, or None if there is none."""

    def __init__(self, workflow: Workflow[Any, Any], found: Mail | None) -> None:
        self._workflow = workflow
        self._found = found
        self._boxes: dict[str, Boxes] = {}

    def checked(self, noun: str, name: str, payload: object, values: Values) -> Value:
        """Validate the payload of a signal, update or callback (``noun``), and return its stored form.

        Raises `InvalidInput` with the expected type. If the type is unknown here, the run checks it later.
        """
        kinds, complete = self.boxes(noun)
        if noun == "callback":
            # Callback keys may be computed, so the types of those callbacks are candidates too.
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

    # -------------------------------------------------------------- resolving expressions to types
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
        """Resolve an expression in ``function`` to the object that it names, or to `_UNKNOWN`."""
        try:
            return self._found_at(node, function)
        except Exception:  # Application types may raise anything.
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
    """Return the globals of the module imported from ``path``, or an empty dict if there is none."""
    modules = [getattr(module, "__dict__", {}) for module in [*sys.modules.values()]]
    for names in [own.__globals__, *modules]:
        file = names.get("__file__")
        if isinstance(file, str) and file.endswith(path.name) and Path(file).resolve() == path:
            return dict(names)
    return {}
