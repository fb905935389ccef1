"""Places that are spread over nodes, in simulated clusters: real managers, virtual time."""

from __future__ import annotations

from collections import Counter

import pytest

from raftoral.ids import MANAGEMENT, GroupId, NodeId
from raftoral.machines.cluster import management
from raftoral.machines.commands import MoveMember
from raftoral.runtime.cluster import members
from tests.runtime.cluster.inspection import count_runs, owners, zero
from tests.runtime.topology import Topology

SPREADS_S = 120.0


def places(cluster: Topology) -> Counter[NodeId]:
    """Return how many places each node has."""
    return Counter(
        node for members in management.groups(zero(cluster)).values() for node in members
    )


def is_even(cluster: Topology) -> bool:
    """Tell whether the groups are as they are meant to be, and the places are equal."""
    if not cluster.is_settled():
        return False
    found = places(cluster)
    return len(found) == len(cluster.nodes) and max(found.values()) - min(found.values()) < 2


@pytest.mark.long
def test_nodes_that_join_get_their_share_and_groups_keep_three_voters() -> None:
    """From three nodes to six: all have as many places, nothing is lost, no voter is missing."""
    cluster = Topology(21, groups=4)
    cluster.grow(3)
    cluster.start_runs(12)
    fewest = 3

    def watch() -> None:
        nonlocal fewest
        fewest = min(fewest, *(len(cluster.newest_conf(g).voters) for g in cluster.all_groups()))

    cluster.watch = watch
    for number in (4, 5, 6):
        cluster.join(f"joiner-{number}")
    cluster.until(lambda: is_even(cluster), SPREADS_S)
    assert fewest == 3
    assert count_runs(cluster) == 12
    assert len(owners(cluster)) > 3
    cluster.check_equal()


@pytest.mark.long
def test_three_nodes_that_start_together_soon_have_all_groups() -> None:
    """With as many groups as a new cluster has: within a second each has its three voters."""
    cluster = Topology(23, groups=32)
    cluster.join("second")
    cluster.join("third")
    cluster.until(cluster.is_settled, 1)


@pytest.mark.long
def test_a_spare_node_takes_the_places_of_one_that_stays_silent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Nobody has to remove the lost one: each group has three voters that answer again."""
    monkeypatch.setattr(members, "HEARD_WITHIN_S", 5.0)
    cluster = Topology(24, groups=2)
    cluster.grow(3)
    cluster.start_runs(6)
    cluster.nodes[NodeId(3)].kill()
    cluster.join("spare")

    def is_whole() -> bool:
        return all(
            sorted(cluster.newest_conf(group).voters) == [1, 2, 4]
            for group in cluster.all_groups()[1:]
        )

    cluster.until(is_whole, 60)
    assert count_runs(cluster) == 6


@pytest.mark.long
def test_a_node_comes_back_to_a_group_that_it_left() -> None:
    """It first removes what it had and says so; before that it gets no place there again."""
    cluster = Topology(22, groups=1)
    cluster.grow(4)
    cluster.start_runs(6)
    closed: list[GroupId] = []
    cluster.on_close = closed.append

    def move(out: int, into: int) -> str:
        command = MoveMember(GroupId(1), NodeId(out), NodeId(into))
        return str(cluster.propose(MANAGEMENT, command.encode())[0])

    assert move(3, 4) == "ok"
    cluster.until(lambda: bool(closed), 20)
    assert move(4, 3) == "refused", "it has not said yet that its data is gone"
    cluster.until(lambda: not management.moved_out_nodes(zero(cluster), GroupId(1)), 20)
    assert move(4, 3) == "ok"
    cluster.until(cluster.is_settled, 20)
    assert management.groups(zero(cluster)) == {1: [1, 2, 3]}
    cluster.check_equal()
    assert count_runs(cluster) == 6


@pytest.mark.long
@pytest.mark.parametrize("seed", [201, 203])
def test_moves_go_on_whoever_dies_in_the_middle(seed: int) -> None:
    """Nodes die and come back, groups go to and fro: in the end all is even and nothing is lost."""
    cluster = Topology(seed, groups=3)
    cluster.grow(5)
    cluster.start_runs(12)
    random = cluster.random
    for _ in range(8):
        group = GroupId(random.randrange(1, 4))
        out, into = random.sample(sorted(cluster.nodes), 2)
        cluster.propose(MANAGEMENT, MoveMember(group, out, into).encode())
        cluster.run(random.uniform(0.2, 3))
        victim = cluster.leader(group) if random.random() < 0.5 else cluster.nodes[into]
        if victim is not None and random.random() < 0.6:
            victim.kill()
            cluster.events.after(random.uniform(0.2, 4), victim.start)
    cluster.run(5)
    cluster.until(lambda: is_even(cluster), SPREADS_S)
    cluster.check_equal()
    assert count_runs(cluster) == 12
