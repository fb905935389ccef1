"""Stores in group 0 which activities each node has, and which the workers have.

Node 1 owns a run whose next step calls `render`, and lacks that activity. To find a process that has it, node 1 reads
its copy of group 0, the Raft group with the cluster's metadata. An *offer* is the record that a process has an activity
(`raftoral.registry.offers`). The functions that write here treat it as opaque bytes.

    offers/node/<id>            [the node's offers, the names of its Python workflows]
    offers/worker/<activity>    [[signature, offer], ...], newest first

Workers are not recorded one by one. An activity has one offer for each signature that workers have had for it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import UsageError
from raftoral.ids import NodeId
from raftoral.registry.offers import NodeOffers, Offer, read_offer

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.commands import AddOffers, SetOffers

_NODES: Final = b"offers/node/"
WORKERS: Final = b"offers/worker/"

SIGNATURES_MAX: Final = 16
"""How many signatures of one activity are kept for workers."""


def of_nodes(reader: Reader) -> dict[NodeId, NodeOffers]:
    """Return what each node has recorded."""
    found = {}
    for key, data in reader.scan(_NODES):
        offers, workflows = unpack_record(data)
        found[NodeId(int.from_bytes(key[len(_NODES) :], "big"))] = NodeOffers(
            {each.name: each for each in map(read_offer, offers)}, frozenset(workflows)
        )
    return found


def workflows_of_nodes(reader: Reader) -> dict[NodeId, list[str] | None]:
    """Return the Python workflows of each node that has recorded its offers; None if it has no application."""
    found: dict[NodeId, list[str] | None] = {}
    for key, data in reader.scan(_NODES):
        offers, workflows = unpack_record(data)
        node = NodeId(int.from_bytes(key[len(_NODES) :], "big"))
        found[node] = workflows if offers or workflows else None
    return found


def of_workers(reader: Reader) -> list[Offer]:
    """Return the workers' offers, by activity and then newest first."""
    return [
        read_offer(offer) for _, data in reader.scan(WORKERS) for _, offer in unpack_record(data)
    ]


def set_for_node(txn: Transaction, command: SetOffers) -> None:
    """Replace a node's offers."""
    txn.put(
        _NODES + command.node.to_bytes(4, "big"), pack_record([command.offers, command.workflows])
    )


def forget_node(txn: Transaction, node: NodeId) -> None:
    """Delete the offers of a node that has left."""
    if txn.get(key := _NODES + node.to_bytes(4, "big")) is not None:
        txn.delete(key)


def add_for_workers(txn: Transaction, command: AddOffers) -> None:
    """Make each offer the newest of its activity."""
    if not len(command.names) == len(command.signatures) == len(command.offers):
        raise UsageError("each offer has one name and one signature")
    for name, signature, offer in zip(
        command.names, command.signatures, command.offers, strict=True
    ):
        stored = txn.get(key := WORKERS + name.encode())
        # Each stored item is [signature, offer].
        others = [
            each for each in (unpack_record(stored) if stored else ()) if each[0] != signature
        ]
        txn.put(key, pack_record([[signature, offer], *others][:SIGNATURES_MAX]))


def forget_for_workers(txn: Transaction, name: str) -> None:
    """Delete the workers' offers of an activity."""
    txn.delete(WORKERS + name.encode())
