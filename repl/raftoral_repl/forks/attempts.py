"""Decides how a running attempt of an activity ends in a fork, the debugger's changed copy of a history.

A fork calls no activity by itself. Suppose that its code reaches `charge`, which has a timeout of 30
seconds, and the user types `advance 1m` instead of giving a result. On a node, that attempt would have been running,
and would have timed out. So a pending activity counts as *in flight* from when a node would have started it.

A ``wait`` is a pending step. The same `decide` as on a node chooses its next action, which is one of these:

    Settle   record an event, such as the failure of an attempt
    Later    do nothing until the time ``at``
    Stop     ask the running attempt to end, and look at the step again at the time ``until``
    Begin    start an attempt; in a fork, the step then needs a result from the user or a mock

On a node, the attempt itself would then end, because it is interrupted or times out. This module simulates that end.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.ids import Millis
from raftoral.owner.attempt_events import STOPPED, attempt_event
from raftoral.owner.decisions import Begin, Later, Settle, Stop, decide
from raftoral.replay.errors.failures import as_error, attempt_failure
from raftoral.replay.history import DUE_MAX
from raftoral.testing.mocks import Takes, attempt_timeouts, is_interrupted

if TYPE_CHECKING:
    from raftoral.errors import WorkflowFailed
    from raftoral.owner.decisions import Decision, RunState
    from raftoral.replay.history import Failure
    from raftoral.replay.waits import ComputeWait


def as_raised(wait: ComputeWait, error: BaseException) -> WorkflowFailed:
    """Return the failure that a node would record if the step's activity raised ``error``."""
    return as_error(attempt_failure(error, wait.effect.call.errors, wait.rules))


def may_be_running(wait: ComputeWait, now: int) -> bool:
    """Return whether nothing in the history of a step keeps its next attempt from having started."""
    options, verdict = wait.effect.options, wait.verdict
    # A *held* step waits for an operator's decision, the *verdict*. Only the verdict "again" allows another attempt;
    # the others count the step as done or as failed.
    is_ended_by_verdict = verdict is not None and verdict.verdict != "again"
    waits_for_retry = (wait.not_before or 0) > now
    # An at-most-once (`once`) attempt starts only after an event has announced it, which *claims* the attempt.
    lacks_claim = options.once and wait.claimed_attempt != wait.attempt
    # A step with a deadline is attempted only after an event has recorded when that is `due`. The exception is a step
    # that `is_overdue`: its deadline no longer applies, because an attempt may have done the work.
    lacks_deadline_timer = options.deadline is not None and wait.due is None and not wait.is_overdue
    return not (
        wait.is_held
        or is_ended_by_verdict
        or waits_for_retry
        or lacks_claim
        or lacks_deadline_timer
    )


def time_limit(wait: ComputeWait, started: int) -> tuple[Millis, Failure] | None:
    """Return when an attempt that began at ``started`` times out, and its failure. None if the step has no timeout."""
    # `attempt_timeouts` is made for mocks. Describe one that sends no heartbeats, and never ends by itself.
    no_heartbeats, endless_ms = Takes("0s"), DUE_MAX
    limits = attempt_timeouts(wait, no_heartbeats, endless_ms)
    # Each limit is (milliseconds after the start, failure).
    if (first := min(limits, key=lambda each: each[0], default=None)) is None:
        return None
    after_ms, failure = first
    return Millis(started + after_ms), failure


def decide_in_flight(
    wait: ComputeWait, state: RunState, started: int | None, *, is_paused: bool
) -> Decision:
    """Return the next action for an attempt in flight. `Begin` means that it still needs a result.

    It can time out only if ``started`` is given. In a paused run, nothing interrupts it before its deadline.
    """
    call = wait.effect.call
    is_past_deadline = wait.due is not None and wait.due <= state.now()
    # `due` is the step's deadline. Until then, a paused run leaves its attempt alone.
    decision = Later(wait.due) if is_paused and not is_past_deadline else decide(wait, state)
    # The step was cancelled. Some attempts go on all the same, such as a synchronous function in a thread, which a node
    # cannot interrupt. The others end at once, with the failure `STOPPED`.
    if isinstance(decision, Stop) and is_interrupted(decision.how, call.function, call.process):
        return Settle(attempt_event(wait, as_error(STOPPED), state))
    # Any other decision, such as to record that the deadline has passed, holds as it would on a node.
    if not isinstance(decision, Later | Stop):
        return decision
    # The attempt is still running. It needs a result, unless it has timed out by now. The argument of `Begin` is when
    # to look at the step again, or None if no time matters.
    look_again_at = decision.at if isinstance(decision, Later) else decision.until
    if started is None or (limit := time_limit(wait, started)) is None:
        return Begin(look_again_at)
    times_out_at, failure = limit
    if state.now() >= times_out_at:
        return Settle(attempt_event(wait, as_error(failure), state))
    return Begin(min(times_out_at, look_again_at or times_out_at))
