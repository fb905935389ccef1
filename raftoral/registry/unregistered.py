"""What an application's workflows name, although its registry lacks it."""

from __future__ import annotations

from inspect import isgeneratorfunction, unwrap
from types import FunctionType
from typing import TYPE_CHECKING, Any

from raftoral import slips
from raftoral.convert.annotations import raw_annotations
from raftoral.registry.definition import location_of
from raftoral.registry.named import reached_from
from raftoral.replay.effects import Activity, Workflow

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.registry.app import Registry


class Unregistered:
    """The functions whose results a replay may read, and the workflows, that a registry does not have."""

    def __init__(self, registry: Registry) -> None:
        self.functions: list[tuple[str, Callable[..., Any]]] = []
        """Those that declare a result, with their names. A plain function may be an activity too."""
        self.activities: list[str] = []
        """The names of the activities among them that belong in the registry."""
        self.workflows: list[Workflow[Any, Any]] = []
        for value in reached_from(registry.declared_workflows()):
            kind = type(value)  # `isinstance` would evaluate lazy objects.
            if issubclass(kind, Workflow):
                self.workflows.append(value)
            elif kind is Activity and _has_result(value.function):
                listed = registry.activities.get(value.name)
                if listed is None or _unbound(listed.function) is not _unbound(value.function):
                    self.functions.append((value.name, value.function))
                if listed is None and not value.remote:
                    self.activities.append(value.name)
            elif kind is FunctionType and _may_be_activity(value):
                self.functions.append((value.__qualname__, value))


def _may_be_activity(function: FunctionType) -> bool:
    is_ours = str(function.__module__).startswith("raftoral.")
    return not (is_ours or isgeneratorfunction(function)) and _has_result(function)


def _has_result(function: Callable[..., Any]) -> bool:
    try:
        result = raw_annotations(_unbound(function)).get("return")
    except TypeError:  # A callable object.
        return False
    return result is not None and result != "None"


def _unbound(function: Any) -> Any:
    return getattr(function, "__func__", function)


def warn_of_namesake(registry: Registry, workflow: Workflow[Any, Any]) -> None:
    """Warn if the runs of a function would execute another one, which is registered under its name."""
    registered = registry.workflows.get((workflow.name, workflow.version))
    if registered is None or registered.function is workflow.function:
        return
    at, used = location_of(workflow), location_of(registered)
    modules = [unwrap(each.function).__globals__ for each in (workflow, registered)]
    # A script that is also imported has each of its functions twice.
    if at != used or modules[0] is modules[1]:
        message = (
            f"this function is not registered, so its runs execute that of {used.file}:{used.line}, which has "
            "the same name; register this one instead, or under another name"
        )
        slips.warn(message, at, workflow=workflow.name)
