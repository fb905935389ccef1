"""A key shows its events, and says that no run has received one only if that is certain."""

import asyncio

import pytest

from raftoral import InvalidInput
from raftoral.formats import FEATURES, NEWEST
from raftoral.interface.operations.runs import KeptEvents
from raftoral.runtime.redaction import redact
from tests.runtime.control.asks import virtual
from tests.runtime.control.test_topics import (
    HUB,
    NOTES,
    publish,
    registry,
    ship,
    sleeper,
    started,
)
from tests.runtime.virtual_node import virtual_node


async def kept(node, hub=HUB, **options):
    """Return the events of a key, once they have been delivered."""
    await asyncio.sleep(0.5)
    return (await node._perform(KeptEvents(hub, **options))).kept


def fates(event):
    """Return what a page shows of an event's deliveries."""
    return event.is_unreceived, {each.run: each.state for each in event.deliveries}


@virtual
async def test_an_event_is_traced_to_the_runs_that_got_it():
    """That outlasts their subscriptions. What a deleted run has done with it is unknown."""
    async with virtual_node(registry()) as node:
        await publish(node, 1)
        assert [*map(fates, await kept(node))] == [(True, {})]
        await started(node, sleeper, id="late")
        assert [*map(fates, await kept(node))] == [(True, {"late": "unread"})]
        await node.terminate("late")
        await (await started(node, ship)).result("1m")
        assert [*map(fates, await kept(node))] == [(False, {"late": "unread", "r": "received"})]
        await node.delete("r")
        assert [*map(fates, await kept(node))] == [(False, {"late": "unread", "r": ""})]


@virtual
async def test_an_event_names_only_its_first_runs():
    """A further one may have received it."""
    async with virtual_node(registry()) as node:
        await publish(node, 1)
        for number in range(4):
            await node.start(sleeper, id=f"r{number}")
        await asyncio.sleep(0.5)
        await publish(node, 2)
        shown = [(len(e.deliveries), e.has_more, e.is_unreceived) for e in await kept(node)]
        assert shown == [(3, True, False)] * 2


@virtual
async def test_events_are_paged_found_and_hidden():
    """A brief list leaves out large payloads."""
    async with virtual_node(registry()) as node:
        await publish(node, 1, 2, 3)
        page = await kept(node, limit=2)
        page += await kept(node, before=page[-1].number)
        assert [each.payload for each in page] == [3, 2, 1]
        assert [each.payload for each in await kept(node, event_id="2")] == [2]
        assert [each.payload for each in redact(page)] == [None] * 3
        await node.publish(NOTES, "k", "x" * 5_000)
        (large,) = await kept(node, "topic.order.noted:k", brief=True)
        assert (large.payload, large.omitted_bytes > 5_000) == (None, True)
        with pytest.raises(InvalidInput, match="not the run of a topic's key"):
            await kept(node, "order-1")


@virtual
async def test_an_event_from_before_the_upgrade_is_never_marked(monkeypatch):
    """It has no record of its runs."""
    async with virtual_node(registry()) as node:
        with monkeypatch.context() as earlier:
            earlier.setitem(FEATURES, "traced_events", NEWEST + 1)
            await publish(node, 1)
            view = await node._perform(KeptEvents(HUB))
            assert (view.events, view.kept) == (1, [])
        assert [*map(fates, await kept(node))] == [(False, {})]
