"""A retry after a timer has failed the run: refused if the timer keeps its end, and accepted if it starts again."""

import asyncio
from datetime import timedelta

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    Now,
    Race,
    ReceiveSignal,
    Registry,
    Sleep,
    SleepUntil,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
)
from tests import virtual
from tests.runtime.virtual_node import virtual_node


def poll():
    """Wait for the file."""
    while not (yield from Compute(None, "look").best_effort()):
        yield from Sleep("7s")


def remind():
    """Sleep after another step, so that the sleep is no time limit."""
    yield from Compute("first", "look").best_effort()
    yield from Sleep("30s")


@durable
def poller():
    """Wait for the file in a child."""
    yield from poll()


@durable
def day(wait: str, limit: str):
    """Fail if the file is late."""
    now = yield from Now()
    if limit == "until":
        late = SleepUntil(now + timedelta(seconds=30))
    else:
        late = Sleep("30s") if limit == "sleep" else remind()
    if wait == "poll":
        file = poll()
    else:
        file = (
            ReceiveSignal("file")
            if wait == "signal"
            else CallWorkflow("poller", poller).best_effort()
        )
    if (yield from Race("wait", file=file, late=late)).name == "late":
        raise WorkflowFailed("LateFile")


@durable
def month():
    """Fail by a child."""
    yield from CallWorkflow("day", day, "poll", "until")


def after_failure(test, code, *arguments):
    """Run ``test`` with a node whose run ``r`` has failed, after which the file has arrived."""
    files = []

    @activity("look")
    async def look() -> bool:
        return bool(files)

    async def main():
        registry = Registry(workflows=[poller, day, month], activities=[look])
        async with virtual_node(registry) as node, asyncio.timeout(400):
            await node.start(code, *arguments, id="r")
            assert (await node.wait("r")).status == "failed"
            await asyncio.sleep(10)
            files.append("file")
            await test(node)

    virtual.run(main())


@pytest.mark.sampled
@pytest.mark.parametrize("limit", ["until", "later"])
@pytest.mark.parametrize("wait", ["poll", "signal", "child"])
def test_a_retry_after_a_cutoff_is_refused(wait, limit):
    """The policy that the refusal names does the work."""

    async def test(node):
        reason = "never goes back past work" if wait == "child" else "whose end has passed"
        assert reason in (await node.show("r")).retry_refusal
        with pytest.raises(UsageError, match="`retry_failed` starts it"):
            await node.retry("r")
        await node.start(day, wait, limit, id="r", policy="retry_failed")
        if wait == "signal":
            await node.signal("r", "file")
        assert (await node.wait("r")).status == "completed"

    after_failure(test, day, wait, limit)


@pytest.mark.long
def test_a_time_limit_starts_again():
    """So its retry is accepted."""

    async def test(node):
        assert not (await node.show("r")).retry_refusal
        await node.retry("r")
        assert (await node.wait("r")).status == "completed"

    after_failure(test, day, "poll", "sleep")


@pytest.mark.long
def test_the_refusal_for_a_child_names_its_top_level_run():
    """The id of a child takes no policy."""

    async def test(node):
        for run_id in ("r", "r/0/day"):
            refusal = (await node.show(run_id)).retry_refusal
            assert "`retry_failed` starts the top-level run r from" in refusal
        await node.start(month, id="r", policy="retry_failed")
        assert (await node.wait("r")).status == "completed"

    after_failure(test, month)
