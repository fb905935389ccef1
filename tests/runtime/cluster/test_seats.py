"""Seats in simulated clusters: real managers, virtual time."""

import pytest

from raftoral.ids import MANAGEMENT, GroupId
from raftoral.machines.cluster import management
from raftoral.machines.commands import MoveMember, TakeOver
from raftoral.machines.records import runs
from raftoral.raft.messages import ConfChange, ConfOp
from raftoral.runtime.cluster import members
from tests.runtime.cluster.inspection import count_runs, owners, zero
from tests.runtime.topology import Topology

GROUP, SEAT = GroupId(1), 4


@pytest.fixture
def cluster():
    """Return three voters and a seat that owns runs."""
    cluster = Topology(1, groups=1)
    cluster.grow(4)
    cluster.until(
        lambda: SEAT in runs.members_up(cluster.leader(GROUP).host.groups[GROUP].state), 9
    )
    cluster.start_runs(20)
    cluster.propose(GROUP, TakeOver(2, [SEAT], 100).encode())
    cluster.until(cluster.is_settled, 9)
    assert SEAT in owners(cluster)
    return cluster


@pytest.mark.long
def test_a_seat_does_not_make_a_quorum(cluster):
    """A voter and the seat commit nothing; two voters do."""
    for node in (2, 3):
        cluster.nodes[node].kill()
    cluster.run(5)
    assert cluster.leader(GROUP) is None
    host = cluster.nodes[SEAT].host
    assert (host.groups[GROUP].leader, host.missing(GROUP)) == (0, [2, 3])
    cluster.nodes[SEAT].kill()
    cluster.nodes[2].start()
    cluster.run(5)
    assert cluster.propose(GROUP, TakeOver(3, [1], 100).encode())[0] == "ok"


@pytest.mark.long
def test_a_seat_replaces_a_removed_voter_without_a_snapshot(cluster):
    """The other seat stays one."""
    cluster.grow(5)
    cluster.until(lambda: len(management.seats(zero(cluster))) == 2 and cluster.is_settled(), 9)
    snapshots = []
    cluster.nodes[SEAT].host.on_snapshot = lambda group, _index: snapshots.append(group)
    cluster.remove(3)
    cluster.until(lambda: cluster.nodes[3].has_left and cluster.is_settled(), 30)
    assert (sorted(cluster.newest_conf(GROUP).voters), snapshots) == ([1, 2, SEAT], [])
    assert management.seats(zero(cluster)) == [(GROUP, 5)]
    assert count_runs(cluster) == 20


@pytest.mark.long
def test_a_lost_seat_loses_its_runs_and_then_its_seat_and_gets_one_when_it_returns(
    cluster, monkeypatch
):
    """No command is needed."""
    monkeypatch.setattr(members, "HEARD_WITHIN_S", 5.0)
    cluster.nodes[SEAT].kill()
    cluster.run(3)
    assert owners(cluster) <= {1, 2, 3}
    cluster.until(lambda: not cluster.newest_conf(GROUP).learners, 10)
    closed = []
    cluster.on_close = closed.append
    cluster.nodes[SEAT].start()
    cluster.until(lambda: management.seats(zero(cluster)) and cluster.is_settled(), 20)
    assert (closed, count_runs(cluster)) == ([GROUP], 20)
    cluster.check_equal()


@pytest.mark.long
def test_a_seat_that_a_stale_leader_promotes_stops_voting(cluster):
    """It leaves the group and takes a new seat."""
    leader = cluster.leader(GROUP)
    promote = ConfChange(((ConfOp.ADD_VOTER, SEAT),))
    cluster.ask(leader, lambda: leader.host.propose_conf_change(GROUP, promote, timeout=5))
    cluster.until(lambda: not management.seats(zero(cluster)), 5)
    cluster.until(lambda: management.seats(zero(cluster)) and cluster.is_settled(), 30)
    assert (sorted(cluster.newest_conf(GROUP).voters), count_runs(cluster)) == ([1, 2, 3], 20)


@pytest.mark.long
@pytest.mark.parametrize(("removes", "voters"), [(False, [1, 2, 3]), (True, [1, 2, 5])])
def test_a_live_node_replaces_one_that_is_lost_before_its_promotion(cluster, removes, voters):
    """The move is reverted. If its source has been removed meanwhile, the other seat gets the replica."""
    cluster.grow(5)
    cluster.until(lambda: len(management.seats(zero(cluster))) == 2 and cluster.is_settled(), 9)
    cluster.nodes[SEAT].kill()
    cluster.run(1.5)  # A seat has caught up, so it is promoted while it counts as responding.
    assert cluster.propose(MANAGEMENT, MoveMember(GROUP, 3, SEAT).encode()) == ["ok"]
    if removes:
        cluster.remove(3)
    cluster.until(lambda: cluster.newest_conf(GROUP).members() <= {*voters, 5}, 30)
    assert (sorted(cluster.newest_conf(GROUP).voters), count_runs(cluster)) == (voters, 20)
