"""Turns the end of an activity's attempt into an event for the run's history.

An attempt of ``charge`` raises. If the bank has declined, nothing was charged. If the call has timed out, the card may
have been charged, and the step is *in doubt*. The exception is gone when another node takes the run over, so the event
must say which it was. `attempt_event` works out this *outcome*, and `raftoral.owner.holds` then decides whether the
step is retried, fails, or is *held* for an operator's *verdict*.

``state`` is the run's state on its *owner*, the node that executes it. ``wait`` is the pending step, with these fields:

    attempt, lost   the number of its current attempt, and how many attempts the retry policy ignores
    outcome         whether its earlier attempts may have done the work
    cancelling      whether its branch is cancelled, for example because it has lost a race (`is_rival`)
    rules           the behaviour of the release that started the run
    effect.options  what the code declares: `once` is ``at_most_once``, and `undo` the compensation

A *part* is a result that an activity records with `remember` before it ends. A *saga* undoes its finished steps by
*compensations*. A *claim* is an event before an attempt, from which a later owner knows that the attempt may have run.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import RaftoralError, WorkflowFailed
from raftoral.owner import holds, inconclusive
from raftoral.owner.endings import (
    failed_event,
    mark_outcome,
    outcome_of_interruption,
    outcome_of_raising,
    without_detail,
    without_marks,
)
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.errors.error_kinds import ErrorKind
from raftoral.replay.errors.failures import (
    HAS_READ_KEY,
    NOT_STARTED,
    delay_of_error,
    failure_of,
    finalize_failure,
    keep_outcome_unknown,
    outcome_of_failure,
    outcome_unknown,
    to_stored_failure,
)
from raftoral.replay.history import (
    ActivityEnded,
    AttemptFailed,
    AttemptOutcome,
    Failure,
    decode,
    is_kind,
)
from raftoral.replay.stored_failures import failure_details, failure_message, failure_name
from raftoral.replay.waits import (
    ComputeWait,
    is_compensation,
)
from raftoral.values import format_span

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from raftoral.ids import Millis
    from raftoral.owner.decisions import RunState
    from raftoral.values import Value


def attempt_event(
    wait: ComputeWait,
    outcome: Value | BaseException,
    state: RunState,
    observed: AttemptOutcome | None = None,
    table: str = "",
) -> ActivityEnded | AttemptFailed:
    """Return the event for an attempt that ended with a stored value or an exception.

    `raftoral.owner.holds` decides what follows a failure. ``observed`` is set if the node knows more than ``outcome``
    says, such as that a result is partial. ``table`` identifies the database table that has the step's row.
    """
    if not isinstance(outcome, BaseException):
        if wait.is_rival and wait.cancelling:
            # The step has lost its race, and has neither a compensation nor `best_effort`. Its result is dropped, and
            # it counts as a cancelled step that may have done its work.
            return cancelled_event(wait, state, interrupted=True)
        is_partial = observed is AttemptOutcome.PARTIAL
        # A *transactional* step commits a row with its result to the application's database. If `observed` confirms
        # that commit, the event gets the mark "done TABLE", so that a later check can notice if the database has lost
        # the row, as in a failover.
        row_mark = f"{observed} {table}".rstrip() if observed is AttemptOutcome.DONE else ""
        return ActivityEnded(
            wait.path, wait.call, True, outcome, wait.attempt, wait.cleanup, is_partial, row_mark
        )
    # An operator has said that the work is done, which overrules this failure.
    if wait.verdict is not None and wait.verdict.verdict == "done":
        return holds.end_by_verdict(wait, wait.verdict)

    classes = outcome.classes if isinstance(outcome, WorkflowFailed) else ()
    attempt = _failed_attempt(wait, outcome, classes, observed)
    failure = attempt.failure
    did_its_work = outcome_of_failure(failure) is AttemptOutcome.DONE
    if did_its_work and is_compensation(wait):
        # Only storing its result has failed, and nothing reads that of a compensation.
        return ActivityEnded(wait.path, wait.call, True, None, wait.attempt, wait.cleanup)
    # Suppose that a failing saga repeats a `charge` that is in doubt, with `outcome_of` set, to learn whether it must
    # refund. That is known now, so the repetition ends, unless the refund needs the result too.
    options = wait.effect.options
    if did_its_work and options.outcome_of is not None and not options.needs_result:
        return failed_event(wait, failure, attempt.outcome)
    return holds.failure_event(wait, attempt, state)


def _failed_attempt(
    wait: ComputeWait, error: BaseException, classes: Sequence[str], observed: AttemptOutcome | None
) -> holds.FailedAttempt:
    """Return what an exception says about its attempt.

    ``failure`` is rewritten in several steps, and ends as the history will store it: without the marks described below,
    and with a detail ``outcome`` where its name alone would not show that the work is, or may be, done.
    """
    options = wait.effect.options
    # A failure is ``[name, message, details]``. The attempt passes facts to its owner as *marks* in the details, which
    # are split off here. `HAS_READ_KEY` says that it has read its idempotency key.
    failure = to_stored_failure(error, explained=wait.rules.explains_failures)
    name, has_read_key = failure_name(failure), HAS_READ_KEY in failure_details(failure)
    failure = without_detail(failure, HAS_READ_KEY)
    outcome = observed or outcome_of_raising(wait, name, classes)
    # The activity was never called, or has seen its cancellation and given up by itself.
    has_stopped = outcome in (AttemptOutcome.NOT_STARTED, AttemptOutcome.PARTIAL)

    # `LOST` is the kind of error after which the work may be done, as when no response came.
    kind = ErrorKind.LOST
    if outcome is AttemptOutcome.UNKNOWN:
        failure = keep_outcome_unknown(failure, always=True)
    else:
        # The kind decides between a retry and a hold. Get it before the next lines remove the marks.
        kind = holds.kind_of(wait, error, failure)
    # If an earlier attempt may have done the work, this failure may have to keep saying so.
    failure = finalize_failure(failure, unsure=wait.outcome is AttemptOutcome.UNKNOWN)
    # So does an *inconclusive* response, such as HTTP 409 after a timeout: it looks like a refusal, but the service may
    # still be working on the earlier request.
    failure = inconclusive.record(wait, failure)
    # Split off the last marks: how many parts the attempt got through, whether one could not be stored, and how long it
    # asks to wait before a retry.
    failure, parts_used, is_part_refused, delay = without_marks(failure)
    # The attempt has finished parts, or one whose result could not be stored, so it has done some of its work.
    if parts_used or is_part_refused:
        outcome = AttemptOutcome.PARTIAL
    delay = max(delay, delay_of_error(error))

    is_result_refused = False
    # `BadResult` means that a result could not be stored, although the activity may have done its work.
    if name == "BadResult":
        is_result_refused = _has_done_its_work(wait, error, failure)
        failure = mark_outcome(failure, done=is_result_refused)

    # A retry is futile if a result was refused: it would do the work again, and be refused again. The exception is a
    # retry policy that lists this error in `only`, unless this is a saga's repetition (`outcome_of`).
    is_retry_requested = name in options.policy.only and options.outcome_of is None
    is_futile = (is_result_refused or is_part_refused) and not is_retry_requested
    return holds.FailedAttempt(
        failure, kind, outcome, parts_used, delay, is_futile, has_stopped, has_read_key
    )


def _has_done_its_work(wait: ComputeWait, error: BaseException, failure: Failure) -> bool:
    """Return whether a `BadResult` shows that the activity has run to its end, and that its work remains."""
    # An error with a source line was raised inside the activity, so the activity did not return.
    has_returned = not getattr(error, "where", "")
    # An activity that commits its result to the application's database rolls its work back with such a result.
    is_rolled_back = not outcome_unknown(failure)
    # Runs that an older release has started never count such an attempt as done.
    return wait.rules.marks_done and has_returned and not is_rolled_back


def may_omit(wait: ComputeWait, event: AttemptFailed) -> bool:
    """Return whether this failed attempt may be stored outside the history, since no replay, retry or fork needs it."""
    options = wait.effect.options
    adds_doubt = wait.outcome is not AttemptOutcome.UNKNOWN and outcome_unknown(event.error)
    # Three kinds of failure must be in the history:
    # - That of an `at_most_once` step. Its claim is there, and would look like that of an interrupted attempt.
    # - That of a compensation, whose path starts with `UNDO`. A retry of the run reads there which ones were failing.
    # - The one that puts a step with a compensation in doubt. It shows that the saga may have to undo the step.
    return not (
        options.once or wait.path.startswith(UNDO) or (adds_doubt and options.undo is not None)
    )


def unstorable_failure(
    wait: ComputeWait, outcome: Value | BaseException, error: RaftoralError
) -> WorkflowFailed:
    """Return the failure to record instead of an outcome that cannot be stored in an event."""
    if not isinstance(outcome, BaseException):
        activity = wait.effect.call.activity
        return WorkflowFailed("BadResult", f"the result of {activity} cannot be stored: {error}")
    failure = to_stored_failure(outcome)
    details: dict[str, Any] = {"outcome": "unknown"} if outcome_unknown(failure) else {}
    message = f"{failure_message(failure)} (its fields are left out: {error})"
    return WorkflowFailed(failure_name(failure), message, details)


def not_started_event(wait: ComputeWait, reason: str, now: Millis) -> AttemptFailed:
    """Return the event that releases the claim of an attempt that never ran. Retry policies do not count it."""
    failure = failure_of(WorkflowFailed(NOT_STARTED, reason))
    if wait.outcome is AttemptOutcome.UNKNOWN:
        failure = keep_outcome_unknown(failure, always=True)
    # The next attempt is due `now`. This one is added to the `lost` attempts, which retry policies leave out.
    return AttemptFailed(wait.path, wait.attempt, failure, now, wait.lost + 1)


def is_failed_attempt(data: bytes) -> bool:
    """Return whether an encoded event records an attempt that ran and failed, unlike a `not_started_event`."""
    event = decode(data) if is_kind(data, AttemptFailed) else None
    return isinstance(event, AttemptFailed) and failure_name(event.error) != NOT_STARTED


WITHDRAWN: Final = "it was still waiting for a worker process or a thread"
"""The reason in the `not_started_event` of an attempt that its node withdrew."""

STOPPED: Final[Failure] = ["Cancelled", "its branch was cancelled", {}]
"""The failure of an attempt that ended because it was cancelled."""


def as_stopped(failure: Failure) -> Failure:
    """Return the failure of an attempt that raised because it had seen its cancellation. Its outcome is kept."""
    if failure_name(failure) in ("Cancelled", "BadResult"):
        return failure
    message = f"{failure_message(STOPPED)}, and it ended with {failure_name(failure)}"
    return keep_outcome_unknown(["Cancelled", message, {}], always=outcome_unknown(failure))


def timeout_failure(name: str, limit: timedelta) -> Failure:
    """Return the failure for an attempt that produced no result, or no heartbeat, within ``limit``."""
    what = "heartbeat" if name == "HeartbeatTimeout" else "result"
    return [name, f"no {what} within {format_span(limit)}", {}]


def cancelled_event(
    wait: ComputeWait, state: RunState, *, interrupted: bool = False
) -> ActivityEnded | AttemptFailed:
    """Return the event for a step whose branch was cancelled before it had a result.

    ``interrupted`` means that an attempt may have run which `ComputeWait.outcome` does not include.
    """
    last = outcome_of_interruption(wait) if interrupted else AttemptOutcome.NOT_STARTED
    return holds.at_cancellation(
        wait, failed_event(wait, STOPPED, last), state, interrupted=interrupted
    )
