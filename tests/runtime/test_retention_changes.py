"""Which runs a change of the node's retention affects."""

import asyncio

import pytest

from raftoral import ContinueAsNew, ReceiveSignal, Registry, durable
from raftoral.runtime.control.starts import Starts
from tests.runtime.virtual_node import virtual_node
from tests.virtual import run

SHORT_MS, LONG_MS = 5_000, 3_600_000


@durable
def visit(again: bool):
    """Wait for a signal, and end in the next generation."""
    if again:
        yield from ReceiveSignal("go")
        yield from ContinueAsNew(False)


@pytest.mark.long
@pytest.mark.parametrize(
    ("before", "after", "kept"), [(SHORT_MS, LONG_MS, "new"), (LONG_MS, SHORT_MS, "old")]
)
def test_a_run_keeps_the_retention_of_its_start(before, after, kept, monkeypatch):
    """Also in a generation that starts after the change."""

    async def main():
        async with virtual_node(Registry(workflows=[visit])) as node:
            monkeypatch.setattr(Starts, "retention", lambda *_: (before, LONG_MS))
            await node.start(visit, True, id="old")
            monkeypatch.setattr(Starts, "retention", lambda *_: (after, LONG_MS))
            await node.start(visit, False, id="new")
            await node.signal("old", "go")
            await node.reaches("old", "completed")
            await asyncio.sleep(25)
            assert [each.id for each in await node.list()] == [kept]

    run(main())
