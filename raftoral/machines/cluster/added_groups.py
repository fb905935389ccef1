"""Group 0's record of the execution groups that were added after bootstrap; see `raftoral.runtime.cluster.growth`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.ids import NodeId

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftoral.ids import GroupId
    from raftoral.kv import Reader, Transaction

_KEY: Final = b"G"
_FIRST_MEMBERS: Final = b"h/"


class Record(NamedTuple):
    """The number of groups after each growth, and the progress of the last one."""

    counts: Sequence[int] = ()
    is_sealed: bool = True
    """Whether all groups take the new ids of their slots."""
    aware: Sequence[NodeId] = ()
    """Until then, the nodes that have the last count on disk."""


def read(reader: Reader) -> Record:
    """Return the record. It has no counts if the cluster has never grown."""
    data = reader.get(_KEY)
    return Record() if data is None else Record(*unpack_record(data))


def first_members(reader: Reader, group: GroupId) -> list[NodeId]:
    """Return the nodes that bootstrap an added group; none for a founding group."""
    data = reader.get(_FIRST_MEMBERS + group.to_bytes(4, "big"))
    return [] if data is None else [NodeId(each) for each in unpack_record(data)]


def add(txn: Transaction, voters: Mapping[GroupId, Sequence[NodeId]]) -> None:
    """Start a growth by these groups. It includes an earlier one that is unfinished."""
    for group, members in voters.items():
        txn.put(_FIRST_MEMBERS + group.to_bytes(4, "big"), pack_record(sorted(members)))
    txn.put(_KEY, pack_record(Record([*read(txn).counts, max(voters)], is_sealed=False)))


def add_aware(txn: Transaction, node: NodeId, count: int) -> None:
    """Record that a node knows of ``count`` groups, if the growth in progress is to that number."""
    record = read(txn)
    if not record.is_sealed and record.counts[-1] == count:
        txn.put(_KEY, pack_record(record._replace(aware=sorted({*record.aware, node}))))


def finish(txn: Transaction, count: int) -> None:
    """End the growth in progress, if it is to ``count`` groups."""
    record = read(txn)
    if not record.is_sealed and record.counts[-1] == count:
        txn.put(_KEY, pack_record(Record(record.counts)))
