"""Decides the *outcome* of a step that ends with a failure: whether it may have done its work all the same.

A charge that the bank declines has had no effect. One that times out may have gone through. If both counted as plain
failures, a saga would not refund the second. So `failed_event`, which builds the failed end of every attempted step,
records an `AttemptOutcome` with the failure.

The outcomes are:

    NOT_STARTED   the activity was never called
    NO_EFFECT     it raised an ordinary exception, such as the bank's refusal
    PARTIAL       it stopped early for a cancellation, or failed after it had saved a *part* (an intermediate result)
    DONE          it returned, but its result could not be stored
    UNKNOWN       it was interrupted, or its response was lost

A *saga* is a block that, if it fails, undoes its earlier steps by running their *compensations*, such as a refund.

A ``wait`` below is the pending step, and ``wait.outcome`` is the outcome of its earlier attempts. ``wait.rules`` has
the behaviour of the release that started the run. Early releases did not record outcomes (``records_outcomes``), and
their runs must keep behaving as they did.

A stored failure is ``[name, message, details, ...]``. Raftoral keeps notes of its own, called *marks*, among the
details, such as ``{"outcome": "unknown"}``. An attempt also uses marks to report to its *owner*, the object that drives
the run and decides on a retry. The helpers at the end of the module add and remove them.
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

    ``last`` is the caller's view of the last attempt. The failure overrides it if it implies a possible effect, as a
    timeout does.
    """
    # Suppose that attempt 1 has timed out, and the step is cancelled before attempt 2 calls the activity. An attempt
    # that never started says nothing, so the earlier ones decide.
    outcome = wait.outcome if last is AttemptOutcome.NOT_STARTED else last
    # Some failures tell the outcome themselves: a timeout means UNKNOWN, whatever the caller has seen.
    if (implied := outcome_of_failure(failure)).may_have_effect:
        outcome = implied
    elif outcome is AttemptOutcome.UNKNOWN:
        # Mark the failure too, since workflow code sees only the failure, and not the event's outcome.
        failure = keep_outcome_unknown(failure, always=True)
    # Suppose that an import has saved three of its five parts, and the last attempt then fails without any effect. The
    # step as a whole has still had one. `wait.parts` has the saved parts, and `wait.reached` counts those that its
    # attempts got through.
    elif wait.parts or wait.reached or wait.outcome is AttemptOutcome.PARTIAL:
        outcome = AttemptOutcome.PARTIAL  # Some attempt has done part of the work.
    # The events of early releases have no such field, and their runs keep that form.
    recorded = outcome.value if wait.rules.records_outcomes else ""
    return ActivityEnded(
        wait.path,
        wait.call,
        ok=False,
        value=failure,
        attempts=wait.attempt,
        cleanup=wait.cleanup,
        outcome=recorded,
    )


def outcome_of_raising(wait: ComputeWait, name: str, classes: Sequence[str]) -> AttemptOutcome:
    """Return the outcome of an attempt that started and failed, unless its failure implies another one."""
    # `name` and `classes` describe the exception that the attempt raised. In the first case, the step's branch has been
    # cancelled (`cancelling`), and the attempt has ended with that cancellation.
    if wait.cancelling and name == "Cancelled":
        if wait.outcome is AttemptOutcome.UNKNOWN:
            return AttemptOutcome.UNKNOWN  # A cancellation says nothing about earlier attempts.
        if wait.effect.options.undo is not None or wait.in_saga:
            # The step has a compensation (`undo`), or its saga has earlier steps to undo. A cancellation does not
            # interrupt such a step. So the activity has noticed the cancellation, and has stopped by itself.
            return AttemptOutcome.PARTIAL
        return outcome_of_interruption(wait)
    # asyncio has cancelled the activity's task, which can happen in the middle of its work. `classes` has the qualified
    # names of the exception's classes, and so tells asyncio's error from another one of the same name.
    is_task_cancelled = name == "CancelledError" and all(
        each.startswith("asyncio.") for each in classes
    )
    if is_task_cancelled and wait.rules.records_outcomes:
        return AttemptOutcome.UNKNOWN
    # An ordinary exception. The runs of early releases count asyncio's cancellation as one too.
    return AttemptOutcome.NO_EFFECT


def outcome_of_interruption(wait: ComputeWait) -> AttemptOutcome:
    """Return the outcome of a cancelled step's interrupted attempt.

    It is unknown. Early releases assumed that only for a step with a compensation, and ignored the interrupted attempt
    of any other step. For their runs, `NOT_STARTED` has that effect.
    """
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
    """Split the marks that an attempt has passed to its owner off its failure.

    Returns the failure, the number of parts that the attempt got through, whether a part was refused, and the delay in
    milliseconds that it requests before the next attempt.
    """
    name, message, details, *rest = failure
    assert isinstance(details, dict)
    own = dict(details)
    used, is_refused = own.pop(PARTS_USED, 0), own.pop(PART_REFUSED, False)
    delay = own.pop(RETRY_AFTER, 0)
    return (
        [name, message, own, *rest],
        # An activity can put anything into the details of its error, so a mark of another type is ignored.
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
    """Record in a ``BadResult`` failure, that of a result which cannot be stored, whether the work was done."""
    name, message, details, *rest = failure
    assert isinstance(details, dict)
    if done:
        return [name, message, {**details, "outcome": AttemptOutcome.DONE.value}, *rest]
    # The failure can say "done" although this step's work is not. That happens if the activity awaited another run, and
    # passed on that run's `BadResult`. The mark is then about the other run's step, so replace it.
    if details.get("outcome") == AttemptOutcome.DONE:
        return [name, message, {**details, "outcome": "unknown"}, *rest]
    return failure
