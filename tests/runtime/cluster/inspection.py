"""Reading the runs, owners and topology of a simulated cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.ids import MANAGEMENT, NodeId
from raftoral.machines.records import runs

if TYPE_CHECKING:
    from raftoral.kv import Reader
    from tests.runtime.topology import Topology


def zero(cluster: Topology) -> Reader:
    """Return group 0 as its leader has applied it."""
    leader = cluster.leader(MANAGEMENT)
    assert leader is not None
    return leader.topology


def owners(cluster: Topology) -> set[NodeId]:
    """Return who owns a run, in any group."""
    found = set()
    for group in cluster.all_groups()[1:]:
        leader = cluster.leader(group)
        assert leader is not None
        state = leader.host.groups[group].state
        for run_id in runs.live_ids(state):
            run = runs.find(state, run_id)
            assert run is not None
            found.add(run.owner)
    return found


def count_runs(cluster: Topology) -> int:
    """Return how many runs the groups hold."""
    total = 0
    for group in cluster.all_groups()[1:]:
        leader = cluster.leader(group)
        assert leader is not None
        total += sum(1 for _ in runs.live_ids(leader.host.groups[group].state))
    return total
