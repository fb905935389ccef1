"""Group 0 takes the groups from three replicas to five and back, by the planner's moves."""

import pytest

from raftoral.formats import NEWEST
from raftoral.ids import NO_NODE
from raftoral.kv import MemoryKeyValue
from raftoral.machines import commands
from raftoral.machines.cluster import management, planner
from raftoral.machines.commands import MoveMember, Promoted, SetReplicas
from raftoral.machines.rebootstrap import reset_topology
from tests.machines.planned import Planned


class Resized(Planned):
    """Its groups also promote their new members at once."""

    def __init__(self, nodes, *zones, replicas=3):
        super().__init__(groups=32)
        self.nodes(nodes, *zones)
        self.settle()
        assert self.apply(SetReplicas(replicas)) == ["ok"]

    def told(self):
        """Report the members, and that all of them vote."""
        super().told()
        for group in management.groups(self.state):
            self.apply(Promoted(group, management.incoming_node(self.state, group)))

    def sizes(self):
        """Return the sizes that groups have."""
        return {len(each) for each in management.groups(self.state).values()}

    def next(self, up=None):
        """Return the next move."""
        return planner.next_move(self.state, self.ids(), up).move


@pytest.mark.long
@pytest.mark.parametrize("nodes", [3, 4, 5, 6, 9])
def test_groups_grow_and_shrink_evenly(nodes):
    """Each direction takes about two moves a group, and leaves all nodes with equally many places."""
    zero = Resized(nodes)
    for replicas in (5, 3):
        zero.apply(SetReplicas(replicas))
        assert zero.settle() <= 2 * 32 + 4
        assert zero.sizes() == {min(replicas, nodes)}
        assert max(zero.places().values()) - min(zero.places().values()) <= 1
    assert zero.state.get(management.REPLICAS) is None


@pytest.mark.long
def test_few_groups_are_copied_at_once():
    """A group counts as changing until its new member votes, also after it has reported that member."""
    zero = Resized(5, replicas=5)
    zero.apply(commands.FillGroups(zero.ids()))
    for _ in range(planner.MOVES_MAX):
        move = zero.next()
        assert zero.apply(move) == ["ok"]
    Planned.told(zero)
    assert zero.next() is None
    zero.apply(Promoted(move.group, move.into))
    assert zero.next() is not None


@pytest.mark.long
def test_a_silent_node_gets_no_place_and_is_dropped_first():
    """Otherwise three replicas with a dead one among them would survive nothing."""
    zero = Resized(5, replicas=5)
    up = [1, 2, 3, 5]
    before = zero.places()[4]
    while move := zero.next(up):
        if move.out:
            break  # It is for balance.
        zero.apply(move)
        zero.told()
    assert zero.places()[4] == before
    zero.settle()
    zero.apply(SetReplicas(3))
    assert zero.next(up) == MoveMember(1, 4, NO_NODE)


@pytest.mark.long
def test_zones_stay_spread():
    """Five replicas are in five zones, and three still in three."""
    zero = Resized(10, *"abcde")
    zones = {each.id: each.zone for each in management.nodes(zero.state)}
    for replicas in (5, 3):
        zero.apply(SetReplicas(replicas))
        while move := zero.next():
            zero.apply(move)
            zero.told()
            for members in management.groups(zero.state).values():
                assert len({zones[each] for each in members}) == len(members)


@pytest.mark.long
def test_a_late_move_never_passes_the_number():
    """A planner with an old view cannot take a group below three, or above five."""
    zero = Resized(6)
    (member, *_), state = management.groups(zero.state)[1], zero.state
    assert zero.apply(MoveMember(1, member, NO_NODE))[:2] == ["refused", "stale"]
    zero.apply(SetReplicas(5))
    zero.settle()
    (outside,) = {*zero.ids()} - {*management.groups(state)[1]}
    assert zero.apply(MoveMember(1, NO_NODE, outside))[:2] == ["refused", "stale"]
    assert zero.apply(MoveMember(1, NO_NODE, NO_NODE))[:2] == ["refused", "stale"]


@pytest.mark.long
def test_a_node_that_leaves_is_replaced_in_groups_of_five():
    """Its places go to others at once, so it stays until they vote."""
    zero = Resized(6, replicas=5)
    zero.settle()
    zero.remove(2, *zero.ids())
    assert zero.sizes() == {5}
    assert 2 not in zero.places()


@pytest.mark.parametrize("count", [0, 1, 4, 7, 2**40])
def test_other_numbers_are_refused(count):
    """The message names the two that there are."""
    result = Resized(1).apply(SetReplicas(count))
    assert result[:2] == ["refused", "usage"]
    assert "3, which survives one failure, or 5" in result[2]


def test_the_number_is_set_at_founding_and_survives_a_restore():
    """Each of the first five nodes gets a place in every group when it joins."""
    zero = Planned()
    zero.state = MemoryKeyValue()
    zero.apply(commands.FormCluster("c", 4, NEWEST, 5))
    zero.nodes(6)
    assert [*management.groups(zero.state).values()] == [[1, 2, 3, 4, 5]] * 4
    reset_topology(zero.state, zero.index, "new", "")
    assert management.replicas(zero.state) == 5
