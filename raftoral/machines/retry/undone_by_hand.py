"""Remembers that an operator has undone a step by hand, so that no retry or fork undoes it again or relies on it.

A *saga* is a block that undoes its steps if it fails. The step ``charge`` is undone by its *compensation*, a refund,
which runs as the step ``undo/charge``. Suppose that this happens:

1. The refund keeps failing, and an operator terminates the run.
2. The operator refunds the customer at the provider, and records the *verdict* "done" on ``undo/charge``.
3. The run's history has ended, so it still shows a charge without a refund.

A retry of the run would refund the charge a second time. A fork, which is a new run with a copy of the history, would
continue as if the order were paid. So `record` stores the verdict outside the history, and `explain_retry` and
`explain_fork` give the reasons for refusing both.

The verdict "done" may also be on ``charge`` itself, if its outcome was unknown when the run was terminated. If the saga
was still open then, it would have had to refund the charge, so the step counts as undone by hand too. Only a replay
shows whether the saga was open. If no node can replay the run when the verdict is given, the verdict is stored as
*unchecked*, and a later retry or fork makes that replay.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.machines import keyspace
from raftoral.machines.records import runs
from raftoral.machines.retry.steps import path_of
from raftoral.machines.retry.truncation import compensation_results
from raftoral.replay.effects.sagas import OUTCOME, UNDO
from raftoral.replay.history import decode

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.ids import RunId
    from raftoral.kv import Reader
    from raftoral.machines.commands import ResolveStep
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.held_steps import Hold
    from raftoral.machines.records.runs import Run
    from raftoral.machines.retry.truncation import Cut
    from raftoral.replay.history import Event


# The values under a step's key.
_UNDONE: Final = b""
_UNCHECKED: Final = b"?"


def record(context: CommandContext, run: Run, hold: Hold, command: ResolveStep) -> None:
    """Store the verdict "done" if its step is a compensation, or one that its saga may have had to undo.

    ``hold`` is the record by which the step is listed for operators.
    """
    # Store nothing in two cases. First, the run may have continued as new, or started again, since the step ran. Each
    # of those changes `key_generation`, of which `hold.keys` is the old value, and a retry does not go back that far.
    # Second, the log entry may be older than the feature "failed_compensations". Every replica must apply such an entry
    # as the old release did.
    if hold.keys != run.key_generation or not context.supports("failed_compensations"):
        return
    # The key names the step that was undone: `charge` for `undo/charge`.
    key = keyspace.undone_by_hand_key(run.id, hold.path.removeprefix(UNDO))
    # The sender of the command has tried to replay the run. `in_saga` says that the step's saga was open, and
    # `is_unchecked` that no node could make the replay.
    if (
        command.in_saga
        or hold.path.startswith(UNDO)
        or _was_being_checked(context.txn, run, hold.path)
    ):
        context.txn.put(key, _UNDONE)
    elif command.is_unchecked:
        context.txn.put(key, _UNCHECKED)


def _was_being_checked(reader: Reader, run: Run, path: str) -> bool:
    """Return whether a run has ended while its saga was finding out the outcome of a step."""
    events = () if run.live else map(decode, runs.history(reader, run.id))
    # A saga does that in a step with a path like `undo/charge#outcome`.
    return any(path_of(each) == UNDO + path + OUTCOME for each in events)


def steps(reader: Reader, run_id: RunId) -> list[str]:
    """Return the paths of the steps that were undone by hand."""
    return _paths(reader, run_id, _UNDONE)


def unchecked(reader: Reader, run_id: RunId) -> list[str]:
    """Return the paths of the steps that were undone by hand if their saga was open."""
    return _paths(reader, run_id, _UNCHECKED)


def _paths(reader: Reader, run_id: RunId, mark: bytes) -> list[str]:
    """Return the paths of the steps whose stored value is ``mark``."""
    prefix = keyspace.undone_by_hand_key(run_id, "")
    return [key[len(prefix) :].decode() for key, value in reader.scan(prefix) if value == mark]


def explain_retry(run_id: str, by_hand: Sequence[str], events: Sequence[Event], cut: Cut) -> str:
    """Return why a retry could repeat the compensation of a step that was undone ``by_hand``; "" if it could not.

    ``cut`` has the positions of the ``events`` that the retry keeps.
    """
    # If the retry keeps the event that ended a compensation, the code does not request that compensation again.
    # `staying` has the steps that are safe for this reason. But one kind of retry (`retries_compensations`) exists to
    # repeat failed compensations, although it keeps all events. In that kind, no step is safe.
    kept = () if cut.retries_compensations or not by_hand else map(events.__getitem__, cut.kept)
    staying = compensation_results(kept)
    path = next((each for each in by_hand if each not in staying), "")
    return path and (
        f"an operator has stated that `{UNDO}{path}` of run {run_id} was done by hand, and a retry "
        "could do it again. Undo any other step by hand too; to run the workflow again, use `retry_failed`"
    )


def explain_fork(run_id: str, by_hand: Sequence[str], copied: Sequence[Event]) -> str:
    """Explain why a fork cannot copy a step that was undone by hand; "" if it copies none."""
    for position, event in enumerate(copied):
        if (path := path_of(event)) in by_hand:
            return (
                f"an operator has stated that `{UNDO}{path}` of run {run_id} was done by hand, so a fork could "
                f"rely on `{path}`, or undo it again. Fork before that step, with `--at {position}`"
            )
    return ""
