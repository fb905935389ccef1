"""A parked run blocks its schedule, which catches up after the repair."""

import asyncio

import pytest

from raftoral import Registry, activity
from tests.runtime.virtual_node import compiled, virtual_node
from tests.virtual import in_virtual_time

WORKING, SEEN = [], []


@activity("work")
async def work() -> None:
    """Note how many jobs run at once."""
    WORKING.append(1)
    SEEN.append(len(WORKING))
    await asyncio.sleep(3)
    WORKING.pop()


def source(version, divisor):
    """Return a job that has a bug if ``divisor`` is ``n``."""
    return (
        f"activity work()\nworkflow job version {version} (n: int) {{\n"
        f"compute work()\nlet share = 1 // {divisor}\n}}"
    )


PARENT = "workflow nightly version 1 (n: int) {\ncall job(n)\n}"


@pytest.mark.parametrize("overlap", ["skip", "buffer_one"])
@pytest.mark.parametrize("workflow", ["job", "nightly"])
@in_virtual_time
async def test_each_time_during_a_bug_gets_its_run_after_the_repair(workflow, overlap):
    """No later run repeats what the parked run or child has done so far."""
    SEEN.clear()
    async with virtual_node(Registry(activities=[work])) as node:
        await node.deploy(source(1, "n") + "\n" + PARENT)
        await node.put_schedule("s", workflow, [0], when="every 1m", overlap=overlap)
        await asyncio.sleep(310)
        assert (SEEN, len(await node.list(status="parked"))) == ([1], 1)
        old = await node.definition("job", 1)
        await node.amend(*compiled(source(1, "(n + 1)")), old.meaning_hash)
        await asyncio.sleep(40)
        schedule = await node.schedule("s")
        assert (schedule.fired >= 5, schedule.left_out, max(SEEN)) == (True, 0, 1)
        assert not await node.list(status="parked")


@pytest.mark.parametrize("overlap", ["cancel_other", "terminate_other"])
@in_virtual_time
async def test_a_stale_parked_run_is_stopped_like_any_other(overlap):
    """So parked runs do not pile up."""
    async with virtual_node(Registry(activities=[work])) as node:
        await node.deploy(source(1, "n"))
        await node.put_schedule("s", "job", [0], when="every 1m", overlap=overlap)
        await asyncio.sleep(250)
        assert len(await node.list(status="parked")) <= 1 < len(await node.list())


@in_virtual_time
async def test_a_run_that_no_node_can_execute_loses_no_time():
    """Here its activity is missing. A window for catching up still applies."""
    async with virtual_node(Registry()) as node:
        await node.deploy(source(1, "(n + 1)"))
        await node.put_schedule("all", "job", [0], when="every 1m")
        await node.put_schedule("none", "job", [0], when="every 1m", catch_up="0s")
        await asyncio.sleep(250)
        for run in await node.list(status="parked"):
            await node.terminate(run.id)
        await asyncio.sleep(1)
        assert (await node.schedule("all")).left_out == 0
        assert (await node.schedule("all")).fired == 2
        assert (await node.schedule("none")).left_out >= 2
