"""A deadline that passes while a step waits in its queue."""

import asyncio

import pytest

from raftoral import Compute, Flow, Queue, Registry, WorkflowFailed, activity, durable
from raftoral.testing import World
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node

RWF = """
activity poll(fails: bool) timeout 10s idempotent
workflow written version 1 (fails: bool, once: bool) {
  compute poll(fails) limit "shop" deadline 1m
}
"""


@activity("poll")
async def poll(fails: bool) -> None:
    """Raise if ``fails`` is set."""
    if fails:
        raise ValueError


@durable
def check(fails: bool, once: bool) -> Flow[None]:
    """Make one call in the queue."""
    step = Compute("p", poll, fails).queue("shop").deadline("1m")
    yield from step.at_most_once() if once else step.retry(3)


def registry(**limits):
    """Return a registry whose queue has these limits."""
    return Registry(workflows=[check], activities=[poll], queues=[Queue("shop", **limits)])


def message(attempt):
    """Return the message of a step whose attempt got no permit in time."""
    return f"no result within the deadline: attempt {attempt} was still waiting in its queue"


@pytest.mark.long
@pytest.mark.parametrize(("name", "once"), [("check", False), ("check", True), ("written", False)])
@run
async def test_no_attempt_is_counted_and_a_retry_makes_the_call(name, once):
    """The run's failure is that of the step, without an origin in the workflow's code."""
    async with virtual_node(registry(concurrency=0)) as node:
        await node.deploy(RWF)
        await node.start(name, False, once, id="r")
        error = (await node.reaches("r", "failed", 70)).error
        assert (error.message, error.attempts) == (message(1), 0)
        assert (error.where, error.traceback, error.details) == ("", "", {})
        await node.set_queue("shop", concurrency=1)
        await node.retry("r")
        await node.reaches("r", "completed")


@pytest.mark.long
@run
async def test_earlier_attempts_are_counted():
    """The rate admits only the first."""
    async with virtual_node(registry(rate=1, per="1h")) as node:
        await node.start(check, True, False, id="r")
        await asyncio.sleep(60)
        error = (await node.reaches("r", "failed")).error
        assert (error.message, error.attempts) == (
            f"{message(2)}; the last error was ValueError",
            1,
        )


@pytest.mark.parametrize("once", [False, True])
def test_the_test_world_agrees(once):
    """Its owners do not request permits."""
    world = World(registry(concurrency=0), real=True)
    world.start(check, False, once)
    world.run()
    with pytest.raises(WorkflowFailed) as raised:
        world.result()
    assert (raised.value.message, raised.value.attempts) == (message(1), 0)
