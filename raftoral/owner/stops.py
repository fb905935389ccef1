"""Holds a step whose attempt a graceful stop has cut off.

A node gets ``SIGTERM`` while it charges a card, and its grace period or its supervisor ends the attempt. The next owner
would see only a lost owner, as after a crash, and charge again. But a crash repeats a step only because failover needs
that, and a stop can say what it leaves behind.

So a stopping owner *claims* each running attempt that is not safe to repeat. If that gets no outcome, the step fails
with ``Interrupted``, and `raftoral.owner.failure_table` holds it. The same follows if the attempt's worker stops.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftoral.errors import WorkflowFailed
from raftoral.replay import doubt
from raftoral.replay.activity.context import LAST_HEARTBEAT
from raftoral.replay.history import AttemptClaimed, encode
from raftoral.replay.recorded_calls import key_record

if TYPE_CHECKING:
    from raftoral.owner.decisions import RunState
    from raftoral.replay.waits import ComputeWait
    from raftoral.values import Value

NODE_STOPPED: Final = "its node was stopped"

RETURN_POLL_MS: Final = 2_000
"""How often a step that awaits its former owner looks whether that is back. No event of its run says so."""


def announces_call(part: str) -> bool:
    """Return whether a part is the mark that `raftoral.agents.keyed.mcp_calls` stores just before a request."""
    return part.rpartition("/")[2].startswith("~sent-")


def is_held_if_cut_off(wait: ComputeWait, state: RunState) -> bool:
    """Return whether a stop must not let a step be repeated. An ``at_most_once`` step has its own claim."""
    declared, is_transactional = state.repetition(wait), state.is_transactional(wait)
    is_safe = doubt.may_repeat(wait, declared, is_transactional=is_transactional)
    return not (is_safe or wait.effect.options.once)


def claim(wait: ComputeWait, *, is_editable: bool) -> bytes:
    """Return the event by which a stopping owner claims the running attempt of a step."""
    event = AttemptClaimed(wait.path, wait.claimed_attempt, by_stop=True)
    if is_editable:
        is_marked = wait.effect.options.any_arguments
        event = event._replace(
            attempted=wait.call, any_arguments=is_marked, attempted_key=key_record(wait)
        )
    return encode(event)


def failure(wait: ComputeWait, cause: str, heartbeat: Value = None) -> WorkflowFailed:
    """Return the failure of an attempt that was cut off. It passes the last heartbeat on."""
    last = wait.last_heartbeat if heartbeat is None else heartbeat
    details = {} if last is None else {LAST_HEARTBEAT: last}
    message = f"{cause} while it ran"
    if wait.has_lost_code:
        message = "its node was lost, and may have attempted it with other code, under another key or other arguments"
    return WorkflowFailed("Interrupted", message, details)


def as_attempted(wait: ComputeWait) -> ComputeWait:
    """Return a step as its former owner had it, before the attempt that was cut off counted as lost."""
    return replace(wait, attempt=wait.attempt - 1, lost=wait.lost - 1) if wait.owners_lost else wait
