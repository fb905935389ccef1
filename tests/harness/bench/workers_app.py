"""The application of the benchmark of workers: one empty activity in three places, and one that takes a second."""

import asyncio
import os

from raftoral import Compute, Flow, ForEach, Registry, activity, durable

_running = set()


def _empty(name, **options):
    async def step(number: int) -> int:
        return number

    return activity(name, **options)(step)


@activity("second")
async def second(number: int) -> int:
    """Return how many calls were running in this process, including this one."""
    _running.add(number)
    at_once = len(_running)
    await asyncio.sleep(1)
    _running.discard(number)
    return at_once


@durable
def series(name: str, count: int) -> Flow[None]:
    """Call an activity repeatedly."""
    for number in range(count):
        yield from Compute(f"step-{number}", name, number)


def _item(number: int) -> Flow[int]:
    return (yield from Compute("step", "second", number))


@durable
def fan(count: int) -> Flow[list[int]]:
    """Request all steps at once."""
    return (yield from ForEach("items", list(range(count)), _item, by=str, limit=count))


_taken = [_empty("on_node", remote=True)] if "BENCH_TAKER" in os.environ else []
registry = Registry(workflows=[series, fan], activities=[_empty("local"), *_taken])
activities = Registry(activities=[_empty("on_worker"), second])
