"""Lets one run at a time undo a piece of work.

An order is terminated after its charge, and forked twice. Each fork has a copy of the charge in an open saga, so
cancelling both would refund it twice.

So a fork takes over the steps that it could compensate. The run that it was forked from, its *source*, records that
fork as the *holder* of those steps. The source can then neither be retried, nor be forked again with those steps. If
the holder is terminated before it has undone anything, a fork of the holder can take the steps over in the same way.
`raftoral.runtime.control.retry.saga_holders` follows such records from one run to the next.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.machines import keyspace
from raftoral.machines.base import ok_result
from raftoral.machines.context import Refused, get_run

if TYPE_CHECKING:
    from raftoral.ids import RunId
    from raftoral.kv import Reader
    from raftoral.machines.base import Result
    from raftoral.machines.commands import PassSteps
    from raftoral.machines.context import CommandContext


class Holder(NamedTuple):
    """The run that has taken a step over, and the number of the history (``generation``) in which it did."""

    id: str
    generation: int


def of_run(reader: Reader, run_id: RunId) -> dict[str, Holder]:
    """Return the steps that a run has passed on, by path."""
    prefix = keyspace.holder_key(run_id, "")
    return {
        key[len(prefix) :].decode(): Holder(*unpack_record(data))
        for key, data in reader.scan(prefix)
    }


def pass_steps(context: CommandContext, command: PassSteps) -> Result:
    """Change the holder of some steps of a run, unless another request has changed it or the run first.

    An empty ``command.holder`` gives the steps back to the run.
    """
    run = get_run(context, command.run_id)
    holders = of_run(context.txn, run.id)
    # Each step must have no holder yet, or the new `holder` (this command is then a duplicate), or the `former` holder
    # from which the command takes it. Any other holder means that another fork has come first.
    expected = ("", command.holder, command.former)
    is_taken = any(holders[each].id not in expected for each in command.steps if each in holders)
    # The generation differs if the run has been retried meanwhile.
    if is_taken or run.generation != command.generation:
        raise Refused(
            "run_conflict",
            f"run {run.id} has just been forked or retried; check its state, and try again",
        )
    for path in command.steps:
        key = keyspace.holder_key(run.id, path)
        if command.holder:
            context.txn.put(key, pack_record([command.holder, command.holder_generation]))
        else:
            context.txn.delete(key)
    return ok_result()


def check_retry(reader: Reader, run_id: RunId) -> None:
    """Refuse the retry of a run that has passed a step on."""
    for path, holder in of_run(reader, run_id).items():
        raise Refused("usage", f"run {run_id} cannot be retried: {explain(path, holder.id)}")


def explain(path: str, holder: str) -> str:
    """Say that a step has another holder."""
    return f"run {holder} has taken over step `{path}`, so both runs could undo the same work"
