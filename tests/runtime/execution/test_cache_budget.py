"""The memory budget of waiting runs."""

import asyncio
import tracemalloc
from dataclasses import dataclass

import pytest

from raftoral import Checkpoint, Flow, Node, ReceiveSignal, durable
from raftoral.errors import UsageError
from raftoral.replay.history import RunEnded
from raftoral.runtime.execution.driver.cache_budget import IDLE_S, MB
from raftoral.runtime.execution.driver.object_sizes import estimate_size
from tests.runtime.executors import cluster, end, registry, run

TABLE = [str(number) for number in range(20_000)]


@dataclass
class Row:
    """An item with a shared and an own field."""

    header: bytes
    text: str


@pytest.mark.sampled
@pytest.mark.parametrize(
    "build",
    [
        lambda: [f"a{n},b{n},c{n}".split(",") for n in range(3_000)],
        lambda: {n + 1_000: {"text": str(n) * 50} for n in range(3_000)},
        lambda: [bytes(MB), *map(str, range(3_000))],
        lambda: [*map(str, range(3_000)), bytes(MB)],
        lambda: [Row(header, str(n) * 100) for header in [bytes(MB)] for n in range(3_000)],
        lambda: [[[str(n) * 9 for n in range(20)] for _ in range(20)] for _ in range(20)],
        lambda: [
            [[[str(n) * 90 for n in range(8)] for _ in range(8)] for _ in range(8)]
            for _ in range(20)
        ],
    ],
)
def test_an_estimate_is_close_to_what_was_allocated(build):
    """Neither an outlier nor a shared item misleads the sample, and a module's table does not count."""

    def waiting(_table):
        value = build()
        yield len(value)

    generator = waiting(TABLE)
    tracemalloc.start()
    next(generator)
    allocated, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert estimate_size(generator) == pytest.approx(allocated, rel=0.3)


@durable
def hold(size: int, steps: int = 0) -> Flow[int]:
    """Keep some bytes until a signal arrives."""
    data = b"x" * size
    for number in range(steps):
        yield from Checkpoint(f"c{number}", number)
    yield from ReceiveSignal("go")
    return len(data)


@pytest.mark.long
@run
async def test_waiting_runs_stay_within_the_budget_also_during_a_restart():
    """The restart replays each run once, and evicted runs still receive their signals."""
    async with cluster(registry(hold)) as made:
        [member], ids = made.members, [f"r{number}" for number in range(20)]
        for run_id in ids:
            made.start(run_id, hold, size=MB, steps=1)
        await asyncio.sleep(1)
        member.restart(made)
        executor, peaks = member.executor, []
        executor._budget.bytes_max, load = 5 * MB, executor._load_run
        executor._load_run = lambda run_id: (peaks.append(len(executor.cached)), load(run_id))[1]
        made.publish(member)
        await asyncio.sleep(1)
        assert (len(peaks), max(peaks), executor._budget.evictions) == (20, 4, 16)
        for run_id in ids:
            made.signal(run_id, "go", "1", None)
        await made.ended(*ids)
        assert [end(made, each) for each in ids] == [RunEnded("completed", MB)] * 20
        assert executor._budget.total == 0


@run
async def test_the_tick_weighs_runs_that_gave_no_sign_of_being_large():
    """Only one run exceeds the budget, and it does not displace the small ones."""
    async with cluster(registry(hold)) as made:
        executor = made.members[0].executor
        executor._budget.bytes_max = MB
        for run_id, size in [("small", 1), ("a", 2 * MB), ("b", 2 * MB), ("c", 2 * MB)]:
            made.start(run_id, hold, size=size)
        await asyncio.sleep(2 * IDLE_S)
        assert len(executor.cached) == 4
        executor._budget.tick()
        assert [*executor.cached] == ["small", "c"]


@pytest.mark.long
@run
async def test_short_runs_do_not_displace_a_long_one():
    """A message to it replays nothing, while one to a short run counts as a miss."""
    async with cluster(registry(hold), cached_runs_max=20) as made:
        made.start("long", hold, size=1, steps=300)
        for number in range(60):
            await asyncio.sleep(0.1)
            made.start(f"r{number}", hold, size=1, steps=1)
        for run_id, misses in [("long", 0), ("r0", 1)]:
            made.signal(run_id, "go", "1", None)
            await made.ended(run_id)
            assert made.members[0].attempts.counters.cache_misses == misses


@pytest.mark.parametrize("value", [0, 1.5, "1GB", True])
def test_the_budget_is_a_whole_number_of_megabytes(value):
    """Anything else is refused before the node starts."""
    with pytest.raises(UsageError, match="--cache-mb must"):
        Node(data=":memory:", cache_mb=value)
