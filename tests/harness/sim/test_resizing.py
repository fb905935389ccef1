"""Groups of three and five in the simulator, and the planted bugs that it finds there."""

from __future__ import annotations

import pytest

from tests.harness.sim.cluster import CONVERGES, Options
from tests.harness.sim.soak import hunt, quiet
from tests.harness.sim.stack.layer import GROUPS
from tests.harness.sim.stack.mutants import RESIZE_MUTANTS
from tests.harness.sim.stack.resizing import SURVIVES, ResizingCluster

pytestmark = pytest.mark.long


@pytest.mark.release
@pytest.mark.parametrize("first_seed", [4, 1])
def test_groups_grow_and_shrink_under_all_faults(first_seed: int) -> None:
    """Nothing is lost, and in the end all groups continue without two nodes."""
    for seed in range(first_seed, 10):
        with quiet():
            report = ResizingCluster(seed, Options(seconds=20.0)).run()
        assert report.violation is None, report.violation
        # Which of these a seed reaches changes with the order of the node's tasks.
        if all(report.count[each] for each in ("groups grown", "groups shrunk", "two nodes lost")):
            return
    pytest.fail("no seed grew a group, shrank one and lost two nodes")


@pytest.mark.release
@pytest.mark.parametrize(("number", "promise"), [(0, CONVERGES), (1, SURVIVES)])
def test_a_planted_bug_is_caught(number: int, promise: str) -> None:
    """Growth that never ends, and a status that counts members who do not vote yet."""
    found = hunt(RESIZE_MUTANTS[number], range(5, 25), 10.0, GROUPS)
    assert found.violation.startswith(promise)
