"""A voter that responds but does not catch up is no spare."""

import asyncio
from types import SimpleNamespace

import pytest

from raftoral.runtime.monitoring.cluster_snapshot import ClusterSnapshot
from raftoral.runtime.monitoring.fault_tolerance import survives
from raftoral.runtime.monitoring.health import warnings_of
from raftoral.runtime.monitoring.lag import LAG_S, LagWatch
from raftoral.runtime.monitoring.symptoms import Symptoms
from raftoral.transport.frame import Kind
from tests.runtime.monitoring.health import GROUPS, NOW, THREE, group, node
from tests.runtime.remote.rig import cluster, in_virtual_time


def first_report(match, term=lambda _second: 1, responds=lambda _second: True):
    """Return the first second at which node 2 lags in a group that commits one entry each second, if any."""
    watch = LagWatch(2)
    for second in range(0, 100, 2):
        matches = {1: second, 2: match(second)}
        view = SimpleNamespace(group=1, term=term(second), commit=second, match=matches)
        if lagging := watch.check([view], lambda _node, second=second: responds(second)):
            assert lagging == [[1, 2]]
            return second
    return None


def test_only_an_entry_that_was_committed_long_ago_counts():
    """A follower that is always a little behind never lags. A silence and a new term start the period again."""
    assert first_report(lambda second: second - LAG_S) is None
    assert first_report(lambda second: min(second, 9)) == 10 + LAG_S + 2
    assert first_report(lambda _second: 0, responds=lambda second: second >= 50) == 50 + LAG_S + 2
    assert first_report(lambda _second: 0, term=lambda second: second // LAG_S) is None


FIVE = [*map(node, range(1, 6))], [group(number, 1, 2, 3, 4, 5) for number in (0, 1)]


@pytest.mark.parametrize(
    ("nodes", "groups", "lagging", "spares", "text"),
    [
        (THREE, GROUPS, [3], 0, "if one more node fails, group 1 will have to wait"),
        (THREE, GROUPS, [2, 3], 0, "group 1 cannot commit until"),
        ([node(1), node(2, alive=False), node(3)], GROUPS, [3], 0, "group 1 cannot commit until"),
        ([*THREE, node(4)], GROUPS, [4], 1, ""),
        (*FIVE, [3], 1, ""),
        (*FIVE, [3, 4], 0, "behind: node 3 (c), node 4 (d)"),
    ],
)
def test_lag_takes_spares_but_never_the_majority(nodes, groups, lagging, spares, text):
    """So nobody is told to recover. A member that does not vote is no spare anyway."""
    symptoms = {1: Symptoms(lagging=[[1, each] for each in lagging])}
    snapshot = ClusterSnapshot(nodes, groups, NOW, symptoms=symptoms)
    warnings = warnings_of(snapshot)
    assert survives(snapshot, {}) == spares
    assert not any(each.severity == "error" or "recover" in each.hint for each in warnings)
    texts = " ".join(each.text for each in warnings if each.code == "no_spare")
    assert text in texts
    assert bool(texts) == bool(text)


def test_a_deliberate_stop_does_not_hide_lag():
    """Without lag, the restart of one node draws only notes."""
    nodes = [node(1), node(2, alive=False, stopped=True), node(3)]
    quiet = ClusterSnapshot(nodes, GROUPS, NOW)
    stopped, spare = warnings_of(quiet)
    assert (stopped.severity, stopped.text) == ("note", "node 2 (b) has just stopped")
    assert (spare.severity, spare.text[:35]) == ("note", "no spare is left without node 2 (b)")
    warning, *_ = warnings_of(quiet._replace(symptoms={1: Symptoms(lagging=[[1, 3]])}))
    assert (warning.severity, warning.code) == ("warning", "no_spare")


@pytest.mark.long
@in_virtual_time
async def test_every_node_reports_a_voter_that_gets_no_entries(tmp_path):
    """It still gets the heartbeats. A failed snapshot connection is named, and all of it ends with the lag."""
    async with cluster(tmp_path, 3) as site:
        *leading, victim = engines = [*site.engines.values()]
        for each in victim.host.groups.values():
            victim.host.step_aside(each.gid)
        await asyncio.sleep(3)
        deliver = victim.transport.on_frame

        def without_entries(sender, frame):
            if frame.kind is Kind.RAFT:
                frame = frame._replace(body=[pair for pair in frame.body if not pair[1].entries])
            deliver(sender, frame)

        async def reports():
            views = [await each.view() for each in engines]
            return {(each.survives, *sorted(w.code for w in each.warnings)) for each in views}

        victim.transport.on_frame = without_entries
        for each in leading:
            each.transport.bulk_failures[victim.node] = "it does not respond"
        await site.client.start("series", [], id="r")
        await asyncio.sleep(LAG_S - 5)
        assert await reports() == {(1,)}
        await asyncio.sleep(12)
        assert await reports() == {(0, "no_spare", "snapshot_blocked")}
        hints = [each.hint for each in (await victim.view()).warnings]
        assert any(victim.transport.address in each for each in hints)
        victim.transport.on_frame = deliver
        await site.client.start("series", [], id="s")
        await asyncio.sleep(6)
        assert await reports() == {(1,)}
