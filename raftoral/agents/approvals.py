"""Parks a run whose approved tool call no longer fits its tool.

A person approves the call ``refund(order=7)``. While it waited, a release has renamed that tool or its parameter.
Pydantic AI would drop the call and tell only the model, so the approver would believe in a refund that never happens.
Instead the run is *parked*: blocked until a release restores the tool, or it is cancelled.

`Durable` is the plug-in that stores the work of a Pydantic AI agent. Its hooks fill an `ApprovedCalls` during one run
of the agent (a `Turn`), and check it after each node of the agent's graph.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from pydantic_ai import CallToolsNode, ToolApproved

if TYPE_CHECKING:
    from pydantic_ai.messages import ToolCallPart

    from raftoral.agents.turn import Turn


class ApprovedCalls:
    """What one agent run has seen of its tools, and of the arguments of their calls."""

    def __init__(self) -> None:
        self.offered: set[str] = set()
        """The names of the tools."""
        self.fits: dict[str, bool] = {}
        """By the id of each call that has reached its tool: whether the tool's schema takes its arguments."""

    def check(self, turn: Turn, request: str, node: object) -> None:
        """Park if a finished node of the agent's graph has dropped an approved call of the response to ``request``.

        If an earlier attempt of the activity has already started the call, the turn parks by itself, with another
        reason.
        """
        # Only this kind of node runs tools, and it has `tool_call_results` when it applies the answers to deferred
        # calls.
        if not (isinstance(node, CallToolsNode) and node.tool_call_results):
            return
        for call in node.model_response.tool_calls:
            result = node.tool_call_results.get(call.tool_call_id)
            if not (isinstance(result, ToolApproved) and self._is_dropped(call, result)):
                continue
            # The name under which the call is stored. `has_stored` says whether an earlier attempt has started it.
            part = turn.name_call(request, call, is_approved=True)
            if not turn.has_stored(part):
                turn.park(
                    f"the call of {call.tool_name} was approved, but that tool is now gone or has other parameters. "
                    "Restore its name and its parameters, and give new ones a default; or cancel the run"
                )

    def _is_dropped(self, call: ToolCallPart, approval: ToolApproved) -> bool:
        """Return whether an approved call has not run because its tool is gone or has other parameters."""
        # The call was never validated. That is a loss only if its tool is gone.
        if call.tool_call_id not in self.fits:
            return call.tool_name not in self.offered
        # If the approval itself has supplied wrong arguments, no release can correct them.
        return not self.fits[call.tool_call_id] and approval.override_args is None
