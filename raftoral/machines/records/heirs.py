"""How a Raft group leaves the new run ids of some slots to groups that were added later, its *heirs*.

A run's id hashes to one of 1,024 *slots*, and each slot belongs to a group. Suppose that a cluster grows, and a slot of
group 1 goes to the new group 3. No run moves, so order-7, which is in that slot, stays in group 1. A new order-9 in the
same slot starts in group 3. If both groups could create an id, two starts of order-9 might make two runs.

So group 1 *seals* the slot: it keeps every id that it has, and creates no other there. Once it has nothing of an id,
that id *has left*, and can never return. So even a replica that lags may report that an id has left. A request that
gets this result continues in the heir (`raftoral.runtime.base.locating`).
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from raftoral.errors import UsageError
from raftoral.ids import SLOTS, RunId
from raftoral.machines import keyspace
from raftoral.machines.placement import slot_of
from raftoral.machines.records import generation_counters, purged_runs, runs

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction

BITMAP_BYTES: Final = SLOTS // 8
"""The size of a bitmap of slots.

A group stores two in one value, so that a start reads only one key: the slots that it owns, then the sealed ones.
"""

MOVED: Final = "moved"
"""The code of the refusal to create an id that has left."""

_SCHEDULED: Final = re.compile(r"[^/]*@\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{3})?Z", re.ASCII)


def may_leave(run_id: str) -> bool:
    """Return False for an id of the form that schedules give their runs, such as ``nightly@2026-11-25T09:00:00Z``.

    Such runs keep starting in their first group. The keys of their rows in the application's database depend on what
    that group has recorded about the schedule's earlier runs (`raftoral.machines.children.lineage`).
    """
    return _SCHEDULED.fullmatch(run_id) is None


def seal(txn: Transaction, bitmap: bytes) -> None:
    """Add to the sealed slots. None is ever taken back, so the order of seals does not matter."""
    stored = txn.get(keyspace.SLOT_MAP)
    if stored is None or len(bitmap) != BITMAP_BYTES:
        raise UsageError("a group seals slots that it owns, given as a bitmap")
    earlier = stored[BITMAP_BYTES:] or bytes(BITMAP_BYTES)
    sealed = bytes(old | new for old, new in zip(earlier, bitmap, strict=True))
    txn.put(keyspace.SLOT_MAP, stored[:BITMAP_BYTES] + sealed)


def has_left(reader: Reader, run_id: str) -> bool:
    """Return whether this group has nothing of an id, and never will."""
    sealed, slot = (reader.get(keyspace.SLOT_MAP) or b"")[BITMAP_BYTES:], slot_of(run_id)
    # The slot is not sealed: the bitmap is absent, or the slot's bit is 0.
    if not sealed or not sealed[slot // 8] >> slot % 8 & 1:
        return False
    return may_leave(run_id) and not holds(reader, RunId(run_id))


def holds(reader: Reader, run_id: RunId) -> bool:
    """Return whether a new run with this id would depend on anything that this group has."""
    # A purged run may leave two records: one reserves its id, and one has the number from which a new run with that id
    # must count its histories.
    return (
        runs.find(reader, run_id) is not None
        or purged_runs.find(reader, run_id) is not None
        or generation_counters.is_kept(reader, run_id)
    )
