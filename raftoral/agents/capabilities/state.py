"""Records what a tool call and its hooks change in the state of an agent's capabilities, and restores it.

A *capability* is a plug-in of an agent. Suppose that one allows three calls of ``search``, and counts them in a hook.
The node dies after the third. Without this code, the next attempt would count from zero, and allow three more.

A later attempt of the activity reuses the stored result of a call, and runs neither the tool nor the hooks around it.
So `StateWatch` finds the call's changes, which are stored with its result, and `restore_state` repeats them. Hooks
outside calls run again, and rebuild the rest.

The agents are Pydantic AI's, and run inside an activity. A `Turn` is Raftoral's record of one run of an agent, and
``ctx`` is Pydantic AI's context of the same run.

A *state* is one of these:

- the value of a `CapabilityState` attribute. Its *key* is ``CLASS.ATTRIBUTE#ID``;
- the copy that a capability's ``for_run`` returns, with the key ``CLASS#ID``. Only its scalar attributes count, since
  the others may be shared with other runs.

The *changes* of a call map each state's key to its changed fields, and each of those to its new value as JSON, as in
``{"Budget.state#1": {"calls": "3"}}``. A state that is a container has one field, whose name is empty.
"""

from __future__ import annotations

import json
from collections import Counter, deque
from contextlib import suppress
from copy import copy
from datetime import date
from enum import Enum
from numbers import Number
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from pydantic_ai import capabilities
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.exceptions import UserError

from raftoral.agents.digests import digest
from raftoral.agents.encoding import decode_output, encode_output
from raftoral.agents.members import Member, members_of
from raftoral.agents.outer_hooks import all_capabilities, outermost_first
from raftoral.caches import by_type
from raftoral.replay.activity.agent_warnings import warn

if TYPE_CHECKING:
    from collections.abc import Mapping

    from pydantic_ai import RunContext

    from raftoral.agents.turn import Turn

Changes: TypeAlias = "Mapping[str, Mapping[str, str]]"

_CONTAINERS: Final = (dict, list, set, deque)
_SCALARS: Final = (type(None), str, Number, Enum, date)
# Pydantic AI 2.82 lacks this class. Nothing is an instance of the empty tuple, so no attribute is a state there.
_DECLARATION: Final[Any] = getattr(capabilities, "CapabilityState", ())
_INSIDE_CALLS: Final = (
    *("get_toolset", "get_wrapper_toolset"),
    *("before_tool_execute", "wrap_tool_execute", "after_tool_execute", "on_tool_execute_error"),
    *("before_output_process", "wrap_output_process", "after_output_process"),
    "on_output_process_error",
)
"""The methods with which a capability takes part in a call, which is not repeated once it is stored."""


# `by_type` caches the result for each class.
@by_type
def declared_states(kind: type) -> dict[str, Any]:
    """Return the `CapabilityState` attributes of a class, by name."""
    # Base classes come first, so that a subclass's attribute replaces theirs.
    members = {name: each for base in kind.__mro__[::-1] for name, each in vars(base).items()}
    return {name: each for name, each in members.items() if isinstance(each, _DECLARATION)}


@by_type
def takes_part_in_calls(kind: type) -> bool:
    """Return whether a class of capabilities has tools, or hooks around calls."""
    return any(
        getattr(kind, name) is not getattr(AbstractCapability, name) for name in _INSIDE_CALLS
    )


def has_state(ctx: RunContext[Any]) -> bool:
    """Return whether any capability of a run has a state."""
    return any(declared_states(type(each)) or _is_copy(ctx, each) for each in all_capabilities(ctx))


def _is_copy(ctx: RunContext[Any], capability: AbstractCapability[Any]) -> bool:
    """Return whether a capability is a run's own copy that calls may change.

    A copy does not count if a ``for_run`` of Pydantic AI or of Raftoral has made it.
    """
    # `for_run` is the method with which a capability may make a copy of itself for each run of the agent.
    kind = type(capability)
    has_builtin_for_run = kind.for_run.__module__.startswith(("pydantic_ai.", "raftoral."))
    if has_builtin_for_run or not takes_part_in_calls(kind):
        return False
    # `for_run` may return the capability itself. It is a copy only if it is not among the agent's own.
    return ctx.agent is not None and all(
        each is not capability for each in outermost_first(ctx.agent.root_capability)
    )


class StateWatch:
    """The states of a run's capabilities at the start of a call. It is empty without ``stored_capabilities=True``."""

    def __init__(self, turn: Turn, ctx: RunContext[Any]) -> None:
        self._turn, self._ctx = turn, ctx
        # Keep digests, and not the values, since a call may change a value in place.
        self._before = {
            key: {name: digest(each) for name, each in _fields(value).items()}
            for key, value in _read(turn, ctx).items()
        }

    def changes(self) -> Changes:
        """Return the changes since then. Warn of those that cannot be stored."""
        changes: dict[str, dict[str, str]] = {}
        for key, value in _read(self._turn, self._ctx).items():
            for name, each in _fields(value).items():
                # A state that could not be read at the start, such as that of a capability loaded since, is left out.
                if key not in self._before or self._before[key].get(name) == digest(each):
                    continue
                if (text := self._encode(key, name, each)) is not None:
                    changes.setdefault(key, {})[name] = text
        return changes

    def _encode(self, key: str, name: str, value: object) -> str | None:
        """Return a field's new value as JSON. If it cannot be stored, warn and return None."""
        # `obstacle` says why a value cannot be stored, in words for a tool's result: "returned a Lock that ...".
        encoded = encode_output(value)
        # Store a `defaultdict`, say, as a plain dict. `_assign` puts the entries back into the original kind of dict.
        if encoded.obstacle and isinstance(value, dict):
            encoded = encode_output(dict(value))
        if not encoded.obstacle:
            return encoded.text
        warn(
            f"a call has changed `{_describe(key, name)}` to {encoded.obstacle.removeprefix('returned ')}, "
            "so a later attempt lacks that change. Keep plain data there, unless it is only a cache",
            self._turn.declared_at,
        )
        return None


def restore_state(turn: Turn, ctx: RunContext[Any], changes: Changes) -> None:
    """Repeat the changes of a stored call.

    If a release has changed the class of a value, *park* the workflow's run: block it until its code is corrected.
    """
    if not changes:
        return
    for key, value in _read(turn, ctx).items():
        for name, text in changes.get(key, {}).items():
            try:
                _assign(value, name, decode_output(json.loads(text)))
            except (LookupError, AttributeError, TypeError, ValueError) as error:
                turn.park(
                    f"the stored state `{_describe(key, name)}` no longer fits ({type(error).__name__}). Undo the "
                    "change, pass `stored_capabilities=False` to continue without that state, or cancel the run"
                )


def _read(turn: Turn, ctx: RunContext[Any]) -> dict[str, Any]:
    """Return the states by key. A capability without an id is numbered among those of its class that have none."""
    values: dict[str, Any] = {}
    positions: Counter[str] = Counter()
    for each in all_capabilities(ctx) if turn.stores_capabilities else ():
        kind = type(each).__name__
        if each.id is None:
            positions[kind] += 1
        if each.defer_loading and each.id not in ctx.active_capability_ids:
            continue  # It is not loaded yet. Each attempt sets up its state when it loads the capability.
        if _is_copy(ctx, each):
            values[f"{kind}#{each.id or positions[kind]}"] = each
        for name in declared_states(type(each)):
            # Pydantic AI may refuse access to a state inside a method that is a `@durable_operation`. The call cannot
            # read or change it there either, so there is nothing to record.
            with suppress(UserError):
                values[f"{kind}.{name}#{each.id or positions[kind]}"] = getattr(each, name)(ctx)
    return values


def _fields(value: Any) -> dict[str, Any]:
    """Return the fields of a state by name. A container, or a value without fields, is one field named ""."""
    if isinstance(value, _CONTAINERS):
        return {"": value}
    if isinstance(value, AbstractCapability):
        return {name: each for name, each in vars(value).items() if isinstance(each, _SCALARS)}
    # The declared fields, as of a dataclass; or else the attributes of a plain object; or else the value itself.
    return members_of(value) or getattr(value, "__dict__", None) or {"": value}


def _assign(value: Any, name: str, new: Any) -> None:
    """Set a field. A state itself has no setter, so a container is changed in place."""
    if not name:
        _refill(value, new)
        return
    old = _fields(value).get(name)
    # A `defaultdict` is stored as a plain dict. So put the stored entries into a copy of the old container, which keeps
    # its class, and its `default_factory` or `maxlen`.
    if isinstance(old, _CONTAINERS) and isinstance(old, type(new)):
        new = _refill(copy(old), new)
    # This sets the field without validators, even if the object is frozen.
    Member(name, old, value, name).assign(new)


def _refill(container: Any, contents: Any) -> Any:
    """Replace the contents of a container, and return it."""
    if not isinstance(container, type(contents)):
        raise TypeError("the class of the state has changed")
    container.clear()
    if isinstance(container, dict | set):
        container.update(contents)
    else:
        container.extend(contents)
    return container


def _describe(key: str, name: str) -> str:
    return f"{key.partition('#')[0]}.{name}".removesuffix(".")
