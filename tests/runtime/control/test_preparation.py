"""A start that fails or is slow to prepare delays only the later messages to its run."""

import asyncio
import logging
from collections import Counter
from random import Random

import pytest

from raftoral.codec import pack
from raftoral.errors import CodecFailed, Unavailable
from raftoral.machines import send_queue
from raftoral.machines.children import lineage
from raftoral.machines.context import CommandContext
from raftoral.runtime.control.delivery.preparation import BATCH_WAIT_S
from raftoral.runtime.control.delivery.send_queues import BATCH_MAX, RETRY_MAX_S
from tests.runtime.control.send_queue_refusals import Refusing
from tests.virtual import run

CAUSES = pytest.mark.parametrize(
    ("seconds", "error"),
    [(0, CodecFailed("no key")), (0, KeyError("bug")), (10, Unavailable("no leader"))],
    ids=["missing key", "unexpected", "timeout"],
)
COUNTS = pytest.mark.parametrize("count", [1, 3 * BATCH_MAX])


@pytest.fixture(autouse=True)
def without_parents(monkeypatch):
    """Let these starts inherit nothing, since no run sends them."""
    monkeypatch.setattr(lineage, "of_start", lambda *_: "")


class Failing(Refusing):
    """One group. The starts of the runs in ``broken`` take ``seconds``, and then raise ``error`` if there is one."""

    def __init__(self, seconds, error):
        super().__init__()
        self.seconds, self.error, self.broken, self.attempts = seconds, error, set(), Counter()

    def begin(self, run_id, *, broken=True):
        """Send a start, and return its number."""
        if broken:
            self.broken.add(run_id)
        message = send_queue.Begin(run_id, b"", "flow", 0, pack({}))
        number = send_queue.post(CommandContext(self.state(1), 0, 0), message)
        self.leaders[1].poll(1)
        return number

    async def from_stored(self, run_id, *args, **options):
        """Resolve a start."""
        self.attempts[run_id] += 1
        if run_id in self.broken:
            await asyncio.sleep(self.seconds() if callable(self.seconds) else self.seconds)
            if self.error and run_id in self.broken:
                raise self.error
        return await super().from_stored(run_id, *args, **options)


@pytest.mark.long
@CAUSES
@COUNTS
def test_other_messages_pass_and_later_ones_to_its_run_wait(seconds, error, count, caplog):
    """Everything arrives once after the repair, and a cause that is no routine is logged once."""

    async def main():
        world = Failing(seconds, error)
        starts = [world.begin(f"r{number}") for number in range(count)]
        later = [world.post(f"r{number}") for number in range(count)]
        others = [world.begin("fine", broken=False), world.post("other")]
        await asyncio.sleep(4 * BATCH_WAIT_S + 0.1)
        assert world.accepted == others
        await asyncio.sleep(120)
        for number in range(20):
            others.append(world.post(f"other{number}"))
            await asyncio.sleep(0.01)
            assert world.accepted == others
            await asyncio.sleep(1)
        assert max(world.attempts.values()) < 100
        world.broken.clear()
        await asyncio.sleep(seconds + 2 * RETRY_MAX_S)
        assert sorted(world.accepted) == sorted(starts + later + others)
        for start, message in zip(starts, later, strict=True):
            assert world.accepted.index(start) < world.accepted.index(message)
        assert not send_queue.count(world.state(1))

    run(main())
    logged = [each for each in caplog.records if each.levelno >= logging.WARNING]
    assert len(logged) == (type(error) is not Unavailable)


@pytest.mark.long
def test_slow_starts_are_delivered_while_more_keep_coming():
    """Each takes longer than a batch waits, and they arrive faster than batches are sent."""

    async def main():
        world = Failing(3 * BATCH_WAIT_S, None)
        for number in range(1_500):
            world.begin(f"r{number}")
            await asyncio.sleep(BATCH_WAIT_S / BATCH_MAX / 1.5)
        assert len(world.accepted) > 2 * BATCH_MAX
        await asyncio.sleep(20)
        assert sorted(world.accepted) == [*range(1, 1_501)]
        assert max(world.attempts.values()) <= 2

    run(main())


@CAUSES
def test_a_dropped_start_releases_its_run_and_a_former_leader_stops(seconds, error):
    """No task is left after either."""

    async def main():
        world = Failing(seconds, error)
        dropped, later, _ = world.begin("a"), world.post("a"), world.begin("b")
        await asyncio.sleep(7)
        send_queue.drop(world.state(1), dropped)
        await asyncio.sleep(RETRY_MAX_S)
        assert world.accepted == [later]
        world.begin("c")
        await asyncio.sleep(BATCH_WAIT_S / 2)
        world.close()
        await asyncio.sleep(0.01)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    run(main())


@pytest.mark.in_ci(2)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(30))
def test_each_run_gets_its_messages_once_and_in_order(seed):
    """Starts fail, are slow and recover at random."""

    async def main():
        chance, sent = Random(seed), {}
        world = Failing(lambda: chance.choice([0, 0.01, 0.4, 0.6, 10]), Unavailable("no leader"))
        for _ in range(400):
            run_id = f"r{chance.randrange(40)}"
            is_start = chance.random() < 0.5
            number = (
                world.begin(run_id, broken=chance.random() < 0.3)
                if is_start
                else world.post(run_id)
            )
            sent.setdefault(run_id, []).append(number)
            world.broken.discard(f"r{chance.randrange(80)}")
            if chance.random() < 0.1:
                await asyncio.sleep(chance.choice([0, 0.01, 1, 6]))
        world.broken.clear()
        await asyncio.sleep(120)
        for numbers in sent.values():
            assert [each for each in world.accepted if each in numbers] == numbers

    run(main())
