"""Track the active encryption keys in group 0, the cluster's management group. Only key ids are stored.

An operator adds key B to the key file of node 1, while nodes 2 and 3 still have only key A. If node 1 encrypted with B
at once, the others could not read those runs. So it keeps using A until all three have reported B.
`raftoral.runtime.cluster.keys` sends the reports, and chooses the key.

Each node reports the ids in its key file, oldest first. A key becomes *active* when it is the newest one that all nodes
with a key file have; a node that has not reported is assumed to lack it. Every key that was ever active stays recorded,
even after a restore, since stored values may need it.

A cluster may have encrypted before its nodes began to report. So at first there is a period of *seeding*, in which all
keys in a node's first report become active. It ends once every node has reported and some key is active.

Storage keys: ``k/<node>`` reports, ``U`` the active ids, ``I`` present once the seeding is over.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import UsageError
from raftoral.ids import NodeId

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftoral.kv import Reader, Transaction
    from raftoral.machines.commands import ReportKeys

FILE, CUSTOM, NONE = "file", "custom", "none"
"""What a node encrypts with: the cluster's key file, a codec of the application, or nothing."""

_REPORTS: Final = b"k/"
_ACTIVE: Final = b"U"
_SEEDED: Final = b"I"
KEPT_ON_RESTORE: Final = (_ACTIVE, _SEEDED)
"""The storage keys that survive a restore."""


class Report(NamedTuple):
    """A node's most recent report: its ``source`` (`FILE`, `CUSTOM` or `NONE`) and the key ids in its key file."""

    source: str
    ids: list[bytes]


def reports(reader: Reader, nodes: Collection[NodeId]) -> dict[NodeId, Report]:
    """Return the reports of ``nodes``, omitting nodes that have not reported."""
    stored = {node: reader.get(_report_key(node)) for node in nodes}
    return {node: Report(*unpack_record(data)) for node, data in stored.items() if data}


def active_ids(reader: Reader) -> list[bytes]:
    """Return the ids of all keys that were ever active."""
    data = reader.get(_ACTIVE)
    return [] if data is None else unpack_record(data)


def common_ids(reported: Collection[Report]) -> set[bytes]:
    """Return the ids that are in all reported key files."""
    files = [set(each.ids) for each in reported if each.source == FILE]
    return set.intersection(*files) if files else set()


def ids_to_activate(reader: Reader, nodes: Collection[NodeId]) -> list[bytes]:
    """Return the keys to activate now. There can be several if key files were merged in different orders."""
    reported = reports(reader, nodes).values()
    # A node that has not reported may lack any key.
    if len(reported) < len(nodes):
        return []
    common, used = common_ids(reported), active_ids(reader)
    # From each file, take the last key that all files have. The files [A, B, C] and [A, B] both give B.
    newest = (key for each in reported for key in [k for k in each.ids if k in common][-1:])
    return [key for key in dict.fromkeys(newest) if key not in used]


def report(txn: Transaction, command: ReportKeys, nodes: Collection[NodeId]) -> None:
    """Store the report of one of the cluster's ``nodes``, and activate any keys that are now due."""
    if command.node not in nodes:
        raise UsageError(f"no node {command.node} is in the cluster")
    if command.source not in (FILE, CUSTOM, NONE) or (command.ids and command.source != FILE):
        raise UsageError("only a node with a key file reports keys")
    # Drop the reports of nodes that have left.
    for key in [key for key, _ in txn.scan(_REPORTS)]:
        if NodeId(int.from_bytes(key.removeprefix(_REPORTS), "big")) not in nodes:
            txn.delete(key)
    # A node's first report during the seeding: it may have encrypted with any of these keys already.
    if txn.get(_SEEDED) is None and txn.get(_report_key(command.node)) is None:
        _activate(txn, command.ids)
    txn.put(_report_key(command.node), pack_record([command.source, command.ids]))
    # End the seeding. The keys of a node that joins later must be shared before they become active.
    if active_ids(txn) and len(reports(txn, nodes)) == len(nodes):
        txn.put(_SEEDED, b"1")
    _activate(txn, ids_to_activate(txn, nodes))


def _activate(txn: Transaction, ids: list[bytes]) -> None:
    if ids:
        txn.put(_ACTIVE, pack_record([*dict.fromkeys([*active_ids(txn), *ids])]))


def _report_key(node: NodeId) -> bytes:
    return _REPORTS + node.to_bytes(4, "big")
