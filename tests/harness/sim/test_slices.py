"""Whole nodes in the simulator, whose replays pause and rest at random points, or are skipped."""

import pytest

from tests.harness.sim.cluster import Options
from tests.harness.sim.soak import quiet
from tests.harness.sim.stack.layer import MarkingCluster, PausingCluster


@pytest.mark.release
def test_pauses_break_no_promise_and_a_seed_repeats():
    """Events, faults and requests arrive while replays catch up. No thread and no real clock takes part."""
    first, second = (PausingCluster(0, Options(seconds=8.0)) for _ in range(2))
    with quiet():
        report, again = first.run(), second.run()
    assert report.violation is None
    assert first.pauses["rests"]
    assert (report.count, first.pauses) == (again.count, second.pauses)


@pytest.mark.long
def test_skipped_replays_break_no_promise():
    """Each wake-up depends on the digest of an idle mark."""
    cluster = MarkingCluster(0, Options(seconds=5.0))
    with quiet():
        assert cluster.run().violation is None
    assert cluster.skipped_replays
