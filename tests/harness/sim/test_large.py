"""Fifty whole nodes in the simulator."""

from contextlib import closing

import pytest

from raftoral.machines.cluster import planner
from raftoral.runtime.config import GROUPS
from tests.harness.sim.soak import quiet
from tests.harness.sim.stack.large import LargeCluster


@pytest.mark.release
def test_each_of_fifty_nodes_owns_and_completes_runs():
    """All are up in a group within a minute, and a checkpoint still reaches only a few of them."""
    check_spread(50, GROUPS, rounds=8)


@pytest.mark.release
def test_each_of_nine_nodes_owns_and_completes_runs_of_two_groups():
    """As with fifty nodes, the groups have fewer voters than there are nodes."""
    check_spread(9, 2, rounds=2)


def check_spread(nodes, groups, rounds):
    """Check the share of each node, and the bytes of a checkpoint."""
    with quiet(), closing(LargeCluster(nodes, groups)) as cluster:
        cluster.until(cluster.is_spread, 60)
        spread_s = cluster.events.now
        cluster.complete([f"run-{number}" for number in range(12 * nodes)], "plain", 1)
        completed = cluster.completed()
        step, with_checkpoint = cluster.bytes_per_step("plain", "progress", rounds=rounds)
    sent = with_checkpoint - step
    shares = planner.expected_shares(cluster.topology, cluster.nodes)
    least, most = (nodes * pick(shares.values()) for pick in (min, max))
    print(
        f"up after {spread_s:.0f} s; shares {least:.2f} to {most:.2f}; {min(completed.values())} to "
        f"{max(completed.values())} runs a node; {step:.0f} bytes a step, {sent:.0f} a checkpoint"
    )
    assert completed.keys() == shares.keys() == cluster.nodes.keys()
    assert 0.65 <= least <= most <= 1.35
    assert 100 < sent < 800
