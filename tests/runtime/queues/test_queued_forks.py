"""A fork waits in the queue of its source."""

import asyncio

import pytest

from raftoral import CallWorkflow, Compute, Queue, ReceiveSignal, Registry, activity, durable
from raftoral.replay.history import CancelRequested, is_kind
from tests import virtual
from tests.runtime.virtual_node import virtual_node

ACCOUNTS = Queue("accounts", concurrency=5, per_key=1)
RWF = """
activity book(what: string)

workflow ledger version 1 () {
  signal go()
  compute book("open")
  try { await go } finally { compute book("close") }
}
"""


@durable
def current():
    """Work on an account until a signal arrives."""
    yield from Compute("open", "book", "open")
    try:
        yield from ReceiveSignal("go")
    finally:
        yield from Compute("close", "book", "close")


@durable
def parent():
    """Wait for a queued child."""
    yield from CallWorkflow("child", current).queue(ACCOUNTS, key="ann")


def bookings_in(story):
    """Play a story, and return what was booked. The queue must be empty afterwards."""
    booked = []

    @activity("book")
    async def book(what: str) -> None:
        booked.append(what)

    async def main():
        workflows = [current, parent]
        registry = Registry(workflows=workflows, activities=[book], queues=[ACCOUNTS])
        async with virtual_node(registry) as node:
            await node.deploy(RWF)
            await story(node)
            await asyncio.sleep(2)
            assert [(each.running, each.waiting) for each in await node.queues()] == [(0, 0)]

    virtual.run(main())
    return booked


async def finish(node, *runs):
    """Let runs complete, one after the other."""
    for run in runs:
        await node.signal(run, "go")
        await node.reaches(run, "completed")


@pytest.mark.long
@pytest.mark.parametrize("name", ["current", "ledger", "parent"])
@pytest.mark.parametrize("position", [1, 2, 3])
def test_a_fork_waits_for_the_key_of_its_source(name, position):
    """Also a fork of a fork, and one that copies the source's own wait."""
    source = "a/0/child" if name == "parent" else "a"

    async def story(node):
        place = {} if name == "parent" else {"queue": "accounts", "key": "ann"}
        await node.start_run(name, id="a", **place)
        await asyncio.sleep(2)
        await node.fork(source, position, new_id="b")
        await asyncio.sleep(2)
        await node.fork("b", position, new_id="c")
        await asyncio.sleep(2)
        assert [(await node.show(run)).queue for run in "bc"] == ["accounts"] * 2
        await finish(node, source, "b", "c")

    assert bookings_in(story) == ["open", "close"] * 3


def test_a_cancelled_fork_cleans_up_without_a_permit():
    """Whether it has copied the cancellation, or is cancelled while it waits."""

    async def story(node):
        for run in "ab":
            await node.start_run(current, id=run, queue="accounts", key="ann")
            await asyncio.sleep(2)
        await node.cancel("a")
        await node.reaches("a", "cancelled")
        events = (await node.history("a")).events
        at = next(at for at, each in enumerate(events) if is_kind(each, CancelRequested))
        await node.fork("a", at + 1, new_id="copied")
        await node.fork("a", at, new_id="waiting")
        await node.reaches("copied", "cancelled")
        await node.reaches("waiting", "paused")
        await node.cancel("waiting")
        await node.reaches("waiting", "cancelled")
        await finish(node, "b")

    assert sorted(bookings_in(story)) == ["close"] * 4 + ["open"] * 2
