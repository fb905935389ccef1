"""An attempt that catches the signal to end, or the error that parks its run, settles nothing afterwards."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from raftoral import Compute, Registry, UsageError, activity, current_attempt, durable, remember
from raftoral.codec import pack
from raftoral.machines.commands import StartRun
from raftoral.replay.history import Remembered
from raftoral.replay.rules import CURRENT
from raftoral.testing import crash_at_every_event
from raftoral.testing.world import World
from tests.runtime.executors import cluster, end, events, run


def workflow_of(function):
    """Return a workflow whose only step calls ``function``."""
    work = activity("work")(function)

    @durable
    def w():
        return (yield from Compute("work", work).retry(2))

    return w, work


def counting(fetch, shape, counts):
    """Return an activity that counts the pages which it could fetch, and appends that to ``counts``."""

    async def gathered() -> int:
        pages = (remember(f"page-{n}", fetch, n) for n in range(2))
        results = await asyncio.gather(*pages, return_exceptions=True)
        counts.append(sum(isinstance(each, int) for each in results))
        return counts[-1]

    async def caught() -> int:
        count = 0
        for n in range(2):
            with suppress(BaseException):
                await remember(f"page-{n}", fetch, n)
                count += 1
        return count

    async def nested() -> int:
        return await remember("count", caught)

    async def followed() -> int:
        return await remember("count", abs, await caught())

    return {each.__name__: each for each in (gathered, caught, nested, followed)}[shape]


SHAPES = ["gathered", "caught", "nested", "followed"]


@pytest.mark.sampled
@pytest.mark.parametrize("shape", SHAPES)
@run
async def test_a_stop_after_a_part_settles_no_partial_result(shape):
    """No part starts after it, and the code after a tolerant `gather` does not run."""
    gate, fetched, counts = asyncio.Event(), [], []

    async def fetch(n: int) -> int:
        fetched.append(n)
        await gate.wait()
        return n

    flow, _ = workflow_of(counting(fetch, shape, counts))
    async with cluster(Registry(workflows=[flow])) as made:
        made.start("r", flow)
        await made.until(lambda: bool(fetched))
        member = made.owner("r")
        member.executor.stop()
        gate.set()
        await made.until(lambda: member.executor.tick() or not member.executor.attempts_in_flight())
        await made.until(lambda: not member.executor.has_uncommitted_events())
        member.restart(made)
        made.publish(member)
        await made.until(lambda: member.executor.tick() or not made.find("r").live)
        assert (end(made, "r").value, fetched) == (2, [0, 1])
        assert counts == [2] * (shape == "gathered")


@pytest.mark.sampled
@pytest.mark.parametrize("shape", SHAPES)
def test_a_crash_in_the_test_world_settles_no_partial_result(shape):
    """It is an exception there, which the activity can catch."""

    async def fetch(n: int) -> int:
        return n

    flow, work = workflow_of(counting(fetch, shape, []))
    assert crash_at_every_event(flow, mocks={work: work.function}).result == 2


def apologizing(shape):
    """Return a workflow whose second attempt cannot read a part, and catches that error."""

    async def text() -> str:
        return "many"

    async def number() -> int:
        return 1

    async def caught() -> str:
        try:
            await remember("amount", text if current_attempt().attempt == 1 else number)
        except Exception:
            return "sorry"
        raise OSError

    async def nested() -> str:
        return await remember("reply", caught)

    async def followed() -> str:
        return await remember("reply", str, await caught())

    return workflow_of({each.__name__: each for each in (caught, nested, followed)}[shape])[0]


@pytest.mark.parametrize("shape", SHAPES[1:])
@run
async def test_a_caught_error_still_parks_the_run(shape):
    """What the activity made of the error is not stored."""
    flow = apologizing(shape)
    async with cluster(Registry(workflows=[flow])) as made:
        made.do(StartRun("r", "w", 1, "m", pack({}), 0, rules=CURRENT.number))
        await made.until(lambda: made.find("r").status != "running")
        assert "cannot read its stored part" in made.find("r").reason
        assert [each.value for each in events(made, "r") if isinstance(each, Remembered)] == [
            "many"
        ]


def test_a_caught_error_still_stops_the_test_world():
    """As a node parks the run."""
    world = World(Registry(workflows=[apologizing("caught")]), real=True)
    world.start("w")
    with pytest.raises(UsageError, match="cannot read its stored part"):
        world.run()
