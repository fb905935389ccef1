"""Which times a backfill starts, and what it does with those that have had a run."""

import asyncio
from datetime import UTC, datetime

import pytest

from raftoral import (
    ReceiveSignal,
    Registry,
    ResultExpired,
    Sleep,
    UnknownRun,
    WorkflowFailed,
    durable,
)
from raftoral.machines.children import lineage
from raftoral.machines.records import runs
from tests import virtual
from tests.runtime.virtual_node import virtual_node


@durable(retention="5s", id_retention="5s")
def brief():
    """Free its id soon."""
    yield from Sleep("1ms")


@durable(retention="5s", id_retention="365d")
def lasting(fails: bool = False):
    """Lose its history soon, and keep its id."""
    yield from Sleep("1ms")
    if fails:
        raise WorkflowFailed("Late")


@durable
def waits():
    """Stay live."""
    yield from ReceiveSignal("go")


def on_node(test):
    """Run an async test with a node, in virtual time."""

    async def main():
        registry = Registry(workflows=[brief, lasting, waits])
        async with virtual_node(registry) as node, asyncio.timeout(400):
            await test(node)

    virtual.run(main())


def june(day):
    """Return midnight of a day in the past."""
    return datetime(2020, 6, day, tzinfo=UTC)


@pytest.mark.long
@pytest.mark.parametrize("overlap", ["skip", "allow"])
def test_a_time_whose_id_is_free_gets_a_new_lineage(overlap):
    """Also if the id retention has been raised, and the schedule was dropped meanwhile."""

    async def test(node):
        routing, seen = node.engine.services.routing, []
        due = (await node.put_schedule("s", brief, when="every 1s")).next_at
        await asyncio.sleep(2)
        at = datetime.fromtimestamp(due / 1000, UTC)
        for code in (brief, brief, lasting):
            await node.drop_schedule("s")
            await node.put_schedule("s", code, when="every 1s", overlap=overlap, end=at)
            (run_id,) = await node.backfill_schedule("s", at, at)
            seen.append(lineage.of_run(runs.find(routing.state(routing.group_of(run_id)), run_id)))
            await asyncio.sleep(35)
            with pytest.raises(UnknownRun if code is brief else ResultExpired):
                await node.show(run_id)
        assert (seen[0], len({*seen})) == ("schedule 0", 3)

    on_node(test)


@pytest.mark.warns("has no future time")
def test_a_backfill_ignores_the_start_and_the_end():
    """They bound only the schedule's own firings."""

    async def test(node):
        await node.put_schedule("s", lasting, when="0 0 * * *", start=june(10), end=june(11))
        started = await node.backfill_schedule("s", june(9), june(12))
        assert started == [f"s@2020-06-{day:02}T00:00:00Z" for day in (9, 10, 11, 12)]

    on_node(test)


@pytest.mark.long
@pytest.mark.parametrize("fails", [False, True])
def test_an_expired_failure_names_the_policy_that_runs_it_again(fails):
    """A completed run has no such policy."""

    async def test(node):
        await node.put_schedule("s", lasting, [fails], when="0 0 1 6 *")
        (run_id,) = await node.backfill_schedule("s", june(1), june(1))
        await asyncio.sleep(35)
        with pytest.raises(ResultExpired) as caught:
            await node.retry(run_id)
        assert ("`retry_failed`" in str(caught.value)) == fails
        if fails:
            await node.start(lasting, False, id=run_id, policy="retry_failed")
            assert (await node.wait(run_id)).status == "completed"

    on_node(test)


def test_a_pause_reports_the_runs_that_it_skips(caplog):
    """They were waiting for the live run."""

    async def test(node):
        await node.put_schedule("s", waits, when="every 10s", overlap="buffer_one")
        await asyncio.sleep(25)
        for _ in range(2):
            await node.pause_schedule("s")

    on_node(test)
    assert caplog.text.count("skips the runs that were waiting to start (1, up to") == 1


def test_concurrent_triggers_each_start_a_run():
    """They conflict neither with each other nor with backfills. Those with one time share its run."""

    async def test(node):
        before = await node.put_schedule("s", "waits", when="0 0 * * *")
        calls = [node.trigger_schedule("s", at=at) for at in [None, june(1)] * 12]
        *ids, _ = await asyncio.gather(*calls, node.backfill_schedule("s", june(1), june(2)))
        await asyncio.sleep(1)
        after = await node.schedule("s")
        assert (len({*ids}), after.fired, after.revision) == (13, 14, before.revision)

    on_node(test)
