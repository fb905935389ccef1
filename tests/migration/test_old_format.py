"""Nodes raise an old format at their start. That needs all of them, and outlasts a crash at each step."""

import asyncio
import subprocess
import sys
from contextlib import AsyncExitStack

import pytest

from raftoral.formats import WRITTEN
from tests.migration import three_nodes
from tests.migration.folders import has_everything, unpacked

pytestmark = [pytest.mark.rocksdb, pytest.mark.processes, pytest.mark.long]


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("step", three_nodes.STEPS)
def test_the_next_start_finishes_after_a_crash(step, tmp_path):
    """All three nodes die at once."""
    shown = unpacked("three", tmp_path)
    command = [sys.executable, "-m", three_nodes.__name__, step, tmp_path]
    assert subprocess.run(command, timeout=90, check=False).returncode == three_nodes.KILLED

    async def story():
        nodes = three_nodes.nodes_in(tmp_path)
        async with AsyncExitStack() as stack, asyncio.timeout(90):
            await asyncio.gather(*map(stack.enter_async_context, nodes))
            assert [(await node.status()).format for node in nodes] == [WRITTEN] * 3
            await has_everything(nodes[0], shown)

    asyncio.run(story())


@pytest.mark.release
def test_a_majority_waits_for_the_last_node(tmp_path, caplog):
    """The waiting nodes name it, and continue when it starts."""
    shown = unpacked("three", tmp_path)

    async def story():
        *early, late = three_nodes.nodes_in(tmp_path)
        async with AsyncExitStack() as stack, asyncio.timeout(90):
            starts = asyncio.gather(*map(stack.enter_async_context, early))
            while "does not respond: start it, or remove it" not in caplog.text:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            assert not starts.done()
            await asyncio.gather(starts, stack.enter_async_context(late))
            await has_everything(late, shown)

    asyncio.run(story())
