"""The index of runs by their parent, which is a run or a schedule.

With it, a list of the children of order-7 reads only those, and not every run of the Raft group. An entry is a key
without a value: the hash of the parent's id, the run's start time, and the run's id.

Earlier releases kept no such index, so an upgraded group must add its existing runs. A series of `CountRuns` commands
does that, each for a batch of runs, in order of start time. From the first of them on, every change of a run updates
the index too. Lists use the index once that *backfill* is complete.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.codec import unpack_record
from raftoral.machines import keyspace
from raftoral.machines.records.counters import ALL

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.records.runs import Run

CURSOR: Final = keyspace.count_key("parents")
"""The key that stores how far the backfill has come: the last run that it has indexed, or `ALL` once it is complete.

The key is absent until the backfill starts.
"""


def facet(parent_id: str) -> bytes:
    """Return the hash that indexes the runs with this parent."""
    return keyspace.facet("parent", parent_id)


def is_complete(reader: Reader) -> bool:
    """Return whether every run of the group that has a parent is in the index."""
    return reader.get(CURSOR) == ALL


def update(txn: Transaction, new: Run | None, old: Run | None) -> None:
    """Index a run's ``new`` record in place of its ``old`` one. None stands for a run that is created or removed."""
    # Fast path: the key has not changed.
    if new and old and (new.parent, new.started_at) == (old.parent, old.started_at):
        return
    # The group does not keep this index yet.
    if txn.get(CURSOR) is None:
        return
    if old is not None and old.parent:
        txn.delete(_key(old))
    if new is not None and new.parent:
        txn.put(_key(new), b"")


def _key(run: Run) -> bytes:
    # The encoded parent starts with its id.
    return keyspace.list_key(facet(unpack_record(run.parent)[0]), run.started_at, run.id)
