"""What doctor concludes from the symptoms that nodes report."""

import asyncio
from unittest.mock import patch

import pytest

from raftoral import Registry
from raftoral.interface.views import GroupView, NodeView
from raftoral.runtime.base.failing_requests import GAP_S, FailingRequests
from raftoral.runtime.monitoring.cluster_snapshot import ClusterSnapshot
from raftoral.runtime.monitoring.health import warnings_of
from raftoral.runtime.monitoring.symptoms import RECENT_S, Symptoms
from tests.runtime.virtual_node import virtual_node
from tests.virtual import run


def codes_at(node, symptoms, connected=(1, 2, 3)):
    """Return the codes of the warnings at one of three nodes, which has the symptoms of its ``connected`` peers."""
    nodes = [
        NodeView(
            id=n,
            name=f"n{n}",
            address=f"host{n}:7400",
            http="",
            alive=n in connected,
            this=n == node,
            role="voter",
            groups=[1],
        )
        for n in (1, 2, 3)
    ]
    groups = [
        GroupView(n, [1, 2, 3], [], 3, 1, 1, 1, member=n == 0, meant=[1, 2, 3]) for n in (0, 1)
    ]
    known = {n: symptoms.get(n, Symptoms()) for n in connected}
    return [each.code for each in warnings_of(ClusterSnapshot(nodes, groups, 0, symptoms=known))]


def test_a_cut_link_is_named_at_both_ends_and_at_the_third_node():
    """No advice says to restart a node that is running."""
    cut = {
        1: Symptoms(unreachable=[2], steady=[3]),
        2: Symptoms(unreachable=[1], steady=[3]),
        3: Symptoms(steady=[1, 2]),
    }
    assert codes_at(1, cut, (1, 3)) == codes_at(2, cut, (2, 3)) == ["link_cut", "no_spare"]
    assert codes_at(3, cut) == ["link_cut"]


def test_a_node_that_is_down_or_has_just_returned_is_no_cut_link():
    """Its peers notice both at slightly different times."""
    down = {1: Symptoms(unreachable=[2], steady=[3]), 3: Symptoms(steady=[1])}
    assert codes_at(3, down, (1, 3)) == ["node_silent", "no_spare"]
    assert codes_at(3, down) == []


@pytest.mark.parametrize(
    ("symptoms", "code"),
    [
        (Symptoms(waiting="no leader is known for group 1"), "node_waiting"),
        (Symptoms(failing="reads of group 1 keep failing"), "requests_failing"),
        (Symptoms(slow_sync_s=9), "disk_slow"),
        (Symptoms(unstable=[3]), "link_unstable"),
        (Symptoms(refusals=3), "connections_refused"),
        (Symptoms(ahead=[[1, 90]]), "time_ahead"),
        (Symptoms(own=["run_stuck"]), "node_warns"),
    ],
)
def test_a_symptom_of_one_node_is_reported_at_the_others(symptoms, code):
    """So the node behind a load balancer does not say that all is well."""
    assert codes_at(1, {2: symptoms}) == [code]


def test_only_requests_that_keep_failing_are_reported():
    """Failures far apart are no streak, and a streak is forgotten once nothing fails any more."""
    failing = FailingRequests()
    for now in (0, 2 * GAP_S):
        failing.add(1, "reads", "no quorum", now)
        assert failing.describe(now) == ""
    failing.add(1, "reads", "no quorum", 2 * GAP_S + 10)
    assert failing.describe(2 * GAP_S + 10) == "reads of group 1 keep failing: no quorum"
    assert failing.describe(4 * GAP_S) == ""


@pytest.mark.long
def test_refusals_are_reported_for_a_minute():
    """The node's HTTP servers count them."""

    async def main():
        async with virtual_node(Registry()) as node:
            node.engine.counters.refusals += 7
            await asyncio.sleep(3)
            assert "has refused 7 HTTP connections" in (await node.status()).warnings[0].text
            await asyncio.sleep(RECENT_S + 3)
            assert [each.code for each in (await node.status()).warnings] == ["few_nodes"]

    run(main())


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("seconds", "is_slow"),
    [([30], False), ([9, 0, 0.3, 0, 9], False), ([4, 4], True), ([2, 0, 2, 0, 2], True)],
)
def test_a_pause_during_a_sync_is_no_slow_disk(seconds, is_slow):
    """A pause prolongs one sync. A slow disk prolongs the next too, or does so again and again."""

    async def main():
        async with virtual_node(Registry()) as node:
            host = node.engine.host
            with patch.object(type(host._store), "sync_logs"):
                for each in seconds:
                    host._store.sync_seconds = each
                    host._sync()
            await asyncio.sleep(3)
            codes = [each.code for each in (await node.status()).warnings]
            assert ("disk_slow" in codes) == is_slow

    run(main())
