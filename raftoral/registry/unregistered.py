"""Finds what an application's workflows name, although its registry lacks it.

A step can call a function directly, as in ``Compute("price", price)``, without registering it. A replay still reads the
stored result as that function's return type. So if a release changes only that annotation, its live runs may no longer
replay.

A node tests that by replaying the live runs whenever the digest of its code is new
(`raftoral.runtime.definitions.checking`). A digest of only the registry would miss this change. So `Unregistered` finds
such functions, and digests their annotations.

`refuse_namesake` handles a related mistake: a run executes whichever function is registered under its workflow's name,
and not the one that its caller has passed.
"""

from __future__ import annotations

from hashlib import sha256
from inspect import isgeneratorfunction, unwrap
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final, ForwardRef, get_args, get_origin

from raftoral.advice import slips
from raftoral.convert.annotations import raw_annotations
from raftoral.errors import UsageError
from raftoral.registry.definition import location_of
from raftoral.registry.named import reached_from
from raftoral.replay.effects import Activity, Workflow
from raftoral.replay.effects.topics import Topic

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.registry.app import Registry

TABLE_ITEMS_MAX: Final = 20_000
"""How many items of global dicts and lists are searched for functions. They may be large data."""


class Unregistered:
    """The functions whose results a replay may read, and the workflows, that a registry does not have."""

    def __init__(self, registry: Registry) -> None:
        self.functions: list[tuple[str, Callable[..., Any]]] = []
        """The functions that declare a result type, with their names. One without ``@activity`` can be a step too."""
        self.activities: list[str] = []
        """The names of those that have ``@activity``, are not remote, and so belong in the registry."""
        self.workflows: list[Workflow[Any, Any]] = []
        """The other workflows that the registered ones name, such as their children."""
        # The values that the workflows' code names, also through helpers, and through dicts and lists.
        for value in reached_from(registry.declared_workflows(), TABLE_ITEMS_MAX):
            # A global may be a lazy proxy, which `isinstance` would make load its object. `type` does not.
            kind = type(value)
            if issubclass(kind, Workflow):
                self.workflows.append(value)
            elif kind is Activity and _has_result(value.function):
                self._add_activity(value, registry)
            elif kind is FunctionType and _may_be_activity(value):
                self.functions.append((value.__qualname__, value))

    def _add_activity(self, activity: Activity[Any, Any], registry: Registry) -> None:
        """Add an activity that a workflow names, unless the registry has this very function."""
        listed = registry.activities.get(activity.name)
        # The registry may have another function under the same name. A replay still takes the result's type from the
        # function that the step names, so that one counts as unregistered.
        if listed is None or _unbound(listed.function) is not _unbound(activity.function):
            self.functions.append((activity.name, activity.function))
        # An activity that is declared `remote` is meant to run elsewhere, so this registry need not have it.
        if listed is None and not activity.remote:
            self.activities.append(activity.name)

    def types_digest(self) -> str:
        """Return a digest of the annotations of ``functions`` that is the same in every process."""
        described = [
            f"{name} {parameter} {_describe(annotation)}"
            for name, function in self.functions
            for parameter, annotation in _annotations(function).items()
        ]
        return sha256(ascii(sorted(described)).encode()).hexdigest()


def _describe(annotation: Any) -> str:
    """Return the names and constants in an annotation. Its `repr` could call application code."""
    kind = type(annotation)
    # An annotation that is still text, or a constant as in `Literal[1]`.
    if kind in (str, int, bool, ForwardRef):
        return str(getattr(annotation, "__forward_arg__", annotation))
    if issubclass(kind, type):
        return str(annotation.__qualname__)
    # A union or a generic type: `list[int]` becomes "list int".
    if kind.__module__ in ("types", "typing") and (origin := get_origin(annotation)) is not None:
        return " ".join(map(_describe, (origin, *get_args(annotation))))
    # Anything else is described by its class, so None becomes "NoneType".
    return kind.__qualname__


def _may_be_activity(function: FunctionType) -> bool:
    """Return whether a step may call this function and read its result. A generator is workflow code, and no step."""
    is_ours = str(function.__module__).startswith("raftoral.")
    return not (is_ours or isgeneratorfunction(function)) and _has_result(function)


def _has_result(function: Callable[..., Any]) -> bool:
    """Return whether a function has a return annotation other than None, written as the object or as text."""
    return _describe(_annotations(function).get("return")) not in ("NoneType", "None")


def _annotations(function: Callable[..., Any]) -> dict[str, Any]:
    try:
        return raw_annotations(_unbound(function))
    except Exception:  # A callable object, or a deferred annotation that raises.
        return {}


def _unbound(function: Any) -> Any:
    """Return the function behind a bound method; any other object as it is."""
    return getattr(function, "__func__", function)


def refuse_namesake(registry: Registry, workflow: Workflow[Any, Any]) -> None:
    """Raise `UsageError` if the runs of a function would execute another one, which is registered under its name."""
    registered = registry.workflows.get((workflow.name, workflow.version))
    if registered is None or registered.function is workflow.function:
        return
    if type(workflow) is Topic:
        # A topic is a built-in workflow. Each `Topic` object has a function of its own, but all have the same code.
        return
    # The file and the line of the function that was passed, and of the one that its runs would execute.
    at, used = location_of(workflow), location_of(registered)
    own_globals = unwrap(workflow.function).__globals__
    registered_globals = unwrap(registered.function).__globals__
    # A script that is also imported is loaded twice, as `__main__` and under its own name. The two functions then have
    # the same location, but different globals, and are the same code.
    if at == used and own_globals is not registered_globals:
        return
    # The user can allow this with a comment in the source, at either function. The message says how.
    if not any(slips.is_allowed(each, slips.CODE) for each in (at, used)):
        raise UsageError(
            f"workflow {workflow.name}: the function at {at.file}:{at.line} is not registered, so its runs would "
            f"execute that of {used.file}:{used.line}, which has the same name; register this one instead, or "
            f"under another name. {slips.how_to_allow()}"
        )
