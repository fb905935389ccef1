"""Records the transactional steps whose failure has yet to be written to the application's database.

A transactional step commits its work together with one row that identifies the step. Suppose that an attempt hangs, and
its run is terminated. The attempt could still commit an hour later. To prevent that, a node writes the step's row
itself, with the failure in it, so that the late commit conflicts. Such a row is a *bar*.

If the database does not respond, the bar is *pending*, and the node may be gone before the database is back. So the
Raft group records it, and any member can write it later, also after a restart
(`raftoral.runtime.execution.driver.pending_bars`). The record only says which step it is.
That member finds the step's arguments and its failure by replaying the run's history.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.ids import RunId
from raftoral.machines import keyspace
from raftoral.machines.base import ok_result
from raftoral.machines.events import BarPending
from raftoral.machines.records import runs

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.kv import Reader
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run


class PendingBar(NamedTuple):
    """The step at ``path``, whose bar has yet to be written.

    ``run`` is a copy of the run's record from when the bar became pending, which a later retry does not change.

    A run's histories are numbered, and such a number is a *generation*. ``keys`` is the generation that the run put
    into its idempotency keys. It is needed to rebuild the step's key, which names its row in the database.
    """

    run: Run
    path: str
    keys: int


def key_of(run_id: str, generation: int, path: str) -> bytes:
    """Return the key under which the Raft group stores the pending bar of the step at ``path``."""
    return keyspace.PENDING_BARS + pack_record((run_id, generation, path))


def add(context: CommandContext, command: commands.AddPendingBar) -> Result:
    """Record that a step needs a bar, unless that is already recorded."""
    run = runs.find(context.txn, command.run_id)
    key = key_of(command.run_id, command.generation, command.path)
    # The generation differs if the run has started another history since the command was proposed, as by a retry.
    if run is not None and run.generation == command.generation and context.txn.get(key) is None:
        context.txn.put(key, pack_record((run.id, run.encode(), command.path, command.keys)))
        # Each member applies this command, and learns from the event that there is a bar to write.
        context.events.append(BarPending())
    return ok_result()


def remove(context: CommandContext, command: commands.RemovePendingBar) -> Result:
    """Forget a pending bar, because it has been written or is not needed."""
    context.txn.delete(key_of(command.run_id, command.generation, command.path))
    return ok_result()


def scan(
    reader: Reader, start: bytes = keyspace.PENDING_BARS
) -> Iterator[tuple[bytes, PendingBar]]:
    """Yield each pending bar with its storage key, from the key ``start`` on."""
    for key, data in reader.scan(keyspace.PENDING_BARS, start):
        run_id, run, path, keys = unpack_record(data)
        yield key, PendingBar(runs.decode_record(RunId(run_id), run), path, keys)
