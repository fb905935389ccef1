"""Records the transactional steps whose failure has yet to be written to the application's database.

A transactional step commits its work together with one row that identifies the step. Suppose that an attempt hangs, and
its run is terminated. The attempt could still commit an hour later. To prevent that, a node writes the step's row
itself, with the failure in it, so that the late commit conflicts. Such a row is a *bar*.

If the database does not respond, the bar is *pending*, and the node may be gone before the database is back. So the
Raft group records it, and any member can write it later, also after a restart
(`raftoral.runtime.execution.driver.pending_bars`). The record has no values: a replay of the run's history yields the
call and its failure.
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

    ``run`` is a copy of its run's record from that time, which a later retry does not change. ``keys`` is the
    *generation* in the key of the step's row. A generation numbers one history of a run.
    """

    run: Run
    path: str
    keys: int


def key_of(run_id: str, generation: int, path: str) -> bytes:
    """Return the key of a step's record."""
    return keyspace.PENDING_BARS + pack_record((run_id, generation, path))


def add(context: CommandContext, command: commands.AddPendingBar) -> Result:
    """Record that a step needs a bar, unless the run has another history by now, or the step has a record."""
    run = runs.find(context.txn, command.run_id)
    key = key_of(command.run_id, command.generation, command.path)
    if run is not None and run.generation == command.generation and context.txn.get(key) is None:
        context.txn.put(key, pack_record((run.id, run.encode(), command.path, command.keys)))
        context.events.append(BarPending())
    return ok_result()


def remove(context: CommandContext, command: commands.RemovePendingBar) -> Result:
    """Delete a step's record, if it has one."""
    context.txn.delete(key_of(command.run_id, command.generation, command.path))
    return ok_result()


def scan(
    reader: Reader, start: bytes = keyspace.PENDING_BARS
) -> Iterator[tuple[bytes, PendingBar]]:
    """Yield the records with their keys, from the key ``start`` on."""
    for key, data in reader.scan(keyspace.PENDING_BARS, start):
        run_id, run, path, keys = unpack_record(data)
        yield key, PendingBar(runs.decode_record(RunId(run_id), run), path, keys)
