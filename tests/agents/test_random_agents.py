"""`Durable` is invisible: with a failure or a crash at any point, a random agent does what it does without it."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest
from pydantic_ai import Agent

from raftoral.replay.history import Remembered
from tests.agents.playing import needs_engine, world_of
from tests.agents.random_agents import Ledger, RandomAgent

pytestmark = pytest.mark.long


def run_durably(seed, fails_at=None, crashes_at=()):
    """Return the result, the ledger and the number of parts. The node crashes after the parts in ``crashes_at``."""
    ledger, parts = Ledger(fails_at), count(1)
    world = world_of(lambda: RandomAgent(seed, ledger, durable=True).run())

    def crash(_run, event):
        if isinstance(event, Remembered) and next(parts) in crashes_at:
            world.crash_soon()

    world.settled = crash
    world.run()
    return world.result(), ledger, next(parts) - 1


def check(seed, *, at_every_point):
    """Compare durable runs with the plain one. Only a tool that was in flight starts again, with the same key."""
    plain = Ledger()
    expected = asyncio.run(RandomAgent(seed, plain, durable=False).run())
    result, whole, parts = run_durably(seed)
    assert (result, whole.requests, whole.started) == (expected, plain.requests, plain.started)
    trials = [{"crashes_at": range(parts + 1)}]
    if at_every_point:
        trials += [{"fails_at": point} for point in range(1, whole.points + 1)]
        trials += [{"crashes_at": [part]} for part in range(1, parts + 1)]
    for trial in trials:
        result, ledger, _ = run_durably(seed, **trial)
        assert ledger.requests == plain.requests, trial
        assert ledger.finished == plain.finished, trial
        assert ledger.keys == whole.keys, trial
        assert result == expected, trial


@pytest.mark.release
@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(each, marks=pytest.mark.long) for each in (0, 2, 6, 7, 15))]
)
def test_one_failure_or_crash_at_any_point(seed):
    """Requests, tool calls, keys and results are those of a plain run."""
    check(seed, at_every_point=True)


@pytest.mark.in_ci(1)
@pytest.mark.parametrize(
    "seed", [2, 7, 12, *(pytest.param(each, marks=pytest.mark.long) for each in range(20, 42))]
)
def test_a_crash_after_each_part(seed):
    """Each attempt gets one part further, on all that the earlier ones stored."""
    check(seed, at_every_point=False)


@pytest.mark.release
@needs_engine
@pytest.mark.parametrize("seed", range(12))
def test_stored_capabilities_are_invisible_too(seed, monkeypatch):
    """Each operation runs once, and the state is that of a plain run whose tools run one at a time."""
    monkeypatch.setattr(RandomAgent, "stores_capabilities", True)
    with Agent.parallel_tool_call_execution_mode("sequential"):
        check(seed, at_every_point=seed == 1)
