"""What retries and restarts must neither repeat nor skip, between runs."""

import asyncio

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    Registry,
    Sleep,
    Update,
    UpdateRefused,
    UsageError,
    WorkflowFailed,
    durable,
)
from tests.runtime.control.ask_flows import BROKEN, LEDGER, asker, cluster, desk, record
from tests.runtime.control.asks import virtual


def _serve():
    order = yield from Update("order", str).later()
    try:
        yield from Sleep("5s")
        yield from order.respond((yield from Compute(None, record, order.value)))
    finally:
        if order.is_open:
            yield from order.refuse(WorkflowFailed("Closed"))


@durable
def kitchen():
    """Refuse an order in clean-up."""
    yield from _serve()


@durable
def inn():
    """Have a kitchen as a child."""
    yield from CallWorkflow("kitchen", kitchen)


REGISTRY = Registry(workflows=[asker, desk, kitchen, inn], activities=[record])


@pytest.mark.long
@pytest.mark.parametrize("verb", ["signal with start", "update with start"])
@virtual
async def test_a_restart_splits_the_waiters_for_a_result(verb):
    """Only one that arrives after the message waits for the generation that receives it."""
    async with cluster() as node:
        await node.start(desk, id="d")
        await node.pause("d")
        await node.signal("d", "end", "old")
        for name, step in ("before", "result"), ("sender", verb), ("after", "result"):
            await node.start(asker, "d", [step], id=name)
            await asyncio.sleep(1)
        await node.resume("d")
        assert "old1" in (await node.reaches("before", "completed")).result
        await node.reaches("sender", "completed", 20)
        await node.signal("d", "end", "new")
        assert "new1" in (await node.reaches("after", "completed")).result


@pytest.mark.long
@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize(("flow", "target"), [(kitchen, "r"), (inn, "r/0/kitchen")])
@virtual
async def test_a_retry_does_no_refused_work(flow, target, is_cancelled):
    """Neither does the retry of a parent."""
    async with cluster("soup", registry=REGISTRY) as node:
        await node.start(flow, id="r")
        await asyncio.sleep(1)
        await node.update(target, "order", "soup", id="1", wait="accepted")
        if is_cancelled:
            await node.cancel("r")
        with pytest.raises(UpdateRefused):
            await node.update(target, "order", "soup", id="1")
        await asyncio.sleep(1)
        BROKEN.clear()
        with pytest.raises(UsageError, match="never goes back past work"):
            await node.retry("r")
        assert "soup" not in LEDGER
