"""Lists the steps that a retry would execute again, for `show` and ``retry --dry-run``. A pure function of events.

Before retrying an order, an operator wants to know whether its card will be charged again. The `Cut` of a retry only
lists the positions of the events that it keeps and drops (`raftoral.machines.retry.truncation`). This module turns that
into `RunView.retry_steps`, with a reason for each step:

    failed         its failure is attempted again
    timeout        its timer ended the run, and starts again
    interrupted    the run's end stopped it
    compensated    its work was undone, so it is done again
    cleanup        it cleans up after one of the others, or ran because the run was ending

A step is also marked as ``unknown`` if its earlier attempt may have taken effect.

A step is named by its *path*. A *compensation* is a step that undoes another after a failure. Its path is that of the
other step behind the prefix `UNDO`, as in ``undo/charge``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.interface.views import RetryReason, RetryStepView
from raftoral.machines.retry import truncation
from raftoral.machines.retry.steps import is_cancellation, is_failure, path_of
from raftoral.replay.attempt_outcomes import recorded_outcome, unknown_steps
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.history import (
    ActivityEnded,
    AttemptClaimed,
    AttemptFailed,
    AttemptOutcome,
    ChildRequested,
    Event,
    Remembered,
    RunAsked,
    TimerFired,
)

if TYPE_CHECKING:
    from collections.abc import Sequence


def repeated_steps(events: Sequence[Event], cut: truncation.Cut) -> list[RetryStepView]:
    """Return the steps of a history that run again if the code reaches them, in the order of their first events."""
    # Whatever a compensated step (`cut.undone`) may have done has been undone, so its outcome is no longer unknown.
    unknown = unknown_steps(events) - {*cut.undone}
    # Suppose that an order has failed, and then its refund has failed too. Such a retry keeps every event, and only
    # repeats the refund.
    if cut.retries_compensations:
        failed = _compensations_to_repeat(events, cut)
        return [RetryStepView(path, "failed", unknown=path in unknown) for path in failed]
    # The id of each step's child run, if it has one.
    children = {each.path: each.id for each in events if isinstance(each, ChildRequested)}
    last_position = {path_of(event): at for at, event in enumerate(events)}
    kept = {*cut.kept}
    steps = []
    for path, at in last_position.items():
        is_kept = at in kept
        # A step runs again if it has not ended.
        reason = _why_open(events[at])
        # It may also do so if the retry drops the event that has ended it.
        if reason is None and not is_kept:
            reason = _why_repeated(events[at], at, cut)
        # A dropped compensation is not listed, since the retried run may never need it.
        is_dropped_compensation = not is_kept and path.startswith(UNDO)
        if reason and not is_dropped_compensation:
            child = children.get(path, "")
            steps.append(RetryStepView(path, reason, child, unknown=path in unknown))
    return steps


def _compensations_to_repeat(events: Sequence[Event], cut: truncation.Cut) -> list[str]:
    """Return the paths of the failed compensations, except those that the retry leaves failed (``cut.handled``)."""
    results = truncation.compensation_results(events)
    failed = [UNDO + step for step, has_succeeded in results.items() if not has_succeeded]
    return [path for path in failed if path not in cut.handled]


def _why_open(last: Event) -> RetryReason | None:
    """Return a reason if a step's ``last`` event shows that the end of the run has interrupted it."""
    if isinstance(last, ChildRequested):
        # The end of a run normally stops its children. A *detached* child, which the run does not await, goes on in two
        # cases: clean-up code has started it, or its policy for that end (`close`) is to abandon it.
        outlives_run = last.detached and (last.cleanup or last.close == "abandon")
        return None if outlives_run else "interrupted"
    # Each of these events leaves its step open. In order, they are a failed attempt that did not end the step, the
    # start of an attempt, an activity's intermediate result, and a message to another run.
    return (
        "interrupted"
        if isinstance(last, AttemptFailed | AttemptClaimed | Remembered | RunAsked)
        else None
    )


def _why_repeated(last: Event, at: int, cut: truncation.Cut) -> RetryReason | None:
    """Return why a step whose ``last`` event is dropped runs again; None if it ends as it did."""
    path = path_of(last)
    if path in cut.undone:
        return "compensated"
    if path in cut.cleanup:
        return "cleanup"
    if isinstance(last, TimerFired):
        # `cut.causes` has the positions of the events that caused the run's end. Any other timer has fired in the
        # normal course of the run, and is not listed.
        return "timeout" if at in cut.causes else None
    if is_failure(last):
        # A failure that the workflow's code has handled stands, and its step does not run again.
        return None if path in cut.handled else "failed"
    # The activity returned after it had seen its cancellation, so its work may be incomplete.
    is_partial = (
        isinstance(last, ActivityEnded) and recorded_outcome(last) is AttemptOutcome.PARTIAL
    )
    # Any other step, such as one that has succeeded, ends as it did.
    return "interrupted" if is_partial or is_cancellation(last) else None
