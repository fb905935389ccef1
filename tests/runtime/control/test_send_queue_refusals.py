"""Messages that a group refuses for now are repeated, and delay no others."""

import asyncio

import pytest

from raftoral.machines import commands, send_queue
from raftoral.runtime.control.delivery.send_queues import BATCH_MAX, RETRY_MAX_S
from tests.runtime.control.send_queue_refusals import Refusing
from tests.virtual import run

BACKLOGS = pytest.mark.parametrize(
    ("count", "size"), [(1, 0), (10 * BATCH_MAX, 0), (10, 200_000)], ids=["one", "many", "large"]
)


async def with_backlog(count, size):
    """Return a world in which the delay between retries has reached its maximum."""
    world = Refusing()
    world.blocked = {world.post(f"r{number}", size) for number in range(count)}
    await asyncio.sleep(60)
    return world


@pytest.mark.sampled
@BACKLOGS
def test_a_new_message_is_delivered_at_once(count, size):
    """The refused ones cost one entry per delay, and each arrives once when the group accepts it."""

    async def main():
        world = await with_backlog(count, size)
        before = world.batches
        await asyncio.sleep(10 * RETRY_MAX_S)
        assert world.batches - before == 10
        number = world.post("other")
        await asyncio.sleep(0.01)
        assert world.accepted == [number]
        world.blocked.clear()
        await asyncio.sleep(RETRY_MAX_S)
        assert sorted(world.accepted) == [*range(1, number + 1)]
        assert not send_queue.count(world.state(1))

    run(main())


@pytest.mark.sampled
@BACKLOGS
@pytest.mark.parametrize("position", [0, 0.5, 0.99])
def test_an_earlier_message_to_the_same_run_is_sent_first(count, size, position):
    """It is not overtaken only because its retry was not due."""

    async def main():
        world, target = await with_backlog(count, size), int(count * position)
        world.blocked.remove(target + 1)
        number = world.post(f"r{target}")
        await asyncio.sleep(0.01)
        assert world.accepted == [target + 1, number]

    run(main())


class SlowToRecord(Refusing):
    """One group that rejects its first message permanently, and takes a minute to record that."""

    async def propose(self, group, command):
        """Delay the record, and turn a temporary refusal into a permanent one."""
        if commands.RefuseStart.tag.encode() in command:
            await asyncio.sleep(60)
        result = await super().propose(group, command)
        is_refused = result == ["ok", [["refused", "unavailable", "not yet"]]]
        return ["ok", [["refused", "usage", "never"]]] if is_refused else result


def test_recording_a_refusal_delays_no_other_message():
    """The refused message stays in the send queue until its record exists."""

    async def main():
        world = SlowToRecord()
        world.blocked = {world.post("r")}
        await asyncio.sleep(1)
        number = world.post("other")
        await asyncio.sleep(0.01)
        assert (world.accepted, send_queue.count(world.state(1))) == ([number], 1)
        await asyncio.sleep(61)
        assert (len(world.logs[1].settled), send_queue.count(world.state(1))) == (1, 0)

    run(main())
