"""The application that the benchmarks run: workflows of one step and of ten, and one that takes its time."""

import asyncio

from raftoral import (
    Checkpoint,
    Compute,
    Flow,
    ReceiveSignal,
    Registry,
    activity,
    durable,
    scope,
)


@activity("bench.step")
async def step(number: int) -> int:
    """Do nothing, so that only the orchestration is measured."""
    return number


@activity("bench.slow")
async def slow(number: int) -> int:
    """Take a tenth of a second, so that there is always a step under way."""
    await asyncio.sleep(0.1)
    return number


@durable("bench.ten")
def ten(seed: int) -> Flow[int]:
    """Run ten steps one after the other."""
    total = seed
    for turn in range(10):
        with scope(f"turn-{turn}"):
            total += yield from Compute("step", step, turn)
    return total


@durable("bench.one")
def one(seed: int) -> Flow[int]:
    """Run one step, so that a run's start and end are most of the work."""
    return (yield from Compute("step", step, seed))


@durable("bench.long")
def long(turns: int, gated: bool = False) -> Flow[int]:
    """Run many slow steps and record the progress. A gated run ends only after a signal."""
    done = yield from Checkpoint("done", 0)
    for turn in range(turns):
        with scope(f"turn-{turn}"):
            yield from Compute("step", slow, turn)
        yield from done.set(turn + 1)
    if gated:
        yield from ReceiveSignal("finish", bool)
    return turns


@durable("bench.doze")
def doze(span: str) -> Flow[str | None]:
    """Sleep that long, or until somebody wakes it."""
    return (yield from ReceiveSignal("wake", str).timeout(span))


registry = Registry(workflows=[one, ten, long, doze], activities=[step, slow])
