"""A child that completed before its parent ended is work, which a retry keeps or refuses to pass."""

import pytest

from raftoral import (
    Compute,
    Registry,
    Sleep,
    StartWorkflow,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
)
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node


@activity("ship", raises="OutOfStock")
async def ship():
    """Fail."""
    raise WorkflowFailed("OutOfStock")


@durable
def refund():
    """Complete."""
    yield from Sleep("1ms")


@durable
def order():
    """Refund if the shipment fails."""
    try:
        yield from Compute("ship", ship)
    except WorkflowFailed:
        yield from StartWorkflow("refund", refund).on_close("cancel")
        yield from Sleep("2s")
        raise


@run
async def test_a_retry_does_not_go_back_past_a_completed_child():
    """It would ship an order that was refunded."""
    async with virtual_node(Registry(workflows=[order, refund], activities=[ship])) as node:
        await node.start(order, id="r")
        await node.reaches("r", "failed")
        assert (await node.show("r/0/refund")).status == "completed"
        with pytest.raises(UsageError, match="step `refund` may have had an effect"):
            await node.retry("r")
