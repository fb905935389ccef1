"""Whole nodes in the simulator, whose replays pause and rest at random points."""

import random

import pytest

from raftoral.runtime.execution.replays.guard import RUN, Guard
from raftoral.runtime.execution.replays.replayer import Replayer
from tests.harness.sim.cluster import Options
from tests.harness.sim.soak import quiet
from tests.harness.sim.stack.cluster import StackCluster


def simulate(seed):
    """Return the report of one seed, and how often a replay stayed behind while virtual time passed."""
    chance, advance, rests = random.Random(seed), Replayer.advance, []

    def advance_and_rest(self, cached, replay):
        advance(self, cached, replay)
        if replay.unfed and chance.random() < 0.2:
            rests.append(cached.id)
            self._guard.charge(
                (RUN, cached.core.run.name, cached.core.run.version), chance.random() / 2
            )

    with pytest.MonkeyPatch.context() as patch, quiet():
        patch.setattr(Guard, "should_pause", lambda _: chance.random() < 0.5)
        patch.setattr(Replayer, "advance", advance_and_rest)
        return StackCluster(seed, Options(seconds=15.0)).run(), rests


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_pauses_break_no_promise(seed):
    """Events, faults and requests arrive while replays are behind."""
    report, rests = simulate(seed)
    assert report.violation is None
    assert rests


@pytest.mark.long
def test_a_seed_repeats():
    """No thread and no real clock takes part."""
    (first, rests), (second, again) = simulate(0), simulate(0)
    assert (first.count, rests) == (second.count, again)
