"""Where the planner puts the places of groups, and who is to lead them."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from raftoral.ids import GroupId, Index, NodeId
from raftoral.machines import commands
from raftoral.machines.cluster import management, planner
from tests.machines.planned import Planned


@pytest.mark.long
@pytest.mark.parametrize("count", [4, 5, 9, 32, 50])
def test_all_nodes_get_equally_many_places(count: int) -> None:
    """However many nodes come, their places differ by one at most, after as few moves as possible."""
    zero = Planned(groups=32)
    zero.nodes(count)
    assert zero.settle() <= 96 - 3 * (96 // count)
    found = [zero.places()[node] for node in zero.ids()]
    assert max(found) - min(found) <= 1
    assert all(len(each) == 3 for each in management.groups(zero.state).values())


def test_few_groups_change_at_once_and_none_while_a_node_leaves() -> None:
    """Four moves are named one after the other; the next one waits, and says for what."""
    zero = Planned(groups=8)
    zero.nodes(6)
    zero.told()
    alive = [NodeId(each) for each in zero.ids()]
    for _ in range(planner.MOVES_MAX):
        move = planner.next_move(zero.state, alive).move
        assert move is not None
        zero.apply(move)
    assert "are changing; others wait" in planner.next_move(zero.state, alive).why
    zero.told()
    assert planner.next_move(zero.state, alive).move is not None
    zero.remove(6, *range(1, 6))
    assert planner.next_move(zero.state, alive) == planner.Plan(
        None, "nothing moves while node 6 leaves"
    )


def test_a_group_is_in_as_many_zones_as_there_are() -> None:
    """Two data centres of unequal size: each group is in both, whatever that does to balance."""
    zero = Planned(groups=12)
    zero.nodes(3, "east")
    zero.settle()
    zero.nodes(1, "west")
    zero.settle()
    zones = {each.id: each.zone for each in management.nodes(zero.state)}
    for members in management.groups(zero.state).values():
        assert len({zones[each] for each in members}) == 2
    assert zero.places()[NodeId(4)] == 12


@pytest.mark.parametrize("seed", range(5))
def test_no_move_lowers_the_number_of_zones(seed: int) -> None:
    """With nodes and zones by chance: the planner ends, and every step keeps or raises the zones."""
    chance = Random(seed)
    zero = Planned(groups=10)
    for _ in range(3):
        zero.nodes(chance.randrange(1, 4), *chance.choices(("a", "b", "c", "d"), k=4))
        zones = {each.id: each.zone for each in management.nodes(zero.state)}
        for _ in range(300):
            zero.told()
            move = planner.next_move(zero.state, [NodeId(each) for each in zero.ids()]).move
            if move is None:
                break
            before = len({zones[each] for each in management.groups(zero.state)[move.group]})
            zero.apply(move)
            after = len({zones[each] for each in management.groups(zero.state)[move.group]})
            assert after >= before
        else:
            raise AssertionError("it does not come to an end")


def test_a_silent_node_gets_no_place_and_a_move_to_it_is_taken_back() -> None:
    """The node that gave its place up still has its data, so it can simply stay."""
    zero = Planned(groups=1)
    zero.nodes(4)
    zero.told()
    assert zero.settle(heard=[1, 2, 3]) == 0
    move = commands.MoveMember(GroupId(1), NodeId(1), NodeId(4))
    assert zero.apply(move) == ["ok"]
    plan = planner.next_move(zero.state, [NodeId(1), NodeId(2), NodeId(3)])
    assert plan.move == commands.MoveMember(GroupId(1), NodeId(4), NodeId(1))
    assert zero.apply(plan.move) == ["ok"]
    assert sorted(management.groups(zero.state)[GroupId(1)]) == [1, 2, 3]


def test_places_of_a_node_that_stays_silent_go_to_others() -> None:
    """A spare node takes them, and the cluster can lose another one; who is back gets its share."""
    zero = Planned(groups=8)
    zero.nodes(4)
    zero.settle()
    zero.settle(heard=[1, 3, 4])
    assert zero.places() == Counter({1: 8, 3: 8, 4: 8})
    zero.settle()
    assert zero.places() == Counter({1: 6, 2: 6, 3: 6, 4: 6})


def test_who_left_a_group_may_come_back_once_it_has_closed_it() -> None:
    """Before that neither a move nor a free place brings it back; a late copy of its word is void."""
    zero = Planned(groups=1)
    zero.nodes(4)
    group, back = GroupId(1), commands.MoveMember(GroupId(1), NodeId(4), NodeId(3))
    zero.place(1, 10, 1, 2, 3)
    assert zero.apply(commands.MoveMember(group, NodeId(3), NodeId(4))) == ["ok"]
    assert zero.apply(commands.Closed(group, NodeId(3), Index(10)))[0] == "refused", "it is there"
    zero.place(1, 20, 1, 2, 4)
    assert zero.apply(back)[0] == "refused"
    zero.remove(4, 1, 2, 3)
    assert management.groups(zero.state)[group] == [1, 2], "its place stays free for a while"
    assert zero.apply(commands.Closed(group, NodeId(3), Index(10)))[0] == "refused", "a late copy"
    assert zero.apply(commands.Closed(group, NodeId(3), Index(20))) == ["ok"]
    zero.apply(commands.FillGroups([NodeId(3)]))
    assert management.groups(zero.state)[group] == [1, 2, 3]


@pytest.mark.long
@pytest.mark.parametrize("count", [3, 4, 7, 9, 20])
def test_leaders_are_spread_as_places_are(count: int) -> None:
    """Each group has a member to lead it, and no node is to lead two more than another."""
    zero = Planned(groups=32)
    zero.nodes(count)
    zero.settle()
    meant = management.groups(zero.state)
    chosen = planner.leaders(meant)
    assert all(chosen[group] in members for group, members in meant.items())
    leads = Counter(chosen.values())
    assert max(leads.values()) - min(leads[NodeId(node)] for node in zero.ids()) <= 1
