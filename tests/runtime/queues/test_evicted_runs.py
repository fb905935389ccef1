"""A run that waits for a permit or a retry is evicted like one that sleeps, with no visible effect."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    Compute,
    Flow,
    Queue,
    Race,
    ReceiveSignal,
    Registry,
    activity,
    current_attempt,
    durable,
)
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node

CALLS = []


@activity("convert", queue=Queue("documents", concurrency=0))
async def convert(fails: bool) -> None:
    """Note the call, and fail if asked to."""
    CALLS.append(current_attempt().run_id)
    if fails and current_attempt().attempt == 1:
        raise ValueError("not yet")


@durable
def document(how: str) -> Flow[None]:
    """Wait in the queue."""
    step = Compute("convert", convert, how == "fails").retry(2, first="30s")
    if how == "races":
        yield from Race("first", step.best_effort(), ReceiveSignal("stop", str))
    else:
        yield from step.deadline("10s") if how == "hurries" else step


@asynccontextmanager
async def backlog(**runs):
    """Yield a node that caches no waiting run, with these runs in the closed queue."""
    CALLS.clear()
    async with virtual_node(Registry(workflows=[document], activities=[convert])) as node:
        (node.executor,) = node.engine.executors.values()
        node.executor.cached_runs_max = 0
        for run_id, how in runs.items():
            await node.start_run(document, [how], id=run_id)
            await asyncio.sleep(0.01)
        await has_waiting(node, len(runs))
        yield node


async def has_waiting(node, count):
    """Check that so many calls wait in the queue, and that no run is cached."""
    await asyncio.sleep(0.5)
    (queue,) = await node.queues()
    assert (queue.waiting, queue.running) == (count, 0)
    assert not node.executor.cached


async def open_queue(node):
    """Let the calls run one at a time."""
    await node.set_queue("documents", concurrency=1)
    await has_waiting(node, 0)


@run
async def test_evicted_runs_keep_their_places_and_their_views():
    """Lists and counts need no replay, and a lost session loses no call."""
    async with backlog(c="", a="", b="") as node:
        listed = await node.list(where='step == "convert"')
        assert [(each.standing[0].queue, each.standing[0].of) for each in listed] == [
            ("documents", 2)
        ] * 3
        assert [(row.step, row.runs) for row in await node.count("step")] == [
            ("compute convert", 3)
        ]
        assert not node.executor.cached
        assert [each.queue for each in (await node.show("a")).attempts] == ["documents"]
        await has_waiting(node, 3)

        (session,) = node.engine.services.permits._sessions.values()
        session._expire()
        await asyncio.sleep(20)
        await has_waiting(node, 3)
        await open_queue(node)
        assert CALLS == ["c", "a", "b"]
        assert not node.executor.count()


@pytest.mark.long
@run
async def test_an_evicted_run_that_no_longer_needs_its_permit_leaves_the_queue():
    """However it ends, pauses or moves on."""
    runs = {"cancelled": "", "terminated": "", "paused": "", "lost": "races", "late": "hurries"}
    async with backlog(**runs, stays="") as node:
        await node.cancel("cancelled")
        await node.terminate("terminated")
        await node.pause("paused")
        await node.signal("lost", "stop", "now")
        await has_waiting(node, 2)
        assert (await node.reaches("late", "failed", 15)).error.name == "DeadlineExceeded"
        await has_waiting(node, 1)
        await node.resume("paused")
        await has_waiting(node, 2)
        node.executor.reload()
        await has_waiting(node, 2)
        await open_queue(node)
        assert CALLS == ["paused", "stays"]


@pytest.mark.long
@run
async def test_a_run_is_evicted_between_two_attempts():
    """Its failure is still shown."""
    async with backlog(a="fails") as node:
        await open_queue(node)
        (step,) = (await node.list(where='step == "convert"'))[0].standing
        assert (step.attempt, step.error, step.message) == (2, "ValueError", "not yet")
        assert not node.executor.cached
        await node.reaches("a", "completed", 40)
        assert CALLS == ["a", "a"]


@pytest.mark.long
@run
async def test_a_backlog_gets_only_a_share_of_the_cache():
    """The runs that were evicted early still go first."""
    async with backlog(first="") as node:
        node.executor.cached_runs_max = 16
        for run_id in "abcdef":
            await node.start_run(document, [""], id=run_id)
            await asyncio.sleep(0.01)
        assert [*node.executor.cached] == ["e", "f"]
        await open_queue(node)
        assert ["first", *"abcdef"] == CALLS
