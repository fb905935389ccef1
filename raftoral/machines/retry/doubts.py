"""Remembers across retries that a step may have worked under an idempotency key which it would not send again.

The owner *withholds* such a step: it fails unattempted until a retry with new keys.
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
"""The outcome of a withheld step. A saga would attempt an unknown one, under the new key."""


def must_withhold(reader: Reader, run: Run, wait: ComputeWait, call: bytes, key: bytes) -> bool:
    """Return whether a step would leave the key of an attempt in doubt. ``call`` and ``key`` are stored forms."""
    step, options = reuse.find(reader, run.id, wait.path), wait.effect.options
    if step is None or not wait.rules.records_outcomes or wait.path.startswith(UNDO):
        return False
    # A saga has resolved a handled failure that has a compensation.
    if not _has_doubt(step) or (step.answer and options.undo is not None):
        return False
    if not step.call or step.key != explicit_keys.identity(key):
        return True
    return not (key or step.is_same_work(call, is_marked=options.any_arguments))


def _has_doubt(step: ReusableStep) -> bool:
    if step.answer and isinstance(end := decode(step.answer), ActivityEnded):
        return is_in_doubt(end) or is_withheld(end)
    return step.outcome in (AttemptOutcome.UNKNOWN, AttemptOutcome.DONE)


def withheld_event(wait: ComputeWait) -> ActivityEnded:
    """Return the event that ends a withheld step."""
    message = (
        f"step `{wait.path}` may have done its work before the retry, and would now get another idempotency key, so "
        "it was not attempted; check the earlier call at its service, then `raftoral retry RUN --new-key` attempts it"
    )
    name = "Cancelled" if wait.cancelling else UNKNOWN
    failure: Failure = [name, message, {"outcome": "unknown"}]
    return ActivityEnded(wait.path, wait.call, False, failure, 0, wait.cleanup, outcome=_WITHHELD)


def is_withheld(end: ActivityEnded) -> bool:
    """Return whether a step ended without an attempt, although it may have worked before a retry."""
    return not end.attempts and end.outcome == _WITHHELD


def remaining(
    reader: Reader, run: Run, dropped: Sequence[Event], cut: Cut, new_key: ReusableStep
) -> dict[str, ReusableStep]:
    """Return the records of withheld steps and of clean-up in doubt. Call it before a retry stores any record."""
    records = {}
    for end in dropped:
        if type(end) is not ActivityEnded or not end.outcome or end.path in cut.handled:
            continue
        if is_withheld(end):
            if (step := reuse.find(reader, run.id, end.path)) and _has_doubt(step):
                records[end.path] = step
        elif end.path in cut.cleanup and end.path not in cut.undone and is_in_doubt(end):
            records[end.path] = new_key._replace(outcome=end.outcome)
    return records
