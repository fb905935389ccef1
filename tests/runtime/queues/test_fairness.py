"""Fair queues through whole nodes: owners request the permits, and the queue's group grants them."""

import asyncio

import pytest

from raftoral import Compute, Flow, ForEach, Queue, Registry, activity, durable
from raftoral.errors import InvalidInput, UsageError
from raftoral.interface.operations.cluster import PutQueue
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node

STARTED = []


@activity("convert")
async def convert(customer: str) -> None:
    """Note the call, and take a while."""
    STARTED.append(customer)
    await asyncio.sleep(20)


@durable
def steps(customer: str, count: int) -> Flow[None]:
    """Make calls in the queue, all at once."""
    call = Compute("convert", convert, customer).queue("documents", key=customer)
    yield from ForEach("each", range(count), lambda _: call)


@durable
def whole(customer: str) -> Flow[None]:
    """Make one call, which is in no queue."""
    yield from Compute("convert", convert, customer)


def node_with(*queues):
    """Return a node that declares these queues."""
    STARTED.clear()
    return virtual_node(Registry(workflows=[steps, whole], activities=[convert], queues=queues))


async def until(condition):
    """Let virtual time pass until a condition holds."""
    async with asyncio.timeout(3_600):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(1)


@pytest.mark.in_ci(2)
@pytest.mark.long
@pytest.mark.parametrize(
    ("backlog", "concurrency"),
    [
        (200, 1),
        (200, 10),
        pytest.param(20_000, 4, marks=[pytest.mark.long]),
    ],
)
@run
async def test_a_third_customer_does_not_wait_for_the_backlog_of_two(backlog, concurrency):
    """Its five calls are among the next 20 that start."""
    async with node_with(Queue("documents", concurrency=concurrency, fair=True)) as node:
        for customer in ["ann"] * 11 + ["bob"] * 11:
            await node.start_run(steps, [customer, backlog // 20])
        await asyncio.sleep(10)
        assert (await node.queues())[0].waiting >= backlog
        STARTED.clear()
        await node.start_run(steps, ["eve", 5])
        await until(lambda: len(STARTED) >= 20)
        assert STARTED[:20].count("eve") == 5


@pytest.mark.long
@run
async def test_whole_runs_take_turns_in_a_queue_that_their_start_declares():
    """An operator can switch that off."""
    queue = Queue("imports", concurrency=1, fair=True)
    async with node_with() as node:
        for customer in "aaaaabbb":
            await node.start_run(whole, [customer], queue=queue, key=customer)
            await asyncio.sleep(0.01)
        assert (await node.queues())[0].fair
        await until(lambda: len(STARTED) == 4)
        await node.set_queue("imports", concurrency=1, fair=False)
        await until(lambda: len(STARTED) == 8)
        assert "".join(STARTED) == "aaba" + "aabb"


@pytest.mark.parametrize("wrong", ["yes", 2])
def test_fair_is_a_boolean(wrong):
    """In the code, and in a request."""
    with pytest.raises(UsageError, match="True or False"):
        Queue("q", fair=wrong)
    with pytest.raises(InvalidInput, match="fair"):
        PutQueue("q", fair=wrong)
