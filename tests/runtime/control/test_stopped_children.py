"""Children that a caller stops between their parent's retry and their own, on one node in virtual time."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    Registry,
    Saga,
    StartWorkflow,
    WorkflowFailed,
    activity,
    durable,
)
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node

LEDGER: list[str] = []


@activity("note")
async def note(what: str, seconds: int) -> None:
    """Record a call once it has taken its time. The first call of ``last`` fails."""
    await asyncio.sleep(seconds)
    LEDGER.append(what)
    if what == "last" and LEDGER.count(what) == 1:
        raise WorkflowFailed("Broken")


@durable
def leaf():
    """Work for longer than it takes to stop the parent."""
    yield from Compute("work", note, "work", 10)


@durable
def middle():
    """Wait for a child."""
    yield from CallWorkflow("c", leaf)


@durable
def trip(name: str, close: str):
    """Start a child after a compensated step, so that a retry reaches it only after a while."""

    def steps():
        yield from Compute("book", note, "book", 2).compensate(note, "unbook", 0)
        yield from StartWorkflow("c", name).on_close(close)
        yield from Compute("last", note, "last", 1)
        yield from Compute("linger", note, "linger", 20)

    yield from Saga(steps())


@durable
def caller():
    """Wait for a child after a compensated step."""

    def steps():
        yield from Compute("book", note, "book", 2).compensate(note, "unbook", 0)
        yield from CallWorkflow("c", leaf)

    yield from Saga(steps())


@asynccontextmanager
async def started(*arguments):
    """Run a node on which ``r`` has started with this workflow and input, and four seconds have passed."""
    LEDGER.clear()
    registry = Registry(workflows=[leaf, middle, trip, caller], activities=[note])
    async with virtual_node(registry) as node:
        await node.start(*arguments, id="r")
        await asyncio.sleep(4)
        yield node


@pytest.mark.long
@pytest.mark.parametrize("is_after_retry", [True, False])
@pytest.mark.parametrize(
    ("name", "child", "stop"),
    [
        ("leaf", "r/0/c", "terminate"),
        ("leaf", "r/0/c", "cancel"),
        ("middle", "r/0/c", "terminate"),
        ("middle", "r/0/c/0/c", "cancel"),
    ],
)
@run
async def test_a_closed_descendant_is_revived_unless_it_was_stopped_after_the_retry(
    name, child, stop, is_after_retry
):
    """It has ended already, so the request changes nothing else."""
    async with started(trip, name, stop) as node:
        await asyncio.sleep(20)
        LEDGER[:] = ["last"]
        requests = [lambda: getattr(node, stop)(child), lambda: node.retry("r")]
        for request in reversed(requests) if is_after_retry else requests:
            await request()
            await asyncio.sleep(0.5)
        await asyncio.sleep(30)
        assert (await node.show("r")).status == "completed"
        assert ("work" in LEDGER) != is_after_retry


@pytest.mark.long
@pytest.mark.parametrize(("stop", "error"), [("terminate", "Terminated"), ("cancel", "Cancelled")])
@run
async def test_a_call_gets_the_end_of_a_child_that_was_stopped_after_the_retry(stop, error):
    """The next retry continues the child."""
    async with started(caller) as node:
        await node.terminate("r/0/c")
        await node.reaches("r", "failed")
        await node.retry("r")
        await asyncio.sleep(0.5)
        await node.retry("r/0/c")
        await getattr(node, stop)("r/0/c")
        await asyncio.sleep(30)
        assert (await node.show("r")).error.name == error
        assert (await node.show("r/0/c")).generation == 1
        await node.retry("r")
        await asyncio.sleep(30)
        assert (await node.show("r")).status == "completed"
