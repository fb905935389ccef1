"""Where the nodes allow it, every group keeps a majority without any one zone; otherwise doctor says what to add."""

import re
from itertools import combinations, combinations_with_replacement
from random import Random

import pytest

from raftoral.formats import NEWEST, RELEASES, first_format
from raftoral.interface.views import GroupView
from raftoral.machines import commands
from raftoral.machines.cluster import management
from raftoral.runtime.monitoring.zone_warnings import zone_warnings
from tests.machines.planned import Planned


class Zoned(Planned):
    """Group 0 whose nodes' zones are given as letters; a space means none."""

    def __init__(self, zones="", replicas=3, number=NEWEST):
        super().__init__(groups=4, number=number)
        self.zone_of = {}
        self.apply(commands.SetReplicas(replicas))
        for zone in zones:
            self.join(zone)
            self.settle()

    def join(self, zone):
        """Add a node."""
        self.nodes(1, zone.strip())
        self.zone_of[self.ids()[-1]] = zone

    def layout(self):
        """Return the zones of each group's voters."""
        groups = management.target_voters(self.state).values()
        return ["".join(sorted(self.zone_of[each] for each in voters)) for voters in groups]

    def warnings(self):
        """Return what doctor says about the zones."""
        groups = management.target_voters(self.state).items()
        views = [GroupView(group, voters, [], 1, 1, 1, 1, True) for group, voters in groups]
        return [*zone_warnings(self.state, views)]


def survives(voters):
    """Lose each zone in turn, and count who is left."""
    return all(sum(each != lost for each in voters) > len(voters) / 2 for lost in voters)


def is_possible(zones, size):
    """Try every set of voters."""
    return any(map(survives, combinations(zones, size)))


def check(zero, replicas):
    """Compare the placement and the advice with an exhaustive search."""
    zones = [zero.zone_of[each] for each in zero.ids()]
    size, (first, *others) = min(replicas, len(zones)), zero.layout()
    assert {*map(len, others)} == {size}
    if is_possible(zones, size):
        assert all(map(survives, [first, *others])), (zones, first, others)
        assert len(first) == max(n for n in range(size, 6) if is_possible(zones, n))
        assert zero.warnings() == []
        return
    assert len(first) == min(5, len(zones))
    (warning,) = zero.warnings()
    assert warning.code == "zones_too_small"
    assert warning.severity == ("warning" if len({*zones}) >= 3 else "note")
    count = int(re.match(r"Add (\d)", warning.hint)[1])
    assert is_possible([*zones, *"wxyz"[:count]], replicas)
    assert not is_possible([*zones, *"wxyz"[: count - 1]], replicas)


@pytest.mark.long
@pytest.mark.in_ci(5)
@pytest.mark.parametrize("replicas", [3, 5])
@pytest.mark.parametrize("count", [4, 3, 5, 6, 7, 8, 9])
def test_each_zone_can_be_lost_or_no_placement_allows_it(count, replicas):
    """For every division into two to four zones, in random orders of joining, and again after a removal."""
    random = Random(count)
    for zones in combinations_with_replacement("abcd", count):
        sizes = [*map(zones.count, "abcd")]
        if sizes != sorted(sizes, reverse=True) or not sizes[1]:
            continue
        for order in [zones, *(random.sample(zones, count) for _ in range(4))]:
            zero = Zoned(replicas=replicas)
            for zone in order:
                zero.join(zone)
                if random.random() < 0.5:
                    zero.settle()
            zero.settle()
            check(zero, replicas)
            zero.leave(random.choice(zero.ids()))
            zero.settle()
            check(zero, replicas)


def test_a_vacancy_is_filled_from_the_zone_that_lacks_a_voter():
    """The planner could correct it only after the removal, which may take an hour."""
    zero = Zoned("aaabbcc")
    zero.remove(6, *zero.ids())
    assert zero.layout() == ["aabbc", *["abc"] * 4]


def test_placement_changes_only_once_the_upgrade_is_finished():
    """Until then the entries of an old log keep their results."""
    zero = Zoned("aaaaaabbcc", replicas=5, number=first_format("zone_majorities") - 1)
    assert zero.layout()[0] == "aaaaa"
    assert "aaabc" in zero.layout()
    (warning,) = zero.warnings()
    assert (warning.code, warning.severity) == ("zone_critical", "warning")
    zero.apply(commands.UseFormat(NEWEST, RELEASES[NEWEST], zero.ids()))
    zero.settle()
    check(zero, 5)


def test_the_advice_names_the_zones():
    """A cluster without zones gets none."""
    (warning,) = Zoned("aaabc", replicas=5).warnings()
    assert warning.text == "the loss of zone 'a' would leave a group without a majority"
    assert warning.hint.startswith("Add 1 node with a data folder, outside zone 'a'.")
    assert Zoned("    ").warnings() == []
    assert [(w.code, w.severity) for w in Zoned("ab ").warnings()] == [("zone_missing", "note")]
