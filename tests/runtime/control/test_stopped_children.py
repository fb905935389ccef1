"""Children that a caller stops between their parent's retry and their own, on one node in virtual time."""

import asyncio

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    Registry,
    activity,
    durable,
)
from tests.runtime.control.ask_flows import delayed_deliveries
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node

LEDGER: list[str] = []


@activity("work", idempotent=True)
async def work() -> None:
    """Take ten seconds."""
    await asyncio.sleep(10)


@durable
def leaf():
    """Work for longer than it takes to stop the parent."""
    yield from Compute("work", work)


@durable
def caller():
    """Wait for a child."""
    yield from CallWorkflow("c", leaf)


@pytest.mark.long
@pytest.mark.parametrize(("stop", "error"), [("terminate", "Terminated"), ("cancel", "Cancelled")])
@run
async def test_a_call_gets_the_end_of_a_child_that_was_stopped_after_the_retry(stop, error):
    """The call is delayed meanwhile. The next retry continues the child."""
    async with virtual_node(Registry.of(caller)) as node:
        await node.start(caller, id="r")
        await asyncio.sleep(4)
        await node.terminate("r/0/c")
        await node.reaches("r", "failed")
        with delayed_deliveries():
            await node.retry("r")
            await asyncio.sleep(0.5)
            await node.retry("r/0/c")
            await getattr(node, stop)("r/0/c")
        await asyncio.sleep(30)
        assert (await node.show("r")).error.name == error
        assert (await node.show("r/0/c")).generation == 1
        if stop == "cancel":
            await node.resolve("r/0/c", "work", "fail")
        await node.retry("r")
        await asyncio.sleep(30)
        assert (await node.show("r")).status == "completed"
