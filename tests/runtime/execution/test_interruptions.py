"""Attempts that end without an outcome are repeated five times in a row, and then the run parks."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    Compute,
    ContinueAsNew,
    Flow,
    Queue,
    ReceiveSignal,
    Registry,
    Saga,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
    remember,
)
from raftoral.replay.attempt_outcomes import step_outcomes
from raftoral.replay.history import decode
from raftoral.runtime.execution.driver import eviction
from tests.runtime.executors import run
from tests.runtime.takers import executing
from tests.runtime.virtual_node import virtual_node

SEEN = []
"""The number and the last heartbeat of each attempt."""


@activity("work", queue=Queue("heavy", concurrency=1))
async def work(how: str = "") -> None:
    """Run until it is stopped."""
    SEEN.append((current_attempt().attempt, current_attempt().last_heartbeat))
    current_attempt().heartbeat("half")
    if how == "progresses":
        for page in range(len(SEEN)):
            await remember(f"page-{page}", asyncio.sleep, 0)
    elif how == "cancels":
        asyncio.current_task().cancel()
    await asyncio.sleep(100_000)


@activity("book")
async def book() -> None:
    """Succeed."""


@durable
def job(how: str) -> Flow[None]:
    """Take the step in one of several ways."""
    if how == "compensates":
        yield from Saga(trip())
    if how == "continues":
        yield from ReceiveSignal("go")
        yield from ContinueAsNew("")
    step = Compute("work", work, how)
    yield from step.at_most_once() if how == "once" else step


def trip() -> Flow[None]:
    """Fail after a step with a compensation."""
    yield from Compute("book", book).compensate(work, "")
    raise WorkflowFailed("Full")


@asynccontextmanager
async def started(how):
    """Yield a node with the run ``r``."""
    SEEN.clear()
    async with virtual_node(Registry(workflows=[job], activities=[work, book])) as node:
        await node.start_run(job, [how], id="r")
        yield node


async def lose_permit(node, times, after_s=3):
    """Let the lease end ``after_s`` seconds into each of the next attempts."""
    for _ in range(times):
        (executor,) = node.engine.executors.values()
        async with asyncio.timeout(60):
            while not executor.attempts_in_flight():  # noqa: ASYNC110 - virtual time
                await asyncio.sleep(0.5)
        await asyncio.sleep(after_s)
        (session,) = node.engine.services.permits._sessions.values()
        session._expire()
        await asyncio.sleep(0.5)


@pytest.mark.long
@run
async def test_five_lost_permits_park_a_run_until_it_is_resumed():
    """The count is in the history, each attempt gets the heartbeat, and a parked run can be cancelled."""
    async with started("") as node:
        await lose_permit(node, 5)
        reason = (await node.reaches("r", "parked")).reason
        assert reason.startswith(
            "work (work) was interrupted 5 times in a row: its node could not renew"
        )
        assert "process=True" in reason
        (executor,) = node.engine.executors.values()
        executor.reload()
        await asyncio.sleep(20)
        assert (await node.show("r")).reason == reason
        assert [(1, None), *((number, "half") for number in range(2, 6))] == SEEN

        await node.resume("r")
        await lose_permit(node, 5)
        await node.reaches("r", "parked")
        assert len(SEEN) == 10
        await node.cancel("r")
        await node.reaches("r", "cancelled")


@pytest.mark.long
@run
async def test_progress_renews_the_count():
    """Each attempt gets through one more part."""
    async with started("progresses") as node:
        await lose_permit(node, 7, after_s=1)
        assert (await node.show("r")).status == "running"


@pytest.mark.long
@run
async def test_a_compensation_is_never_parked():
    """It must finish some day."""
    async with started("compensates") as node:
        await lose_permit(node, 7, after_s=1)
        assert (await node.show("r")).status == "running"
        assert len(SEEN) == 7


@run
async def test_a_step_that_may_run_once_names_the_cause():
    """Its owner was not lost."""
    async with started("once") as node:
        await lose_permit(node, 1)
        await asyncio.sleep(1)
        (hold,) = (await node.show("r")).holds
        assert hold.in_doubt
        await node.resolve("r", "work", "fail")
        error = (await node.reaches("r", "failed")).error
        assert (error.name, len(SEEN)) == ("Interrupted", 1)
        assert error.message.startswith("its node could not renew its permit while it ran")


@run
async def test_an_activity_whose_task_is_always_cancelled_parks():
    """The first cancellation is not counted, since an application that exits causes one."""
    async with started("cancels") as node:
        assert (
            "something in the application cancelled its task"
            in (await node.reaches("r", "parked")).reason
        )
        assert len(SEEN) == 6


@pytest.mark.long
@run
async def test_a_run_from_before_the_time_was_set_back_parks_after_it_has_continued_as_new():
    """Its start is then later than all its events."""
    async with started("") as node:
        await node.cancel("r")
        node.clock.ahead_ms = 3_600_000
        await asyncio.sleep(70)
        await node.start_run(job, ["continues"], id="ahead")
        node.clock.ahead_ms = 0
        await asyncio.sleep(1)
        assert await node.set_time_back()
        await node.signal("ahead", "go")
        await lose_permit(node, 5)
        assert "interrupted 5 times" in (await node.reaches("ahead", "parked")).reason


@run
async def test_a_cancelled_step_that_loses_its_permit_has_an_unknown_outcome():
    """The pause has kept the cancellation from reaching its attempt."""
    async with started("") as node:
        await asyncio.sleep(1)
        await node.pause("r")
        await node.cancel("r")
        await lose_permit(node, 1, after_s=1)
        await node.resume("r")
        await node.reaches("r", "cancelled")
        assert step_outcomes(map(decode, (await node.history("r")).events)) == {"work": "unknown"}


@run
async def test_a_paused_run_is_not_evicted_while_only_its_owner_knows_of_an_attempt():
    """The first cancellation of a task leaves no event."""
    async with started("") as node:
        await asyncio.sleep(3)
        await node.pause("r")
        (executor,) = node.engine.executors.values()
        executing(executor.cached["r"].attempts["work"]).task.cancel()
        await asyncio.sleep(1)
        assert executor.cached["r"].core.is_evictable()
        assert not eviction._may_evict(executor.cached["r"])
        await node.cancel("r")
        await node.resume("r")
        await node.reaches("r", "cancelled")
        assert step_outcomes(map(decode, (await node.history("r")).events)) == {"work": "unknown"}
