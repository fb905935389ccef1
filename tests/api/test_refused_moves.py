"""A move that affects a step in doubt or an unread message is refused."""

import asyncio

import pytest

from raftoral import (
    Compute,
    ReceiveSignal,
    Registry,
    RunConflict,
    Update,
    activity,
    durable,
)
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node


@activity("post", idempotent=True)
async def post(url: str) -> None:
    """Lose the response."""
    raise ConnectionResetError


def posting(url):
    """Return a step that waits long for its second attempt."""
    return Compute("sent", post, url).retry(9, first="1h", longest="1h")


@durable("hook")
def first(waits: bool = False):
    """Use the old URL and messages."""
    yield from ReceiveSignal("go") if waits else posting("old")
    yield from ReceiveSignal("old")
    yield from Update("add", int)


@durable("hook", version=2, since=2)
def second(waits: bool = False):
    """Use another URL, drop the signal and change the update."""
    if waits:
        yield from ReceiveSignal("go")
    yield from Compute("sent", post, "new").retry(9)
    yield from Update("add", list[int])


@run
async def test_a_migration_is_refused():
    """The runs stay on their version."""
    reasons = {
        "step": "would give its idempotency key",
        "signal": "never receive",
        "update": "be unreadable",
    }
    async with virtual_node(Registry(workflows=[first, second], activities=[post])) as node:
        for name in reasons:
            await node.start_run("hook", [name != "step"], id=name, version=1)
        await node.signal("signal", "old")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(node.update("update", "add", 1), 1)
        for name, reason in reasons.items():
            with pytest.raises(RunConflict, match=reason):
                await node.migrate(name, 2)
