"""Fifty whole nodes in the simulator."""

from contextlib import closing

import pytest

from raftoral.machines.cluster import planner
from tests.harness.sim.soak import quiet
from tests.harness.sim.stack.large import LargeCluster

NODES = 50


@pytest.mark.release
def test_each_of_fifty_nodes_owns_and_completes_runs():
    """All are up in a group within a minute, and a checkpoint still reaches only a few of them."""
    with quiet(), closing(LargeCluster(NODES)) as cluster:
        cluster.until(cluster.is_spread, 60)
        spread_s = cluster.events.now
        cluster.complete([f"run-{number}" for number in range(12 * NODES)], "plain", 1)
        completed = cluster.completed()
        step, with_checkpoint = cluster.bytes_per_step("plain", "progress")
    sent = with_checkpoint - step
    shares = planner.expected_shares(cluster.topology, cluster.nodes)
    least, most = (NODES * pick(shares.values()) for pick in (min, max))
    print(
        f"up after {spread_s:.0f} s; shares {least:.2f} to {most:.2f}; {min(completed.values())} to "
        f"{max(completed.values())} runs a node; {step:.0f} bytes a step, {sent:.0f} a checkpoint"
    )
    assert completed.keys() == shares.keys() == cluster.nodes.keys()
    assert 0.65 <= least <= most <= 1.35
    assert 100 < sent < 800
