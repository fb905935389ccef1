"""How a group leaves the new ids of some slots to groups that were added later, its *heirs*.

A group *seals* those slots. It keeps every id that it holds, and from then on creates no other in them. So "this id has
left" is true for good, on whichever replica it is read.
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
"""The sealed slots follow the group's own in one value, so that a start reads no further key."""

MOVED: Final = "moved"
"""The code of the refusal to create an id that has left."""

_SCHEDULED: Final = re.compile(r"[^/]*@\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{3})?Z", re.ASCII)


def may_leave(run_id: str) -> bool:
    """Return False for any id that a schedule could give a run, whose lineage depends on its founding group."""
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
    if not sealed or not sealed[slot // 8] >> slot % 8 & 1:
        return False
    return may_leave(run_id) and not holds(reader, RunId(run_id))


def holds(reader: Reader, run_id: RunId) -> bool:
    """Return whether a new run with this id would depend on anything that this group has."""
    return (
        runs.find(reader, run_id) is not None
        or purged_runs.find(reader, run_id) is not None
        or generation_counters.is_kept(reader, run_id)
    )
