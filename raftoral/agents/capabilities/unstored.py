"""Refuses an agent whose plug-ins (*capabilities*) would lose their work in a retry, unless the user has chosen.

A Pydantic AI agent runs inside an activity. One of its capabilities allows three calls of ``search``, and counts them.
After a crash, it would count from zero. The user must either store such work, with
``Durable(stored_capabilities=True)``, or accept its loss, with ``False``.

A later attempt of the activity reuses the stored results of tool calls. It therefore lacks what those calls changed
in a capability's *state*, its `CapabilityState` attributes. It also repeats the capability's *operations*, its
``@durable_operation`` methods, whose results are not stored.

This module looks only at declarations. Reading a state would call its factory, which may have effects.
"""

from __future__ import annotations

from types import FunctionType
from typing import TYPE_CHECKING, Any

from pydantic_ai.capabilities import HandleDeferredToolCalls, durable_operation

from raftoral.agents.capabilities.state import declared_states, takes_part_in_calls
from raftoral.agents.outer_hooks import all_capabilities
from raftoral.caches import by_type
from raftoral.convert.annotations import signature_of
from raftoral.errors import UsageError
from raftoral.introspection import proxied

if TYPE_CHECKING:
    from pydantic_ai import RunContext


@durable_operation("sample")
async def _sample(_self: object) -> None:
    """Serve as the sample by which `_loss` recognizes operations, since Pydantic AI has no public list of them.

    The decorator wraps each operation in a function, and all those wrappers share one code object.
    """


def refuse_unstored(ctx: RunContext[Any], agent: str) -> None:
    """Raise `UsageError` if a later attempt would lose the state or the operations of any of a run's capabilities."""
    losses = {
        f"{type(each).__name__} ({loss})"
        for each in all_capabilities(ctx)
        if (loss := _loss(type(each))) and not _is_plain_handler(each)
    }
    if losses:
        raise UsageError(
            f"a later attempt of agent {agent!r} loses what these capabilities have done: "
            f"{', '.join(sorted(losses))}. A limit may then be exceeded, or work repeated. "
            "Pass `Durable(stored_capabilities=True)`, or `False` to accept that"
        )


# `by_type` caches the result for each class.
@by_type
def _loss(kind: type) -> str:
    """Return what a later attempt loses of a class of capabilities, such as "state"; "" if nothing."""
    states, losses = declared_states(kind).values(), []
    # A state is lost only if a tool call can change it: through the class's own tools or hooks, or because the state is
    # open to any tool (`tool_access="copy"`). Other hooks run again, and rebuild their changes.
    if any(takes_part_in_calls(kind) or each.tool_access == "copy" for each in states):
        losses.append("state")
    # `inspect.isfunction` would evaluate a lazy object among the members.
    members = (proxied(each) for base in kind.__mro__ for each in vars(base).values())
    if any(type(each) is FunctionType and each.__code__ is _sample.__code__ for each in members):
        losses.append("durable operations")
    return " and ".join(losses)


def _is_plain_handler(capability: object) -> bool:
    """Return whether it is Pydantic AI's handler of deferred tool calls, in a form that has no work to lose.

    That class has an operation, but calls it only if the application's function takes a token as a further argument.
    """
    if type(capability) is not HandleDeferredToolCalls:
        return False
    try:
        signature_of(capability.handler).bind("ctx", "requests")
    except Exception:  # It takes a token, or has no signature.
        return False
    return True
