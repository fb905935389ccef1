"""Holds a step whose attempt a graceful stop has cut off, so that an operator decides whether to repeat it.

A run's *owner*, the node that executes it, gets ``SIGTERM`` while it charges a card. The attempt is cut off when the
grace period ends. The next owner would see only that the run has lost its node, as after a crash, and would charge
again. After a crash we accept that risk, because otherwise every failover would need an operator. But a node that stops
gracefully has time to record which attempts it leaves unfinished.

So a stopping owner *claims* each running attempt that is not safe to repeat: it records an `AttemptClaimed` with
``by_stop``. If no result follows that event, the step fails with ``Interrupted``, and `raftoral.owner.failure_table`
*holds* it: the step stays open until an operator has looked at it. The same follows if the attempt's worker stops.
A node that is removed from the cluster counts as stopping, since the end of its grace period cuts attempts off too.

`raftoral.owner.attempts` proposes the claim, and `raftoral.owner.decisions` acts on it at the next owner. Below, a
``wait`` is the record of a pending step.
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
"""How often a step checks whether its former owner is back, since no event announces that.

If that node was shut down, it knows which runs had attempts, and so may show that this step had none.
"""


def announces_call(part: str) -> bool:
    """Return whether a part (a result stored with `remember`) only says that a request is about to be sent.

    `raftoral.agents.keyed.mcp_calls` stores such parts. A stop must not end the attempt right after one, since the next
    attempt would assume that the request was made.
    """
    return part.rpartition("/")[2].startswith("~sent-")


def is_held_if_cut_off(wait: ComputeWait, state: RunState) -> bool:
    """Return whether a stopping node must claim a step's attempt, because the step is not safe to repeat.

    An ``at_most_once`` step (``options.once``) needs no such claim, since each of its attempts is claimed beforehand.
    """
    # `declared` is what the activity says about repeating it, such as `idempotent=True`.
    declared, is_transactional = state.repetition(wait), state.is_transactional(wait)
    is_safe = doubt.may_repeat(wait, declared, is_transactional=is_transactional)
    return not (is_safe or wait.effect.options.once)


def claim(wait: ComputeWait, *, is_editable: bool) -> bytes:
    """Return the event by which a stopping owner claims the running attempt of a step."""
    event = AttemptClaimed(wait.path, wait.claimed_attempt, by_stop=True)
    # The next owner may have edited Python code, so record the call for its replay to compare: its
    # arguments, whether they may change (`any_arguments`), and its explicit idempotency key.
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
    # The same hold follows a crash if the workflow was edited meanwhile (`has_lost_code`), since a repetition might
    # then differ.
    if wait.has_lost_code:
        message = "its node was lost, and may have attempted it with other code, under another key or other arguments"
    return WorkflowFailed("Interrupted", message, details)


def as_attempted(wait: ComputeWait) -> ComputeWait:
    """Return a step as its former owner had it, before the attempt that was cut off counted as lost."""
    # If the run has lost an owner (`owners_lost`), the new one has counted an attempt as lost, and has moved on to the
    # next number. Undo that.
    return replace(wait, attempt=wait.attempt - 1, lost=wait.lost - 1) if wait.owners_lost else wait
