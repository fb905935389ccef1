"""Records in group 0 the execution groups that were added after the cluster was created.

Group 0 is the Raft group with the cluster's metadata, and the *execution groups* store the runs. A run's id hashes to a
*slot*, and each slot belongs to one group. In a *growth*, the older groups give slots to new groups, and *seal* them:
they create no more ids there. That must wait until every node knows the new groups, or a node would miss their runs.

A cluster of three nodes that grows from 12 groups to 24 stores, in turn:

    after `AddGroups`                   Record(counts=[24], is_sealed=False, aware=[])
    after each node's `KnowsGroups`     Record(counts=[24], is_sealed=False, aware=[1, 2, 3])
    after `Sealed`                      Record(counts=[24], is_sealed=True, aware=[])

`raftoral.runtime.cluster.growth` proposes these commands.
"""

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
    """Whether the last growth has finished, so that the added groups get the new ids of their slots."""
    aware: Sequence[NodeId] = ()
    """During a growth, the nodes that have stored the new number of groups on their disks."""


def read(reader: Reader) -> Record:
    """Return the record. It has no counts if the cluster has never grown."""
    data = reader.get(_KEY)
    return Record() if data is None else Record(*unpack_record(data))


def first_members(reader: Reader, group: GroupId) -> list[NodeId]:
    """Return the nodes that bootstrap an added group; none for a group that the cluster was created with."""
    data = reader.get(_FIRST_MEMBERS + group.to_bytes(4, "big"))
    return [] if data is None else [NodeId(each) for each in unpack_record(data)]


def add(txn: Transaction, voters: Mapping[GroupId, Sequence[NodeId]]) -> None:
    """Start a growth by these groups, each with its first voters.

    If an earlier growth is unfinished, this one takes its place, and finishes both.
    """
    for group, members in voters.items():
        txn.put(_FIRST_MEMBERS + group.to_bytes(4, "big"), pack_record(sorted(members)))
    # Groups are numbered from 1, so the highest number is the new count.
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
