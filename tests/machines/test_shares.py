"""How new runs are divided among the nodes."""

from collections import Counter
from random import Random

import pytest

from raftoral.machines.cluster import management, planner, shares
from raftoral.machines.placement import slot_of
from tests.machines.planned import Planned


def check_even(zero):
    """Check that each node's share is within 35 % of an even one, once nothing is left to move."""
    zero.settle()
    nodes = zero.ids()
    found = planner.expected_shares(zero.state, nodes)
    assert sum(found.values()) == pytest.approx(1)
    assert all(0.65 <= found[node] * len(nodes) <= 1.35 for node in nodes), found


@pytest.mark.long
def test_shares_are_even_while_twelve_groups_grow_to_a_hundred_nodes():
    """Nodes join one by one."""
    zero = Planned(groups=12)
    zero.nodes(12)
    for _ in range(13, 101):
        zero.nodes(1)
        check_even(zero)


@pytest.mark.sampled
@pytest.mark.parametrize("count", [13, 17, 22, 29, 33, 35, 47])
def test_shares_are_even_when_the_nodes_join_at_once(count):
    """The moves start from three nodes that have all replicas."""
    zero = Planned(groups=12)
    zero.nodes(count)
    check_even(zero)


@pytest.mark.long
def test_shares_are_even_while_nodes_leave():
    """In this order, filling the vacancies alone would leave some nodes with too few runs."""
    random, zero = Random(1), Planned(groups=12)
    for _ in range(50):
        zero.nodes(1)
        zero.settle()
    while len(zero.ids()) > 13:
        zero.leave(random.choice(zero.ids()))
        check_even(zero)


def test_ids_are_divided_as_the_shares_say():
    """The choice of the owner is independent of the choice of the group."""
    zero = Planned(groups=2)
    zero.nodes(5)
    zero.settle()
    planned = shares.planned(zero.state)
    owned = Counter(
        shares.choose(run_id, planned[management.group_of_slot(zero.state, slot_of(run_id))])
        for run_id in map(str, range(5_000))
    )
    assert owned == pytest.approx(dict.fromkeys(zero.ids(), 1_000), rel=0.1)
    assert shares.choose("any", {}) == 0


def test_leaders_own_new_runs_while_there_are_no_more_nodes_than_groups():
    """The shares that are shown follow the leaders, in-memory nodes, and nodes that are down."""
    zero = Planned(groups=4)
    zero.nodes(3)
    assert shares.planned(zero.state) == {}
    assert planner.expected_shares(zero.state, [1, 2, 3]) == {1: 0.5, 2: 0.25, 3: 0.25}
    assert planner.expected_shares(zero.state, [2, 3]) == {2: 0.5, 3: 0.5}
    zero.add("memory", in_memory=True)
    assert planner.expected_shares(zero.state, [1, 2, 3, 4])[4] == 3 / 16
    zero.nodes(1)
    assert shares.planned(zero.state)
