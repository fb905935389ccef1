"""Lists the steps in doubt that only a replay shows, and carries a termination over to the run's retry.

`terminate` ends a run while it charges a card. The charge is *in doubt*: it may have gone through. But this attempt has
left no event, so the Raft group does not know of it, and a retry would charge again. Two things prevent that:

- Each member that can replay the run reports such steps (`note`), and the group lists them for an operator, once.
- The retry does not depend on that report, which may be late or lost. It stores a `Termination` (`for_retry`). From
  that, the node that executes the retried run finds the same steps, and *holds* them: they wait for an operator's
  decision, or *verdict*. The rule is in `raftoral.replay.doubt`.

A live run can have such steps too. Suppose that an operator terminates a child while it charges the card. The parent's
step has then ended in doubt, and its code may have to wait for a verdict before it goes on. The group cannot see that
by itself, so the parent's *owner*, the node that executes it, reports the step with `note`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.codec import pack_record, unpack_record
from raftoral.machines import keyspace
from raftoral.machines.base import ok_result
from raftoral.machines.events import Parked
from raftoral.machines.records import held_steps, runs
from raftoral.replay import history
from raftoral.replay.doubt import Termination
from raftoral.replay.keys import VERDICT

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from raftoral.kv import Reader, Transaction
    from raftoral.machines.base import Result
    from raftoral.machines.commands import NoteDoubts
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.machines.retry.truncation import Cut

# The keys that this module stores below a run's prefix.
_TERMINATION: Final = b"I"
"""Holds the `Termination` that the run's retry has stored."""
_IS_NOTED: Final = b"J"
"""Exists once `note` has listed the steps of the ended run."""
_WAS_AT_REST: Final = b"M"
"""Exists if no attempt was in flight when the run was terminated."""


def note(context: CommandContext, command: NoteDoubts) -> Result:
    """List steps as ended in doubt, except those on which an operator may have decided since the report was made."""
    txn = context.txn
    before = runs.find(txn, command.run_id)
    # A retry starts a new history, with the next `generation`. A report on an earlier one no longer applies.
    if before is None or before.generation != command.generation:
        return ok_result("dropped")
    if before.live:
        # The report was made when the history had `command.length` events. Find the verdicts that were given since.
        later = map(history.decode, runs.history(txn, before.id, command.length))
        resolved = {each.path for each in later if isinstance(each, history.StepResolved)}
    # A report on an ended run must cover its whole history. Only the first counts, since a second could list a step
    # again that an operator has resolved.
    elif before.length == command.length and txn.get(_key(before, _IS_NOTED)) is None:
        txn.put(_key(before, _IS_NOTED), b"")
        resolved = set()
    else:
        return ok_result("dropped")
    run = before
    # The name of the error with which the steps are listed.
    error = "Cancelled" if before.live else "Terminated"
    for path, activity in zip(command.paths, command.activities, strict=False):
        # The verdict on a step that has ended is recorded at a path like `charge#verdict`.
        if path + VERDICT not in resolved:
            run = held_steps.add_ended(txn, run, path, activity, error, context.now, in_doubt=True)
    runs.put(txn, run, before)
    # Despite its name, `Parked` here only tells the node that the run's record has changed.
    context.events.append(Parked(run))
    return ok_result("noted")


def for_retry(
    reader: Reader,
    run: Run,
    events: Sequence[history.Event],
    ended_at: int,
    cut: Cut,
    not_done: Collection[str],
) -> Termination | None:
    """Return the termination that the retry of an ended run must allow for, or None if no step was interrupted.

    ``cut`` has the positions of the ``events`` that the retry keeps and drops. ``not_done`` has the steps that an
    operator has declared not done.
    """
    # This end has interrupted nothing. But pass on the termination from before an earlier retry, if there is one, since
    # the run may not have reached those steps again.
    if not could_attempt(run) or reader.get(_key(run, _WAS_AT_REST)) is not None:
        return termination(reader, run)
    dropped = map(events.__getitem__, cut.dropped)
    ended = {each.path for each in dropped if isinstance(each, history.ActivityEnded)}
    # The `spared` steps do not count as interrupted, since their outcome is known: an operator has declared it, or they
    # have ended in the part of the history that the retry drops.
    return Termination(at=ended_at, length=len(cut.kept), spared=sorted({*ended, *not_done}))


def mark_at_rest(txn: Transaction, run: Run) -> None:
    """Record that no attempt was in flight when a run was terminated, so that its retry holds no step for that."""
    txn.put(_key(run, _WAS_AT_REST), b"")


def could_attempt(run: Run) -> bool:
    """Return whether a run was terminated at a time when it could have an attempt in flight."""
    # A run has attempted nothing while it waits to be let in by its queue (`unadmitted`), or for its delayed start
    # (`starts_at`). And only an owner makes attempts.
    has_waited = run.unadmitted or run.starts_at
    return run.status == runs.TERMINATED and bool(run.owner) and not has_waited


def store(txn: Transaction, run: Run, end: Termination) -> None:
    """Store the result of `for_retry` for the history that the retry has started."""
    txn.put(_key(run, _TERMINATION), pack_record([*end]))


def termination(reader: Reader, run: Run) -> Termination | None:
    """Return the termination after which a run was last retried, if any."""
    data = reader.get(_key(run, _TERMINATION))
    return None if data is None else Termination(*unpack_record(data))


def _key(run: Run, section: bytes) -> bytes:
    return keyspace.run_prefix(run.id) + section
