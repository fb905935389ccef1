"""What one step costs with default settings, counted instead of timed.

The node runs in one thread on a virtual clock, so the counts do not depend on the machine. If a change exceeds
a budget, make it cheaper, or raise the budget in the same commit and say why. ``pytest -s`` prints the counts.
"""

import asyncio
import gc
import itertools
import json
import random
import subprocess
import sys
from collections import Counter
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import pytest

import raftoral
from raftoral import (
    CallWorkflow,
    Compute,
    Flow,
    ForEach,
    Registry,
    Sleep,
    WorkflowFailed,
    activity,
    codec,
    durable,
)
from raftoral.ids import NodeId
from raftoral.interface.facade import RunCalls
from raftoral.machines.command_codec import Decoder
from raftoral.runtime.config import NodeConfig
from raftoral.runtime.control.sweeps.parked_starts import CHECK_EVERY_S
from raftoral.runtime.engine import Engine
from raftoral.runtime.environment import Environment
from raftoral.runtime.handlers import LocalTransport
from raftoral.storage.memory import MemoryBatch, MemoryDisk, MemoryNodeStore, MemoryView
from raftoral.transport.base import Local
from tests import virtual
from tests.harness.sim.stack.process import Unwatched
from tests.transport.memory import MemoryNetwork, MemoryTransport

RUNS, STEPS, TICK_S = 100, 10, 0.05
BUDGET = {"calls": 321, "decodes": 5, "keys written": 3, "scans": 0.4, "syncs": 0.02}
"""For each step of 100 runs in flight, with its share of starting and awaiting its run."""

IDLE_CALLS_MAX = 80
"""For each second and each group without work, on a node that is alone."""

PACKAGE = str(Path(raftoral.__file__).parent)
COUNTED = {
    function.__code__: what
    for what, functions in {
        "decodes": (
            codec.unpack_trusted,
            codec.unpack_first,
            codec.unpack_record,
            codec.unpack_tuple,
            Decoder.decode,
        ),
        "keys written": (MemoryBatch.put, MemoryBatch.delete, MemoryBatch.delete_range),
        "scans": (MemoryView.scan,),
    }.items()
    for function in functions
}


@activity("add")
async def add(total: int, more: int) -> dict:
    """Return a small map, as many activities do."""
    return {"total": total + more, "ok": True, "note": f"step {more}"}


@activity("fail", raises=ValueError)
async def fail() -> None:
    """Raise."""
    raise ValueError("no")


@durable
def chain() -> Flow[int]:
    """Take ten steps in a row."""
    total = 0
    for step in range(STEPS):
        total = (yield from Compute(f"s{step}", add, total, step))["total"]
    return total


def double(item: int) -> Flow[int]:
    """Take one step with a timeout."""
    return (yield from Compute("add", add, item, item).timeout("1m"))["total"]


@durable
def mixed() -> Flow[int]:
    """Use branches, a timer, a retry and a child."""
    doubled = yield from ForEach("items", [1, 2, 3], double, by=str)
    yield from Sleep("10ms")
    try:
        yield from Compute("fail", fail).retry(2, first="10ms")
    except WorkflowFailed:
        doubled.append(0)
    return sum(doubled) + (yield from CallWorkflow("child", chain))


class Clock:
    """The loop's virtual time."""

    def __init__(self, loop):
        self.monotonic = self.boottime = loop.time

    def wall(self):
        """Return milliseconds since 1970."""
        return 1_800_000_000_000 + int(self.monotonic() * 1_000)


class Alone(MemoryTransport):
    """A transport without peers."""

    def names_changed(self):
        """Do nothing."""


class Caller(RunCalls):
    """The methods of a node, for an engine on the caller's own loop."""

    _transport = None

    def __init__(self, engine, unique):
        self._transport = LocalTransport(lambda: engine, lambda work: work)
        self._unique = unique

    async def many(self, code, count, expected):
        """Run a workflow so many times at once."""
        results = await asyncio.gather(*(self.run(code) for _ in range(count)))
        assert results == [expected] * count


@asynccontextmanager
async def node(**settings):
    """Run one node with its disk in memory."""
    loop, numbers = asyncio.get_running_loop(), itertools.count()
    config = NodeConfig(data="a disk in memory", listen="127.0.0.1:7400", **settings)
    clock, store = Clock(loop), MemoryNodeStore()

    def unique():
        return f"{next(numbers):012}"

    transport = Alone(MemoryNetwork(clock.wall), Local("", NodeId(0), ""), config.listen)
    parts = Environment(
        clock, random.Random(1).randrange, unique, Unwatched(1e6), transport, lambda: store
    )
    registry = Registry(workflows=[chain, mixed], activities=[add, fail])
    engine = Engine(config, registry, loop, parts)
    try:
        await engine.start()
        await asyncio.sleep(2)
        yield Caller(engine, unique)
    finally:
        await engine.stop()


@contextmanager
def counting():
    """Count the calls of the package's named functions; a generator counts each time it is resumed."""
    counts = Counter()

    def seen(frame, event, _argument):
        code = frame.f_code
        if event != "call":
            return
        if code is MemoryDisk.write.__code__:
            counts["syncs"] += frame.f_locals["sync"]
        elif code in COUNTED:
            counts[COUNTED[code]] += 1
        # Whether a comprehension is a call depends on the release of Python.
        if code.co_filename.startswith(PACKAGE) and not code.co_name.startswith("<"):
            counts["calls"] += 1

    before = sys.getprofile()
    sys.setprofile(seen)
    try:
        yield counts
    finally:
        sys.setprofile(before)


def test_a_step_stays_within_its_budget():
    """The first hundred runs only warm the caches."""

    async def main():
        async with node() as caller:
            await caller.many(chain, RUNS, 45)
            await asyncio.sleep(TICK_S)
            with counting() as counts:
                await caller.many(chain, RUNS, 45)
                await asyncio.sleep(TICK_S)  # What the machines wrote goes to the disk now.
        costs = {what: counts[what] / (RUNS * STEPS) for what in BUDGET}
        print(costs)
        assert all(costs.values()), f"something is not counted any more: {costs}"
        assert {what: cost for what, cost in costs.items() if cost > BUDGET[what]} == {}

    virtual.run(main())


@pytest.mark.long
def test_idle_groups_cost_next_to_nothing():
    """Eighty groups make few calls more than eight."""

    async def calls_a_second(groups):
        async with node(groups=groups) as caller:
            await caller.many(chain, 20, 45)
            await asyncio.sleep(CHECK_EVERY_S + 1)  # The start's deploy causes two passes.
            with counting() as counts:
                await asyncio.sleep(10)
        return counts["calls"] / 10

    async def main():
        few, many = await calls_a_second(8), await calls_a_second(80)
        print(few, many)
        assert (many - few) / 72 < IDLE_CALLS_MAX

    virtual.run(main())


async def print_garbage():
    """Print how many objects of each type only the cycle collector frees after runs of each workflow."""
    found = {}
    async with node() as caller:
        for code, expected in ((chain, 45), (mixed, 57)):
            await caller.many(code, 2, expected)
            gc.collect()
            gc.set_debug(gc.DEBUG_SAVEALL)
            await caller.many(code, 10, expected)
            await asyncio.sleep(0.1)
            gc.collect()
            found[code.name] = Counter(type(each).__name__ for each in gc.garbage)
            gc.set_debug(0)
            gc.garbage.clear()
    print(json.dumps(found))


@pytest.mark.release
def test_runs_leave_nothing_for_the_cycle_collector():
    """Each collection stops the whole application.

    It runs in a process of its own: the collector also finds what other tests and their threads release.
    """
    done = subprocess.run(
        [sys.executable, "-m", "tests.runtime.execution.test_budget"],
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert [*found] == ["chain", "mixed"]
    assert all(sum(garbage.values()) < 10 for garbage in found.values()), found


if __name__ == "__main__":
    virtual.run(print_garbage())
