"""Decides the outcome of a step that ends with a failure. Every such end is built by `failed_event`.

An interrupted attempt has an unknown outcome unless its node proves that it never started. An exception of the
activity's own means what `raftoral.replay.errors.outcomes` says. `raftoral.replay.attempt_outcomes` reads the result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.replay.activity.context import PART_REFUSED, PARTS_USED
from raftoral.replay.errors.failures import keep_outcome_unknown, outcome_of_failure
from raftoral.replay.errors.retry_delay import RETRY_AFTER
from raftoral.replay.history import ActivityEnded, AttemptOutcome
from raftoral.replay.waits import ComputeWait

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.replay.history import Failure
    from raftoral.replay.waits import Wait
    from raftoral.values import Value


def failed_event(wait: ComputeWait, failure: Failure, last: AttemptOutcome) -> ActivityEnded:
    """Return the event that ends a step with ``failure``.

    ``last`` is the outcome of its last attempt, unless the failure itself says that this may have taken effect.
    """
    outcome = wait.outcome if last is AttemptOutcome.NOT_STARTED else last
    if (implied := outcome_of_failure(failure)).may_have_effect:
        outcome = implied
    elif outcome is AttemptOutcome.UNKNOWN:
        failure = keep_outcome_unknown(failure, always=True)  # Workflow code can read that mark.
    elif wait.parts or wait.reached or wait.outcome is AttemptOutcome.PARTIAL:
        outcome = AttemptOutcome.PARTIAL
    recorded = outcome.value if wait.rules.records_outcomes else ""
    return ActivityEnded(
        wait.path, wait.call, False, failure, wait.attempt, wait.cleanup, outcome=recorded
    )


def outcome_of_raising(wait: ComputeWait, name: str, classes: Sequence[str]) -> AttemptOutcome:
    """Return the outcome of an attempt that started and failed, unless its failure implies another one."""
    if wait.cancelling and name == "Cancelled":
        if wait.outcome is AttemptOutcome.UNKNOWN:
            return AttemptOutcome.UNKNOWN  # A cancellation says nothing about earlier attempts.
        if wait.effect.options.undo is not None or wait.in_saga:
            return AttemptOutcome.PARTIAL  # It is never interrupted, so it has stopped by itself.
        return outcome_of_interruption(wait)
    is_task_cancelled = name == "CancelledError" and all(
        each.startswith("asyncio.") for each in classes
    )
    if is_task_cancelled and wait.rules.records_outcomes:
        return AttemptOutcome.UNKNOWN
    return AttemptOutcome.NO_EFFECT


def outcome_of_interruption(wait: ComputeWait) -> AttemptOutcome:
    """Return the outcome of a cancelled step's interrupted attempt. Earlier rules count it only for a saga."""
    is_counted = wait.rules.records_outcomes or wait.effect.options.undo is not None
    return AttemptOutcome.UNKNOWN if is_counted else AttemptOutcome.NOT_STARTED


def has_unrecorded_doubt(wait: Wait) -> bool:
    """Return whether the outcome of an open step is unknown, although its last failure does not say so."""
    return (
        isinstance(wait, ComputeWait)
        and wait.outcome is AttemptOutcome.UNKNOWN
        and not outcome_of_failure(wait.failure).may_have_effect
    )


def without_marks(failure: Failure) -> tuple[Failure, int, bool, int]:
    """Return a failure without its temporary details, then those: parts used, a part refused, the delay requested."""
    name, message, details, *rest = failure
    assert isinstance(details, dict)
    own = dict(details)
    used, is_refused = own.pop(PARTS_USED, 0), own.pop(PART_REFUSED, False)
    delay = own.pop(RETRY_AFTER, 0)
    return (
        [name, message, own, *rest],
        used if isinstance(used, int) else 0,
        is_refused is True,
        delay if isinstance(delay, int) else 0,
    )


def without_detail(failure: Failure, key: str) -> Failure:
    """Return a failure that lacks one detail."""
    name, message, details, *rest = failure
    assert isinstance(details, dict)
    return [name, message, {each: details[each] for each in details if each != key}, *rest]


def with_detail(failure: Failure, key: str, value: Value) -> Failure:
    """Return a failure with one more detail."""
    name, message, details, *rest = failure
    assert isinstance(details, dict)
    return [name, message, {**details, key: value}, *rest]


def mark_outcome(failure: Failure, *, done: bool) -> Failure:
    """Record in a ``BadResult`` failure whether its activity did its work."""
    name, message, details, *rest = failure
    assert isinstance(details, dict)
    if done:
        return [name, message, {**details, "outcome": AttemptOutcome.DONE.value}, *rest]
    # The mark belongs to another run, which the activity awaited.
    if details.get("outcome") == AttemptOutcome.DONE:
        return [name, message, {**details, "outcome": "unknown"}, *rest]
    return failure
