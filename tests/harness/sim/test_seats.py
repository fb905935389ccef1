"""Seats in the simulator, and the planted bugs that it finds there."""

import gc
from unittest.mock import patch

import pytest

from raftoral.machines import commands
from raftoral.machines.cluster import management
from tests.harness.sim.cluster import Options
from tests.harness.sim.soak import hunt, quiet
from tests.harness.sim.stack.seated import NO_VOTE, SEAT_MUTANTS, SEATS, SeatedCluster
from tests.machines.planned import Planned

pytestmark = pytest.mark.long


@pytest.mark.release
def test_seats_come_and_go_under_all_faults():
    """Nothing is lost or run twice, and in the end every node is up in a group."""
    with quiet():
        report = SeatedCluster(5, Options(seconds=20.0)).run()
    assert report.violation is None, report.violation
    assert all(report.count[each] for each in ("runs started on seats", "recoveries compared"))


@pytest.mark.parametrize("given_up", [False, True])
@pytest.mark.parametrize("cause", ["removal", "refill"])
def test_a_seat_may_count_as_a_voter_once_it_fills_a_vacancy(cause, given_up):
    """The check still applies to the other seat."""
    cluster, zero = SeatedCluster(1, Options()), Planned(1)
    zero.nodes(5)
    zero.settle()
    for node in (4, 5):
        cluster.note(commands.Seat(1, node, True))
    steps = [commands.Seat(1, 4, False)] if given_up else []
    if cause == "removal":
        steps += [commands.RemoveNode(1, [2, 3, 4])]
    else:
        steps += [commands.RemoveNode(1, [2, 3]), commands.FillGroups([2, 3, 4])]
    for index, command in enumerate(steps, 1):
        cluster.on_management(index, command.encode(), zero.apply(command))
        cluster.note_refill(index, command.encode(), zero.state)
        cluster.check_seats(zero.state)
    assert management.groups(zero.state)[1] == [2, 3, 4]
    assert cluster.checkers.violation is None
    with patch.object(management, "reported_voters", return_value=[2, 3, 4, 5]):
        cluster.check_seats(zero.state)
    assert cluster.checkers.violation == f"{NO_VOTE}: node 5 in group 1"


# A violation ends the simulation at once, before the tasks of that moment have started.
@pytest.mark.release
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("mutant", SEAT_MUTANTS, ids=lambda mutant: mutant.name)
def test_a_planted_bug_is_caught(mutant):
    """It breaks the promise that it is about."""
    later_seeds = {"remove a seat that owns runs": 5, "move to a node that is down": 9}
    first = later_seeds.get(mutant.name, 4)
    found = hunt(mutant, range(first, 40), 15.0, SEATS)
    gc.collect()
    assert found.violation.startswith(SEAT_MUTANTS[mutant])
