"""A node that stops commits the results of its last attempts."""

import asyncio
from unittest.mock import patch

from raftoral import Compute, Registry, activity, durable
from raftoral.machines.records import runs
from raftoral.runtime.group_port import GroupPort
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node


@activity("pay")
async def pay() -> None:
    """Take two seconds."""
    await asyncio.sleep(2)


@durable
def payment():
    """Pay at most once."""
    yield from Compute("pay", pay).at_most_once()


@run
async def test_a_result_waits_for_an_election():
    """The group has no leader when the last attempt ends, and for a second afterwards."""
    async with virtual_node(Registry(workflows=[payment], activities=[pay])) as node:
        await node.start(payment, id="r")
        await asyncio.sleep(1)
        loop, submit = asyncio.get_running_loop(), GroupPort.submit
        with (
            patch.object(GroupPort, "connected", lambda _port: False),
            patch.object(GroupPort, "submit", lambda *args: loop.call_later(1, submit, *args)),
        ):
            await node.engine.wind_down()
        (group,) = node.engine.executors
        assert runs.find(node.engine.host.groups[group].state, "r").status == "completed"
