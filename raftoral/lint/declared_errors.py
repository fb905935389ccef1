"""Tells the lint whether an `except` around some steps can ever run (rule RPY28).

    try:
        yield Compute("charge", charge, card).raises(CardDeclined)
    except CardDeclined:
        ...

A `Compute` step runs an activity, and a `CallWorkflow` step a child workflow. This handler runs only because the step
*declares* the error, with ``raises`` here or on the activity's decorator. Without that, the step is *held*: it waits
for an operator instead of raising. Two more rules apply:

- ``except ValueError`` does not run, even if that is the base of `CardDeclined`.
- An error *leaves doubt* if the step's work may have been done, as after a timeout. Such an error holds the step even
  if it is declared, unless the step has the option ``best_effort``.

`Declarations` collects what the steps of one `try` declare, and compares that with a handler's class, ``caught``. The
lint reads only source, so it knows a class as a `Target`: a `Class` of the project, a `Builtin`, or an `External` name
from a library. ``names`` resolves an expression to its `Target`, or to None if the source does not show it.
"""

from __future__ import annotations

import ast
import builtins
import sys
from typing import TYPE_CHECKING, Final

from raftoral.introspection import read_member
from raftoral.lint.kinds import Names, innermost_call
from raftoral.lint.modules import Class, Function, Variable
from raftoral.lint.names import Builtin, External
from raftoral.lint.uses import role_decorator
from raftoral.replay.declared_errors import can_catch
from raftoral.replay.errors.client_errors import UNKNOWN
from raftoral.replay.errors.failures import outcome_unknown
from raftoral.replay.errors.outcomes import classify_by_name

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.lint.names import Target

_DEPTH_MAX: Final = 20
"""Ends a cycle of constants or of base classes."""
# The classes above all errors, as a `raises` may give them: by name, or as the class itself.
_ROOTS: Final = ("Exception", "BaseException", Builtin("Exception"), Builtin("BaseException"))


class Declarations:
    """The errors that some steps declare, and their options that decide which failures the code sees."""

    def __init__(self) -> None:
        self.errors: list[Target | str | None] = []
        """The classes and names. None stands for any that the source does not show."""
        self.options: set[str] = set()
        """The names of the steps' options and of their decorators' keywords, such as "timeout" or "best_effort"."""
        self.has_activities = False
        self.children: list[str] = []
        """The functions of the Python children."""

    def read(self, names: Names, call: ast.Call, effect: str) -> None:
        """Add what one call declares. ``Compute(...).raises(A)`` is two calls, and each is passed here by itself."""
        if effect not in ("Compute", "CallWorkflow"):
            return
        # This call is an option such as `.raises(...)`. The innermost call of the chain is the step itself.
        if innermost_call(call) is not call or isinstance(names.target(call.func), Function | None):
            self.options.add(method := getattr(call.func, "attr", ""))
            if method == "raises":
                self._add(names, call.args)
            return
        self.has_activities |= effect == "Compute"
        # In `Compute("charge", charge, card)`, the function follows the name of the step.
        function = call.args[1] if len(call.args) > 1 else None
        # A name in a string, or a lambda, brings no decorator with `raises`.
        if isinstance(function, ast.Constant | ast.JoinedStr | ast.Lambda):
            return
        target = function and names.target(function)
        if isinstance(target, Function):
            self.read_function(names, target)
        else:
            self.errors.append(None)

    def read_function(self, names: Names, target: Function) -> None:
        """Add what the decorator of an activity or a child declares."""
        if (role := role_decorator(target, names)) is None:
            # It is neither an activity nor a workflow. But an unknown decorator may make it one, which declares
            # anything.
            self.errors += [None] if target.node.decorator_list else []
        else:
            noun, decorator = role
            self.children += [target.node.name] if noun == "workflow" else []
            keywords = getattr(decorator, "keywords", ())
            self.options.update(each.arg for each in keywords if each.arg)
            # A keyword without a name is `**options`, which may contain `raises`.
            given = (each.value for each in keywords if each.arg in ("raises", None))
            self._add(Names.of(names.project, target), given)

    def _add(self, names: Names, expressions: Iterable[ast.expr], depth: int = 0) -> None:
        """Add the classes and names in the value of a ``raises``, also through collections and module constants."""
        for each in expressions:
            match each, names.target(each):
                case ast.Tuple(items) | ast.List(items) | ast.Set(items), _:
                    self._add(names, items, depth)
                case ast.Starred(value), _:
                    self._add(names, [value], depth)
                case ast.Constant(str(name)), _:
                    self.errors.append(name.rpartition(".")[2])
                # A module variable that is assigned once.
                case _, Variable(module, _, [ast.expr() as value]) if depth < _DEPTH_MAX:
                    self._add(Names.at_top(names.project, module), [value], depth + 1)
                case _, Class() | Builtin() | External() as target:
                    self.errors.append(target)
                case _:
                    self.errors.append(None)

    def extend(self, other: Declarations) -> None:
        """Add the declarations of other steps."""
        self.errors += other.errors
        self.options |= other.options
        self.has_activities |= other.has_activities
        self.children += other.children

    def may_declare(self, names: Names, caught: Target) -> bool:
        """Return whether ``caught`` may be a declared class, or a subclass of one."""
        # The workflow does not get the activity's own exception, but one whose class is made to derive from the
        # declared classes. Python does not allow that for every class, and `can_catch` tries it.
        if (kind := loaded_class(caught)) is not None and not can_catch(kind):
            return False
        lineage = _lineage(names, caught)
        known = {_name_of(each) for each in lineage if each is not None}
        for error in self.errors:
            if error in _ROOTS:
                continue  # Declaring `Exception` lets no more specific handler run.
            # `lineage` has `caught` and its bases, and contains None if some bases are unknown.
            if isinstance(error, str):
                # As in `raises="CardDeclined"`. An unknown base may have that name too.
                is_match = error in known or None in lineage
            elif isinstance(error, Class):
                # A class of the project must be among the known bases.
                is_match = error in lineage
            else:
                # A builtin, a library's class, or None. Whatever is unknown on either side counts as a match.
                base = error and loaded_class(error)
                is_match = base is None or base in lineage or None in lineage
            if is_match:
                return True
        return False

    def declares(self, names: Names, caught: Target) -> bool:
        """Return whether the source shows that ``caught`` is declared, or a base of it that the project defines."""
        own = (caught, *project_classes(names, caught))
        is_listed = any(each in self.errors or _name_of(each) in self.errors for each in own)
        return is_listed and self.may_reach(names, caught)

    def may_reach(self, names: Names, caught: Target) -> bool:
        """Return whether the failure of a step may reach a handler for ``caught``."""
        if not self.may_declare(names, caught):
            return False
        if is_timeout(caught) and self.options & {"timeout", "deadline"}:
            return False  # A step's own time limit raises no `TimeoutError`.
        # Without `best_effort`, an error that leaves doubt holds the step.
        return "best_effort" in self.options or not leaves_doubt(caught)

    def advice(self, caught: Target, text: str) -> tuple[str, ...]:
        """Return how to get the failures that a handler for ``caught``, spelt as ``text``, is meant for."""
        kind, name = loaded_class(caught), _name_of(caught)
        by_name = f'write `except WorkflowFailed as failure:`, and test `failure.name == "{name}"`'
        if_optional = "if its work may be repeated or lost"
        if is_timeout(caught):
            return (
                f"write `except WorkflowFailed:`, and add `.best_effort()` to the step {if_optional}",
                "without that, a timeout holds the step, since the work may have been done",
            )
        if kind is not None and not can_catch(kind):
            return by_name, f"also declare the error on the step: `.raises({text})`"
        if not self.has_activities:
            if self.children:
                return (f"declare it on `{self.children[0]}`: `@durable(raises=({text},))`",)
            return (by_name,)
        if leaves_doubt(caught):
            return (
                f"add `.raises({text}).best_effort()` to the step {if_optional}",
                "without that, this error holds the step, since the work may have been done",
            )
        declare = (
            f"if it means that the work was not done, declare it on the step: `.raises({text})`"
        )
        if isinstance(caught, Class):
            return (declare,)
        return (
            declare,
            f"a timeout or an HTTP 5xx still holds the step; also add `.best_effort()` {if_optional}",
        )


def loaded_class(target: Target) -> type | None:
    """Return the exception class that a builtin or a library's name is, if that library is imported already."""
    found: object = None
    if isinstance(target, Builtin):
        found = getattr(builtins, target.name)
    elif isinstance(target, External):
        package, *path = target.dotted.split(".")
        found = sys.modules.get(package)
        for name in path:
            found = None if found is None else read_member(found, name)
    return found if _is_error(found) else None  # type: ignore[return-value]


def _is_error(value: object) -> bool:
    return issubclass(type(value), type) and issubclass(value, BaseException)  # type: ignore[arg-type]


def is_timeout(caught: Target) -> bool:
    """Return whether a class is the built-in `TimeoutError`, under any of its names."""
    aliases = ("asyncio.TimeoutError", "concurrent.futures.TimeoutError", "socket.timeout")
    return caught == Builtin("TimeoutError") or getattr(caught, "dotted", "") in aliases


def leaves_doubt(caught: Target) -> bool:
    """Return whether the name of a class says that the work may have been done, so that declaring it is not enough."""
    if isinstance(caught, Class):
        return False
    name = _name_of(caught)
    # Ask the two functions with which a node judges real errors. One takes a class, and the other a stored failure,
    # `[name, message, details]`, so make up one of each with this name. `UNKNOWN` means that the response was lost or
    # late.
    is_lost = classify_by_name(type(name, (), {})) == UNKNOWN
    return is_lost or is_timeout(caught) or outcome_unknown([name, "", {}])


def _name_of(target: Target | type) -> str:
    match target:
        case type():
            return target.__name__
        case Class():
            return target.node.name
        case External(dotted):
            return dotted.rpartition(".")[2]
        case _:
            return str(getattr(target, "name", ""))


def project_classes(names: Names, caught: Target) -> list[Class]:
    """Return a class and its bases, as far as the project defines them."""
    return [each for each in _lineage(names, caught) if isinstance(each, Class)]


def is_failure_class(names: Names, kind: Class) -> bool:
    """Return whether a class of the project derives from `WorkflowFailed`."""
    return any(each and _name_of(each) == "WorkflowFailed" for each in _lineage(names, kind))


def _lineage(names: Names, target: Target | None, depth: int = 0) -> list[Target | type | None]:
    """Return a class and its bases. None stands for those that are unknown."""
    if isinstance(target, Class) and depth < _DEPTH_MAX:
        # `top` resolves an expression at the top level of a module.
        bases = (names.top(target.module, each) for each in target.node.bases)
        return [target, *(each for base in bases for each in _lineage(names, base, depth + 1))]
    kind = target and loaded_class(target)
    return [*kind.__mro__] if kind else [target, None]
