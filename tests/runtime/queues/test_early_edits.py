"""An edit that follows the start of a node is not undone by that node's declaration."""

import asyncio

from raftoral import Queue, Registry
from raftoral.runtime.queues.declarations import Declarations
from tests.runtime.virtual_node import virtual_node
from tests.virtual import in_virtual_time


@in_virtual_time
async def test_an_edit_outlasts_a_slow_declaration(monkeypatch):
    """The declaration is made in the background."""
    declare = Declarations._declare

    async def slow(*arguments, **options):
        await asyncio.sleep(5)
        await declare(*arguments, **options)

    monkeypatch.setattr(Declarations, "_declare", slow)
    async with virtual_node(Registry(queues=[Queue("mails", concurrency=1)])) as node:
        await node.set_queue("mails", concurrency=0)
        await asyncio.sleep(10)
        assert [each.concurrency for each in await node.queues()] == [0]
