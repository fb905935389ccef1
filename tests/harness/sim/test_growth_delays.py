"""Messages that are delayed past a growth, on one node in virtual time. Each story catches a planted bug."""

import asyncio
from unittest.mock import patch

import pytest

from raftoral import CallWorkflow, ForEach, Registry, durable
from raftoral.machines import commands, execution, keyspace, send_queue
from raftoral.machines.placement import owned_slots
from raftoral.runtime.control.delivery import forwarding
from raftoral.runtime.control.delivery.send_queues import _Lane, _SendQueue
from tests import virtual
from tests.runtime.virtual_node import virtual_node

pytestmark = pytest.mark.long

IDS = [f"order-{number}" for number in range(6)]


@durable
def kept():
    """End at once."""
    yield from ()


@durable(retention="5s", id_retention="5s")
def brief():
    """End at once, and expire."""
    yield from ()


@durable
def parent(count: int):
    """Call a child that stays, and others that expire."""
    yield from CallWorkflow("first", kept)
    yield from ForEach("then", range(count), lambda _: CallWorkflow("child", brief))


async def _ids(node):
    return sorted(each.id for each in await node.list())


async def _nothing(*_):
    pass


async def late_starts(node):
    """A deposed leader sends the starts of children that have expired since; return those that run again."""
    held, read = {}, _Lane._next_batch

    def next_batch(lane):
        held.update(batch := read(lane))
        return batch

    with patch.object(_Lane, "_next_batch", next_batch):
        await node.run(parent, 6)
    await asyncio.sleep(25)
    before, services = await _ids(node), node.engine.services
    source = services._send_queues._led[1]
    # No low-water mark has reached the new group, and the sender has yet to learn that its messages are done.
    with (
        patch.object(_SendQueue, "_report_low_mark", _nothing),
        patch.object(_SendQueue, "low", return_value=min(held)),
    ):
        await node.grow_groups(2)
        for number, message in held.items():
            if await services.routing.find_group(run_id := send_queue.receiver_of(message)) == 2:
                lane = _Lane(source, 2)
                lane.close()
                lane.put(number, run_id, is_new=True)
                with patch.object(lane, "_next_batch", return_value=[(number, message)]):
                    await lane._send_batch()
    return [each for each in await _ids(node) if each not in before]


async def late_slots(node):
    """The first command of a group arrives again after its seal; return the ids that it then creates again."""
    await node.grow_groups(2)
    for each in IDS:
        await node.run(kept, id=each)
    routing = node.engine.services.routing
    await routing.propose(1, commands.OwnSlots(owned_slots((1,), 1)).encode())
    routing.locator._left.clear()  # As on any other node.
    for each in IDS:
        await node.run(kept, id=each)
    listed = await _ids(node)
    return [each for each in IDS if listed.count(each) != 1]


async def late_deletions(node):
    """The child that a deletion is addressed to expires, so its id leaves; return the runs that remain."""
    for each in IDS:
        await node.run(parent, 1, id=each)
    await node.grow_groups(4)
    send, until = _Lane._send_batch, asyncio.create_task(asyncio.sleep(25))

    async def send_late(lane):
        await until
        return await send(lane)

    with patch.object(_Lane, "_send_batch", send_late):
        await asyncio.gather(until, *map(node.delete, IDS), return_exceptions=True)
    await asyncio.sleep(2)
    return await _ids(node)


def _erase_seal(context, command):
    context.txn.put(keyspace.SLOT_MAP, command.bitmap)
    return ["ok"]


def _route_by_id(routing, _number, message):
    return forwarding.Route(to := send_queue.receiver_of(message), routing.locator.chain(to))


@pytest.mark.parametrize(
    ("story", "bug"),
    [
        (late_starts, patch.object(_Lane, "_drop_done", _nothing)),
        (late_slots, patch.dict(execution._HANDLERS, {commands.OwnSlots: _erase_seal})),
        (late_deletions, patch.object(forwarding, "route_of", _route_by_id)),
    ],
)
def test_a_late_message_does_harm_only_with_a_planted_bug(story, bug):
    """No run starts twice, and none survives its deletion."""

    async def harm():
        async with virtual_node(Registry(workflows=[kept, brief, parent])) as node:
            return await story(node)

    async def main():
        assert await harm() == []
        with bug:
            assert await harm()

    virtual.run(main())
