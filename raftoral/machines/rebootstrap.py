"""A new cluster from the states of another one: what they keep, and what begins anew.

Owns changes of states that are made outside any log, before the new cluster runs. The rules it keeps:
definitions stay; no id of a node is given twice; everything else of the topology is made by the
same commands as in any new cluster, so there is no second way to form one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.errors import CorruptionError
from raftoral.formats import NEWEST
from raftoral.ids import NodeId
from raftoral.machines import (
    children,
    encryption_keys,
    keyspace,
    management,
    outbox,
    queued_runs,
    queues,
    runs,
    schedules,
    tokens,
)
from raftoral.machines.commands import AddNode, FormCluster
from raftoral.registry import catalog

if TYPE_CHECKING:
    from raftoral.ids import Index
    from raftoral.kv import Transaction
    from raftoral.machines.context import CommandContext

GAP: Final = 2**20
"""By how much numbers go on behind those that may have been given and are not known here."""

_NODES: Final = b"n/"
_GONE: Final = b"x/"
_KEPT: Final = (*catalog.PREFIXES, tokens.REVOKED, management.CODEC, *encryption_keys.KEPT, _GONE)
"""No tokens: some may have been revoked since the state was taken."""


def refound(txn: Transaction, index: Index, cluster: str, name: str) -> NodeId:
    """Make group 0's state that of the new ``cluster`` with one node; return the node's id.

    ``index`` is where the state stands. All nodes of before count as gone.
    """
    formed = management.cluster(txn)
    if formed is None:
        raise CorruptionError("this state of group 0 belongs to no cluster")
    machine = management.Management()
    now = machine.clock(txn)
    form = FormCluster(cluster, formed[1], NEWEST, management.replicas(txn))
    for key, value in [pair for pair in txn.scan(b"") if not pair[0].startswith(_KEPT)]:
        if key.startswith(_NODES):
            txn.put(_GONE + key[len(_NODES) :], value)
        txn.delete(key)
    machine.apply(index, now, form.encode(), txn)
    (kind, node), _ = machine.apply(index, now, AddNode(cluster, name, "", "").encode(), txn)
    assert kind == "ok", node
    return NodeId(node)


def ask_again(step: CommandContext) -> None:
    """Let an execution group go on beside groups whose states are from other moments.

    Another group may have forgotten what this one has settled with it, or know more than this one. So
    every run and schedule asks once more for the child that it waits for, which begins it, or joins it and
    is told its end, and for its place in a queue; and messages get numbers that no group has seen.
    """
    txn = step.txn
    txn.put(keyspace.LAST_MESSAGE, keyspace.u64(outbox.last(txn) + GAP))
    queues.end_runs(step)
    for run_id in list(runs.live_ids(txn)):
        children.ask_again(step, run_id)
        queued_runs.ask_again(step, run_id)
    for schedule in list(schedules.by_id(txn)):
        schedules.ask_again(step, schedule)
