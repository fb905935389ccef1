"""A parked run lets its schedule continue, and takes its turn once it is repaired."""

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
        f"sleep 1s\nlet share = 1 // {divisor}\ncompute work()\n}}"
    )


@pytest.mark.parametrize("repair", ["amend", "migrate"])
@in_virtual_time
async def test_each_time_during_a_bug_gets_a_run(repair):
    """The repaired runs do not overlap, and a resume or a cancellation does not block the schedule."""
    SEEN.clear()
    async with virtual_node(Registry(activities=[work])) as node:
        await node.deploy(source(1, "n"))
        await node.put_schedule("s", "job", [0], when="every 1m")
        await asyncio.sleep(125)
        first, second = sorted(run.id for run in await node.list())[:2]
        await node.resume(first)
        await node.cancel(second)
        await asyncio.sleep(185)
        parked = await node.list(status="parked")
        assert len(parked) >= 4
        if repair == "amend":
            await node.amend(
                *compiled(source(1, "(n + 1)")), (await node.definition("job", 1)).meaning_hash
            )
        else:
            await node.deploy(source(2, "(n + 1)"))
            for run in parked:
                await node.migrate(run.id, 2)
        for run in parked:
            await node.reaches(run.id, "completed", 100)
        fired = (await node.schedule("s")).fired
        await asyncio.sleep(60)
        assert (await node.schedule("s")).fired > fired
        assert max(SEEN) == 1


@in_virtual_time
async def test_a_run_that_no_node_can_execute_blocks_no_later_time():
    """Here its activity is missing."""
    async with virtual_node(Registry()) as node:
        await node.deploy(source(1, "(n + 1)"))
        await node.put_schedule("s", "job", [0], when="every 1m")
        await asyncio.sleep(245)
        assert len(await node.list(status="parked")) >= 3
        assert (await node.schedule("s")).left_out == 0
