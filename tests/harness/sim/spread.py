"""Many simulated nodes: how the groups are spread over them, and what a checkpoint sends.

The same nodes are simulated twice: with many groups of three, and with one group of them all.
"""

from __future__ import annotations

from collections import Counter
from math import ceil
from typing import TYPE_CHECKING, Final
from unittest.mock import patch

from raftoral.ids import GroupId, RunId
from raftoral.machines.cluster import management
from raftoral.machines.commands import REPLICAS, Settle
from raftoral.machines.placement import slot_of
from raftoral.machines.records import runs
from raftoral.replay.history import CellSet
from raftoral.replay.history import encode as event_of
from raftoral.runtime.config import GROUPS
from raftoral.transport.frame import encode
from tests.runtime.topology import Topology

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.ids import NodeId
    from raftoral.transport.frame import Frame

SPREADS_S: Final = 300.0
RUNS: Final = 50
CHECKPOINTS: Final = 200
"""They take ten seconds. In that time each group also looks once for old runs to remove."""
RESTS_S: Final = 10.0
"""Within this time nodes tell group 0 that they have left a group, which must not count."""


def show(nodes: int, groups: int | None, seed: int, say: Callable[[str], None]) -> bool:
    """Say how groups are spread over nodes and what a checkpoint sends; return whether both are right.

    Each node must be in two or three execution groups. In one group of ``nodes`` a checkpoint must send
    at least ``nodes / 5`` times as many bytes: 10 times with 50 nodes. Without ``groups`` there are just
    enough for two places a node.
    """
    groups = groups or ceil(2 * nodes / REPLICAS)
    cluster = Topology(seed, groups=groups)
    cluster.grow(nodes)
    while not _is_even(cluster) and cluster.events.now < SPREADS_S:
        cluster.run(1)
    places = _places(cluster)
    spread = ", ".join(f"nodes in {each} groups: {count}" for each, count in sorted(places.items()))
    say(f"{groups} groups on {nodes} nodes after {cluster.events.now:.0f} s; {spread}")
    if groups > GROUPS:
        say(f"(a new cluster has {GROUPS} groups, unless its first node gets `--groups {groups}`)")
    if not places.keys() <= {2, 3}:
        return False
    few = _bytes_a_checkpoint(cluster)
    with patch.object(management, "replicas", return_value=nodes):
        whole = Topology(seed, groups=1)
        whole.grow(nodes)
        many = _bytes_a_checkpoint(whole)
    say(
        f"a checkpoint sends {few:,.0f} bytes; in one group of {nodes} nodes {many:,.0f}, "
        f"{many / few:.1f} times as many"
    )
    return many >= nodes / 5 * few


def _places(cluster: Topology) -> Counter[int]:
    """Return how many nodes have so many execution groups."""
    return Counter(len(node.host.groups) - 1 for node in cluster.living())


def _is_even(cluster: Topology) -> bool:
    places = _places(cluster)
    return max(places) - min(places) < 2 and cluster.is_settled()


def _bytes_a_checkpoint(cluster: Topology) -> float:
    """Return what one checkpoint adds to what the same nodes send in the same time without any."""
    cluster.start_runs(RUNS)
    cluster.run(RESTS_S)
    sent = 0

    def count(_sender: NodeId, _to: NodeId, frame: Frame) -> None:
        nonlocal sent
        sent += len(encode(frame))

    cluster.network.on_arrival = count
    began = cluster.events.now
    for number in range(CHECKPOINTS):
        _settle(cluster, RunId(f"r{number % RUNS}"))
    took, busy = cluster.events.now - began, sent
    cluster.run(took)
    return (2 * busy - sent) / CHECKPOINTS


def _settle(cluster: Topology, run_id: RunId) -> None:
    """Let the leader of a run's group write a checkpoint."""
    group = GroupId(1 + slot_of(run_id) % cluster.groups)
    leader = cluster.leader(group)
    assert leader is not None
    run = runs.find(leader.host.groups[group].state, run_id)
    assert run is not None
    event = event_of(CellSet("progress", 1))
    command = Settle(run_id, run.epoch, run.length, run.chain, [event]).encode()
    result = cluster.ask(leader, lambda: leader.host.propose(group, command, 5))
    assert isinstance(result, list), result
    assert result[0] == "ok", result
