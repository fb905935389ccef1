"""Keeps an agent from repeating a call of an MCP (Model Context Protocol) tool that may have worked.

The tool ``pay`` of an MCP server does its work, and its response comes too late. Pydantic AI would let the model call
it again, and the next attempt of an ``idempotent`` activity would repeat the call. But that declaration rests on the
idempotency key, which an MCP server never gets.

So the workflow's step that runs the agent is *held*: it waits until an operator decides whether to call the tool again.
That is needless if the server marks the tool as read-only or idempotent.

Before request N of a call, the name ``~sent-N`` is stored in the run's history. ``~closed-N`` follows after an error,
or when the step is held. An attempt that finds the first without the second knows that an earlier one died during that
request.
"""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING, Any, Final, NoReturn

from raftoral.agents.capabilities.operations import kind_of_error
from raftoral.errors import UsageError
from raftoral.replay.activity.context import current
from raftoral.replay.errors.error_kinds import ErrorKind
from raftoral.replay.errors.tracebacks import causes_of

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from pydantic_ai.tools import ToolDefinition

    from raftoral.agents.keyed.turn import KeyedTurn

_NO_RESPONSE: Final = ("ConnectionClosedError", "RequestTimeoutError")
"""The classes with which an MCP client reports a closed connection, and a timeout.

They are matched by name and not by their error codes, since a server may respond with the same codes.
"""
_BROKEN_OFF: Final = ("Connection closed", "HTTP request failed", "SSE stream")
"""How the messages start that an HTTP transport, or a server that shuts down, reports as a plain error response."""
_CONNECTION_CLOSED: Final = -32000
"""The JSON-RPC error code of those responses."""


def is_unsafe(tool: ToolDefinition) -> bool:
    """Return whether a tool belongs to an MCP server, and is not marked there as safe to call again."""
    metadata = tool.metadata or {}
    # These keys show that the tool comes from an MCP server.
    if not {"meta", "annotations"} <= metadata.keys():
        return False
    hints = metadata["annotations"] or {}
    return not (hints.get("readOnlyHint") or hints.get("idempotentHint"))


async def call_once(
    turn: KeyedTurn, part: str, tool: str, send: Callable[[], Awaitable[Any]]
) -> Any:
    """Return the result of ``send``, which calls the tool. Hold the step if a request has an unknown outcome.

    ``part`` is the name under which the call's result will be stored. ``turn``, the agent's run, stores names with
    ``save_outcome``, and finds those of earlier attempts with ``peek``.
    """
    # The first request that is not closed.
    number = next(each for each in count() if turn.peek(f"{part}/~closed-{each}") is None)
    sent, closed = f"{part}/~sent-{number}", f"{part}/~closed-{number}"
    if turn.peek(sent) is not None:
        # Close the request first, so that the next attempt sends a new one if the operator decides so.
        await turn.save_outcome(closed, value=True)
        _hold(tool)
    await turn.save_outcome(sent, value=True)
    try:
        return await send()
    except Exception as error:
        await turn.save_outcome(closed, value=True)
        if _is_unanswered(error):
            _hold(tool)
        raise


def _is_unanswered(error: Exception) -> bool:
    """Return whether an error leaves open if the server has done the work. `ErrorKind.LOST` means that it may have."""
    return any(map(_is_broken_off, causes_of(error))) or kind_of_error(error) == ErrorKind.LOST


def _is_broken_off(error: BaseException) -> bool:
    code = getattr(getattr(error, "error", None), "code", None)
    is_closed = code == _CONNECTION_CLOSED and str(error).startswith(_BROKEN_OFF)
    return is_closed or type(error).__name__ in _NO_RESPONSE


def _hold(tool: str) -> NoReturn:
    """End the attempt so that its step is held, and not retried or failed."""
    # `memory` is the attempt's own state. If `doubt` has a text when the attempt ends, the step is held, and the
    # operator is shown that text.
    memory = current().memory
    memory.doubt = (
        f"the MCP tool {tool} was called and has not responded, and it gets no idempotency key. Check what it has "
        "done. To call it again, resolve the step with `--again`; otherwise give the step its result, or fail it. "
        "If it is always safe to repeat, let its server set `readOnlyHint` or `idempotentHint`"
    )
    raise UsageError(memory.doubt)
