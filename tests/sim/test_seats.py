"""Seats in the simulator, and the planted bugs that it finds there."""

import gc

import pytest

from tests.sim.cluster import Options
from tests.sim.soak import hunt, quiet
from tests.sim.stack.seated import SEAT_MUTANTS, SEATS, SeatedCluster

pytestmark = pytest.mark.long


def test_seats_come_and_go_under_all_faults():
    """Nothing is lost or run twice, and in the end every node is up in a group."""
    with quiet():
        report = SeatedCluster(4, Options(seconds=20.0)).run()
    assert report.violation is None, report.violation
    assert all(report.count[each] for each in ("runs started on seats", "recoveries compared"))


# A violation ends the simulation at once, before the tasks of that moment have started.
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("mutant", SEAT_MUTANTS, ids=lambda mutant: mutant.name)
def test_a_planted_bug_is_caught(mutant):
    """It breaks the promise that it is about."""
    found = hunt(mutant, range(4, 40), 15.0, SEATS)
    gc.collect()
    assert found.violation.startswith(SEAT_MUTANTS[mutant])
