"""Decides what a run may do while it is unknown whether an attempt has done its work.

A *saga* undoes (*compensates*) its finished steps if it fails or is cancelled. An order's saga has charged a card, and
calls ``ship``. The customer cancels while the carrier takes 12 s to respond. If the step simply ended, the saga would
refund the charge, and the goods would be free. If an operator terminated the run instead and then retried it, they
would be shipped twice.

Such a step is *in doubt*. It may be *held*: it stays open without a new attempt, until an operator gives a *verdict*
(done, failed, or attempt it again).

The doubt lasts until the step returns a result, raises an error that it has declared, or gets a verdict. Until then,
the run must not act as if the work had not been done. That gives three rules:

- The step is repeated only if its author has allowed that (`may_repeat`, `may_resume`). The exception is a crash, after
  which the attempt is repeated under its idempotency key: otherwise each failover would need an operator.
- Its saga does not compensate. A cancellation lets the attempt end (`halt`), and holds the step if its outcome stays
  unknown (`stays_held`).
- The code takes no *fallback*, such as sending an invoice after a charge has timed out. If there is nothing to undo,
  the step may end in doubt, and the code may clean up and end the run. But other work that follows in the same branch
  waits for a verdict (`relies_on`).

A ``best_effort`` step is exempt, since its author has said that its work may be repeated or lost. So is the step that
notifies a person of an approval (`NOTIFY`), once it has ended: the approval is then withdrawn.

The last section (`is_cut_off`) finds the steps that a termination has left in doubt.

Most functions here take ``wait``, the record of a pending step. They use these of its fields:

    effect.options    what the code has set on the step: its retry `policy`, its compensation (`undo`), and so on
    failure, outcome  how its last attempt failed, and whether any attempt may have done the work
    cancelling        the step has been cancelled
    in_saga           that cancellation will compensate earlier steps, but this one has no compensation
    since             the history position at which the step was requested, or got its last verdict
    not_before        the time at which its next attempt may start

The functions are pure, so nodes, the in-memory engine for tests and the debugger agree. Other modules act on them:

- `raftoral.replay.scheduler` notes what is at stake when it cancels a step or a child, and makes a fallback wait.
- `raftoral.owner.decisions` stops or holds the step, and `raftoral.owner.holds` judges it again under new code.
- `raftoral.owner.stops` holds a step that a graceful stop has cut off.
- `raftoral.owner.core` blocks a run from a backup before a step that the original cluster may have done.
- `raftoral.machines.runs.unrecorded_doubts` lists the steps that a termination has cut off.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.replay.effects import Ask, CallWorkflow, Compute, ContinueAsNew, Group, StartWorkflow
from raftoral.replay.effects.repetition import Repetition
from raftoral.replay.effects.sagas import UNTIL_DONE, Compensate
from raftoral.replay.errors.failures import HAS_READ_KEY, MISSING_REPETITION, UNPROBED
from raftoral.replay.history import AttemptOutcome
from raftoral.replay.keys import NOTIFY
from raftoral.replay.stored_failures import failure_details

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftoral.replay.effects.sagas import Undo
    from raftoral.replay.history import Failure
    from raftoral.replay.waits import ComputeWait


# ------------------------------------------------------------------ repeating
def may_repeat(wait: ComputeWait, declared: Repetition, *, is_transactional: bool) -> bool:
    """Return whether a step's author allows another attempt after one that may have worked.

    ``declared`` is what its activity says of that; `Repetition.ALWAYS` stands for ``idempotent=True``. A
    *transactional* step records its result in the same database transaction as its work, so a repetition finds it.
    """
    options = wait.effect.options
    # `once` is the step's option ``at_most_once``. It overrides both ``best_effort`` and the activity's declaration.
    if options.best_effort and not options.once:
        return True
    is_idempotent = declared is Repetition.ALWAYS and not options.once
    # A declaration that was added after the attempt comes too late if that attempt did not use its key.
    return (is_idempotent or is_transactional) and not lacked_key(wait.failure)


def may_resume(wait: ComputeWait, declared: Repetition) -> bool:
    """Return whether a stopping node may end an attempt between two `remember` calls, and leave the rest to another.

    Suppose that an activity books a fee, and then sends 100 mails, saving its progress with `remember` after each. The
    next attempt skips the mails that were sent, but books the fee again. So the author must have said that a
    repetition is harmless: in the activity's declaration, with ``best_effort``, or by retrying every error.
    """
    options = wait.effect.options
    # Such a step may get no next attempt, so the rest would never be done.
    if options.once or wait.cancelling:
        return False
    policy = options.policy
    # Does the author retry every error? A policy with `only` retries just the errors listed there. `UNTIL_DONE` does
    # not count either: a compensation gets that policy by default, so the author has not chosen it.
    has_retry = policy.attempts > 1 and not policy.only and policy is not UNTIL_DONE
    return declared is not Repetition.NEVER or options.best_effort or has_retry


def lacked_key(failure: Failure | None) -> bool:
    """Return whether the attempt that led to a hold was not declared idempotent, and did not read its idempotency key.

    Suppose that ``charge`` times out and is held, and the next release declares it idempotent. That release has
    probably just begun to send the key. The service has then never seen the key, and a repetition would charge again.

    A failure without a note on the key, such as that of an attempt that was only refused, gives False.
    """
    details = failure_details(failure) if failure else {}
    if HAS_READ_KEY in details:
        return not details[HAS_READ_KEY]
    # Release 2.0 did not note whether the key was read. It only noted which declaration the activity was missing for a
    # retry. If that was `idempotent=True` (`ALWAYS`), assume that the key was not read.
    return bool(details.get(MISSING_REPETITION) == Repetition.ALWAYS)


# ------------------------------------------------------------------ cancelling
class Halt(IntEnum):
    """How a cancellation treats a running attempt. In each case the activity can see it."""

    LET_END = 0
    INTERRUPT = 1
    """A task is cancelled, and a process is killed. A thread cannot be stopped, so the step waits for it."""
    ABANDON = 2
    """The same, but a thread that keeps running is left behind."""


def may_be_lost(wait: ComputeWait) -> bool:
    """Return whether it does not matter what became of a cancelled step's work."""
    return wait.effect.options.best_effort or wait.effect.key == NOTIFY


def is_final_work(wait: ComputeWait) -> bool:
    """Return whether a step's work can neither be undone nor be lost."""
    return wait.effect.options.undo is None and not may_be_lost(wait)


def has_work_to_undo(saga: Undo | None) -> bool:
    """Return whether a cancellation inside this saga would lead to a compensation."""
    # A saga's `entries` are the compensations of its finished steps. `open_steps` counts the running steps that may yet
    # add one. Sagas nest, and `outer` is the saga around this one.
    if saga is not None and saga.outermost.open_steps:
        return True
    # Look outwards for a saga that has something to undo.
    while saga is not None and not saga.entries:
        saga = saga.outer
    return saga is not None


def halt(wait: ComputeWait, *, is_transactional: bool) -> Halt:
    """Return how to stop the running attempt of a cancelled step."""
    options = wait.effect.options
    # An interruption would leave the outcome unknown. So let the attempt end if a compensation depends on that outcome:
    # the step's own, or that of an earlier step. An `uninterruptible` activity asks for the same in every case.
    if wait.in_saga or options.undo is not None or wait.effect.call.uninterruptible:
        return Halt.LET_END
    # The thread of a transactional step may be left running. Before the step fails, its node writes a row to the
    # database that keeps the attempt from committing (`raftoral.owner.fences`).
    return Halt.ABANDON if options.best_effort or is_transactional else Halt.INTERRUPT


def stays_held(wait: ComputeWait, *, is_transactional: bool = False) -> bool:
    """Return whether a cancelled step waits for a verdict, instead of ending in doubt."""
    if not (wait.is_held and wait.outcome is AttemptOutcome.UNKNOWN):
        return False
    # A transactional step needs no operator, since its row in the database shows whether it has committed. The
    # exception is a failure with the mark `UNPROBED`: the database was asked for that row, and has not responded.
    can_find_out = is_transactional and UNPROBED not in failure_details(wait.failure)
    # Suppose that a charge without a compensation loses a race against a timer (`is_rival`). It stays held, so that the
    # winner does not continue while the card may have been charged. In a saga, the step stays held so that the earlier
    # steps are not compensated while its own work may be done.
    return wait.is_rival or (wait.in_saga and not can_find_out)


# ------------------------------------------------------------------ falling back
class Doubt(NamedTuple):
    """A step that has ended with an unknown outcome. ``name`` is its activity, or the run id of its child."""

    path: str
    name: str
    has_compensation: bool = False


_WORK: Final = (Compute, CallWorkflow, StartWorkflow, Ask, Group, ContinueAsNew)
"""The effects that may be a fallback: an activity, a child, a message to another run, branches, or a restart."""


def relies_on(effect: object, doubts: Iterable[Doubt], *, is_cleanup: bool) -> list[Doubt]:
    """Return the steps in doubt whose verdicts a branch must await before it takes the step ``effect``.

    ``is_cleanup`` says that clean-up code, such as a ``finally`` block, takes that step. It is then no fallback.
    """
    if isinstance(effect, Compensate):
        # `Compensate` undoes an earlier step. A step in doubt that has a compensation of its own does not block that,
        # since it will be undone too if it has worked.
        return [each for each in doubts if not each.has_compensation]
    return [*doubts] if isinstance(effect, _WORK) and not is_cleanup else []


# ------------------------------------------------------------------ terminating
class Termination(NamedTuple):
    """The end of a run by `terminate` at the time ``at``. A retry keeps the first ``length`` events from before it.

    ``spared`` has the paths of the steps whose outcome is known from elsewhere, and which so do not count as cut off.
    """

    at: int
    length: int
    spared: list[str]


def is_cut_off(
    wait: ComputeWait, end: Termination, pauses: Sequence[int], *, is_queued: bool
) -> bool:
    """Return whether an attempt of an open step may have been running when its run was terminated.

    An ordinary attempt leaves no event before its end. So the answer is yes, unless the history shows otherwise.
    ``pauses`` has the positions at which the run was paused and resumed, alternating. ``is_queued`` says that the step
    waits in a queue before it starts.
    """
    # A held step makes no attempts, and one that the code reaches only after the end has made none.
    if wait.is_held or wait.since >= end.length or wait.path in end.spared:
        return False
    # Its next attempt was not due yet, or an operator has decided that it gets none.
    was_not_due = (wait.not_before or 0) > end.at
    if was_not_due or (wait.verdict and wait.verdict.verdict != "again"):
        return False
    # An `at_most_once` step records each start in the history, and a queued step its first one. `claimed_attempt` and
    # `claimed_at` are the number and the position of the last such record.
    if wait.effect.options.once:
        return wait.claimed_attempt == wait.attempt and (wait.claimed_at or 0) < end.length
    if is_queued:
        return wait.claimed_at is not None and wait.claimed_at < end.length
    # A step that was requested during a pause has not started, if that pause lasted until the termination.
    earlier = [each for each in pauses if each < end.length]
    was_paused_at_end = len(earlier) % 2 == 1
    is_paused_throughout = was_paused_at_end and earlier[-1] <= wait.since
    return not is_paused_throughout
