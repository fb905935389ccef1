"""The verdict *done* on a compensation that has failed: an operator has undone the step in the other system.

Like the verdict of `raftoral.machines.retry.not_done`, it is stored beside the history.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines import keyspace
from raftoral.machines.context import Refused
from raftoral.machines.retry.truncation import compensation_results
from raftoral.replay.effects.sagas import UNDO

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.ids import RunId
    from raftoral.kv import Reader
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.held_steps import Hold
    from raftoral.machines.records.runs import Run
    from raftoral.machines.retry.truncation import Cut
    from raftoral.replay.history import Event


def record(context: CommandContext, run: Run, hold: Hold) -> None:
    """Store the verdict, if it is about a compensation of the run's current steps."""
    is_current_compensation = hold.path.startswith(UNDO) and hold.keys == run.keys
    if is_current_compensation and context.supports("failed_compensations"):
        context.txn.put(keyspace.undone_by_hand_key(run.id, hold.path.removeprefix(UNDO)), b"")


def steps(reader: Reader, run_id: RunId) -> list[str]:
    """Return the paths of the steps that were undone by hand."""
    prefix = keyspace.undone_by_hand_key(run_id, "")
    return [key[len(prefix) :].decode() for key, _ in reader.scan(prefix)]


def check_retry(reader: Reader, run: Run, kept: Sequence[Event], cut: Cut) -> None:
    """Refuse a retry that could run such a compensation again, or could rely on the work that was undone."""
    if not (by_hand := steps(reader, run.id)):
        return
    staying = {} if cut.retries_compensations else compensation_results(kept)
    if path := next((each for each in by_hand if each not in staying), None):
        raise Refused(
            "usage",
            f"an operator has stated that `{UNDO}{path}` of run {run.id} was done by hand, and a retry "
            "could do it again. Undo any other step by hand too; to run the workflow again, use `retry_failed`",
        )
