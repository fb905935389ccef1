"""`migrate` moves a run between two steps, even if the next one would start at once."""

import asyncio
from contextlib import asynccontextmanager
from itertools import pairwise

import pytest

from raftoral import Registry, RunConflict, Unavailable, activity
from raftoral.runtime.execution.replays.version_changes import HOLD_S
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node

STEPS = """
activity work(step: int, ms: int) timeout 1h idempotent
workflow w version {version} (ms: int) -> int {{
  for step in [1, 2, 3, 4, 5, 6] {{
    {call}
  }}
  return {version}
}}
"""


@asynccontextmanager
async def busy(step_ms, new_call="compute work(step, ms)"):
    """Yield a node on which run ``r`` of version 1 has its first step in flight, and the start time of each call."""
    calls = []

    @activity("work")
    async def work(step: int, ms: int) -> None:
        calls.append((step, asyncio.get_running_loop().time()))
        await asyncio.sleep(ms / 1000)

    async with virtual_node(Registry(activities=[work])) as node:
        await node.deploy(STEPS.format(version=1, call="compute work(step, ms)"))
        await node.start_run("w", [step_ms], id="r")
        await node.deploy(STEPS.format(version=2, call=new_call))
        await asyncio.sleep(0.1)
        yield node, calls


def longest_pause(calls, step_ms):
    """Return the most seconds between the end of a step and the start of the next."""
    starts = [at for _, at in calls]
    return max(b - a for a, b in pairwise(starts)) - step_ms / 1000


@pytest.mark.long
@run
async def test_a_run_moves_between_two_steps():
    """No step is repeated, and the next one starts as soon as the run has moved."""
    async with busy(1013) as (node, calls):
        await node.migrate("r", 2)
        assert (await node.reaches("r", "completed")).result == 2
    assert [step for step, _ in calls] == [1, 2, 3, 4, 5, 6]
    assert longest_pause(calls, 1013) < 0.1


@pytest.mark.long
@run
async def test_a_refused_run_continues_at_once():
    """The new code is checked at the same moment."""
    async with busy(1013, "compute work(step + 1, ms)") as (node, calls):
        with pytest.raises(RunConflict, match="not compatible"):
            await node.migrate("r", 2)
        assert (await node.reaches("r", "completed")).result == 1
    assert longest_pause(calls, 1013) < 0.1


@run
async def test_a_run_continues_after_its_caller_has_given_up():
    """The step ends just after the last request, so the run is held for one that never comes."""
    async with busy(1013) as (node, calls):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(node.migrate("r", 2), 0.8)
        assert (await node.reaches("r", "completed")).result == 1
    assert 0.1 < longest_pause(calls, 1013) < 2 * HOLD_S


@pytest.mark.release
@run
async def test_a_run_with_a_long_step_moves_once_it_is_paused():
    """The error says so."""
    async with busy(60_000) as (node, calls):
        with pytest.raises(Unavailable, match="pause it first"):
            await node.migrate("r", 2)
        await node.pause("r")
        await asyncio.sleep(60)
        await node.migrate("r", 2)
        await node.resume("r")
        assert (await node.reaches("r", "completed", 400)).result == 2
    assert len(calls) == 6
