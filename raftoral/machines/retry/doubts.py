"""Keeps a retry from sending a step that may have worked under another idempotency key.

`charge(100)` times out, so it is *in doubt*: the card may have been charged. The run ends and is retried. If the step
makes the same call, it sends the same key, and the provider charges at most once. But suppose that corrected code calls
`charge(90)`. With the old key the provider would reject the call or return the first charge, and with a new key it
could charge twice.

Neither key is safe, so the node that executes the run *withholds* the step: it fails the step without an attempt. An
operator checks the provider, and retries with ``--new-key``. Until then, the doubt is carried from one retry to the
next.

A retry drops the step's events from the history, and stores a `ReusableStep` under its *path*, its name in the run:

    call      the activity and its arguments, such as `charge(100)`; empty if the retry demands a new key
    key       a digest of the idempotency key, if the code has chosen one; empty if the key is generated
    answer    the event that ended the step, if the retry reuses it, as it does a failure that the code has caught
    outcome   otherwise, how the last attempt has ended, if it may have taken effect

The doubt is read from that record. `must_withhold` decides, `withheld_event` ends the step, and `remaining` carries the
doubt into the next retry.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.machines.retry import explicit_keys, reuse
from raftoral.replay.attempt_outcomes import is_in_doubt
from raftoral.replay.effects.sagas import UNDO, UNKNOWN
from raftoral.replay.history import ActivityEnded, AttemptOutcome, decode

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.kv import Reader
    from raftoral.machines.records.runs import Run
    from raftoral.machines.retry.reuse import ReusableStep
    from raftoral.machines.retry.truncation import Cut
    from raftoral.replay.history import Event, Failure
    from raftoral.replay.waits import ComputeWait

_WITHHELD: Final = AttemptOutcome.PARTIAL.value
"""The outcome that is recorded for a withheld step.

`PARTIAL` says that some of the work may be done. `UNKNOWN` would be more exact. But before a failed run undoes its
steps, it repeats those with an unknown outcome to learn whether they took effect, and that would send the new key.
"""


def must_withhold(reader: Reader, run: Run, wait: ComputeWait, call: bytes, key: bytes) -> bool:
    """Return whether a pending step was in doubt before the retry, and would now get another idempotency key.

    ``wait`` is that step, and ``call`` its packed activity name and arguments. ``key`` is the stored form of the key
    that the code has chosen for it, or empty if the key is generated.
    """
    # `step` is the record from before the retry, and None if no retry has dropped this step.
    step, options = reuse.find(reader, run.id, wait.path), wait.effect.options
    # A run keeps the `rules` of the release that started it. An early one did not record which steps are in doubt.
    if step is None or not wait.rules.records_outcomes:
        return False
    # A *compensation* is a step that undoes another. It is never withheld.
    is_compensation = wait.path.startswith(UNDO)
    if is_compensation or not _has_doubt(step):
        return False
    # Suppose that `charge` has a compensation (`undo`), and that the code has caught its timeout. The retry then reuses
    # that failure (`answer`). In order to decide on a refund, the run has already found out whether the card was
    # charged, so no doubt remains.
    if step.answer and options.undo is not None:
        return False
    return _gets_new_key(step, call, key, allows_changes=options.any_arguments)


def _gets_new_key(step: ReusableStep, call: bytes, key: bytes, *, allows_changes: bool) -> bool:
    """Return whether ``call`` would be sent under another idempotency key than the dropped ``step`` was.

    ``key`` is as in `must_withhold`. ``allows_changes`` means that the code has marked the step with
    ``allow_changed_arguments``.
    """
    is_new_key_demanded = not step.call
    # `identity` digests a chosen key as the record does.
    if is_new_key_demanded or step.key != explicit_keys.identity(key):
        return True
    # The code has chosen the same key again, and that is sent whatever the arguments are.
    if key:
        return False
    # A generated key stays only for the same call, unless the step is marked as allowing changed arguments.
    return not step.is_same_work(call, is_marked=allows_changes)


def _has_doubt(step: ReusableStep) -> bool:
    """Return whether a dropped step may have taken effect, although the run has no result of it."""
    if step.answer and isinstance(end := decode(step.answer), ActivityEnded):
        return is_in_doubt(end) or is_withheld(end)
    # The outcome is `DONE` if the activity had returned, but its result could not be stored.
    return step.outcome in (AttemptOutcome.UNKNOWN, AttemptOutcome.DONE)


def withheld_event(wait: ComputeWait) -> ActivityEnded:
    """Return the event that ends a withheld step."""
    message = (
        f"step `{wait.path}` may have done its work before the retry, and would now get another idempotency key, so "
        "it was not attempted; check the earlier call at its service, then `raftoral retry RUN --new-key` attempts it"
    )
    # The error's name is "OutcomeUnknown", unless the step is being cancelled.
    name = "Cancelled" if wait.cancelling else UNKNOWN
    failure: Failure = [name, message, {"outcome": "unknown"}]
    return ActivityEnded(
        wait.path,
        wait.call,
        ok=False,
        value=failure,
        attempts=0,
        cleanup=wait.cleanup,
        outcome=_WITHHELD,
    )


def is_withheld(end: ActivityEnded) -> bool:
    """Return whether a step ended without an attempt, although it may have worked before a retry."""
    return not end.attempts and end.outcome == _WITHHELD


def remaining(
    reader: Reader, run: Run, dropped: Sequence[Event], cut: Cut, new_key: ReusableStep
) -> dict[str, ReusableStep]:
    """Return the records that carry a doubt into the next retry, by path. Call it before that retry stores any record.

    ``dropped`` has the events that this retry drops, and ``cut`` classifies their steps. ``new_key`` is the record that
    gives a step a new idempotency key.
    """
    records = {}
    for end in dropped:
        # Only an activity with a recorded outcome can be in doubt.
        if type(end) is not ActivityEnded or not end.outcome:
            continue
        # The code has caught this failure, so the retry reuses it. The step's new record then has the whole event, from
        # which `_has_doubt` reads the doubt.
        if end.path in cut.handled:
            continue
        # A withheld step has made no attempt, so it keeps the record of the call that is in doubt.
        if is_withheld(end):
            if (step := reuse.find(reader, run.id, end.path)) and _has_doubt(step):
                records[end.path] = step
        # Suppose that `unlock()` in a `finally` block has timed out. A retry runs such clean-up again under a new key,
        # and `new_key` alone would not show the doubt. So add the outcome, which will get the step withheld. That is
        # not needed if the step was compensated (`undone`), since its effect is gone then.
        elif end.path in cut.cleanup and end.path not in cut.undone and is_in_doubt(end):
            records[end.path] = new_key._replace(outcome=end.outcome)
    return records
