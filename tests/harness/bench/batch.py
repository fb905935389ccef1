"""Batch work on one node: the cost of a child, a restart among sleeping runs, and a backlog in a queue.

``python -m tests.harness.bench.batch [--against PYTHON] [children] [restart] [backlog]``. Each measurement is a
process of its own that uses only the public API, so that the Python of another release can run it in turn.
"""

import argparse
import asyncio
import gc
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from raftoral import (
    CallWorkflow,
    Compute,
    Flow,
    ForEach,
    Node,
    Queue,
    Registry,
    Sleep,
    activity,
    durable,
)

CHILDREN = 1_000
SHAPES = {
    "one parent, 10 at a time": 10,
    "one parent, 100 at a time": 100,
    "100 parents at a time": 0,
}
SLEEPERS = (10_000, 100_000)
DUE, DUE_AFTER_S = 12, 15
BACKLOG = 20_000
CLOSED = Queue("closed", concurrency=0)
FIRED = []
"""The CPU time and the monotonic time at which each due run took its step."""


@activity("echo")
async def echo(number: int) -> int:
    """Return the argument."""
    return number


@activity("fire")
async def fire() -> None:
    """Note the time."""
    FIRED.append((time.process_time(), time.monotonic()))


@durable
def child(number: int) -> Flow[int]:
    """Take one step."""
    return (yield from Compute("echo", echo, number))


@durable
def parent(count: int, limit: int) -> Flow[None]:
    """Call children."""
    yield from ForEach("each", range(count), lambda n: CallWorkflow("child", child, n), limit=limit)


@durable
def single(number: int) -> Flow[int]:
    """Call one child."""
    return (yield from CallWorkflow("child", child, number))


@durable
def reminder(span: str) -> Flow[None]:
    """Sleep, and take a step."""
    yield from Sleep(span)
    yield from Compute("fire", fire)


@durable
def queued(number: int) -> Flow[int]:
    """Wait for a permit."""
    return (yield from Compute("echo", echo, number).queue(CLOSED))


# ------------------------------------------------------------------ in a process of its own
def _node(folder):
    registry = Registry(
        workflows=[child, parent, single, reminder, queued], activities=[echo, fire]
    )
    return Node(registry, data=folder, listen="127.0.0.1:0")


async def _each(numbers, work, at_once=100):
    left = iter(numbers)

    async def some():
        for number in left:
            await work(number)

    await asyncio.gather(*(some() for _ in range(at_once)))


async def children(folder, limit):
    """Return the CPU milliseconds for each child, with its share of the parents. Limit 0 gives each its own parent."""
    async with _node(folder) as node:
        await node.run(parent, 30, 30)
        started = time.process_time()
        if limit:
            await node.run(parent, CHILDREN, limit)
        else:
            await _each(range(CHILDREN), lambda number: node.run(single, number))
        await asyncio.sleep(1)  # Work that was put off counts too.
        return (time.process_time() - started) / CHILDREN * 1_000


async def fill(folder, first, end):
    """Start more sleeping runs, and some whose timers are due soon after the node has stopped."""
    async with _node(folder) as node:
        await _each(
            range(first, end), lambda n: node.start(reminder, "14d", id=f"sleeper-{n}"), 200
        )
        await _each(
            range(DUE), lambda n: node.start(reminder, f"{DUE_AFTER_S}s", id=f"urgent-{end}-{n}")
        )
        await asyncio.sleep(2)
    assert not FIRED, "the node took too long to stop"


async def restart(folder, spawned_at):
    """Return the seconds until the last due timer has fired: CPU and wall, of the process and then of the node."""
    imported = time.process_time(), time.monotonic()
    async with _node(folder):
        while len(FIRED) < DUE:  # noqa: ASYNC110 - the times are taken in the activity
            await asyncio.sleep(0.2)
    cpu, wall = FIRED[-1]
    return cpu, wall - spawned_at, cpu - imported[0], wall - imported[1]


async def backlog(folder):
    """Return the megabytes of resident memory that the runs in the queue add."""
    async with _node(folder) as node:
        await node.run(child, 0)
        before = _resident()
        await _each(range(BACKLOG), lambda number: node.start(queued, number))
        while sum(each.waiting for each in await node.queues()) < BACKLOG:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        await asyncio.sleep(3)
        return (_resident() - before) / 1e6


def _resident():
    gc.collect()
    lines = Path("/proc/self/status").read_text(encoding="utf-8").splitlines()
    return 1024 * next(int(line.split()[1]) for line in lines if line.startswith("VmRSS"))


# ------------------------------------------------------------------ the driver
def _measure(python, part, folder, *args):
    command = [python, "-P", __file__, "--part", json.dumps([part.__name__, folder, *args])]
    return json.loads(
        subprocess.run(command, check=True, stdout=subprocess.PIPE, cwd=folder + "/..").stdout
    )


def _measure_anew(python, part, *args):
    with tempfile.TemporaryDirectory() as folder:
        return _measure(python, part, folder, *args)


def _report_children(pythons, rounds):
    for shape, limit in SHAPES.items():
        figures = [
            [_measure_anew(each, children, limit) for each in pythons] for _ in range(rounds)
        ]
        costs = ", ".join(f"{median(side):.2f} ms" for side in zip(*figures, strict=True))
        ratio = median(each[0] / each[-1] for each in figures)
        print(f"CPU for a child, {shape}: {costs}; ratio {ratio:.2f}", flush=True)


def _report_restart(pythons, _rounds):
    labels = ("CPU of the process", "wall of the process", "CPU of the node", "wall of the node")
    for python in pythons:
        figures = []
        with tempfile.TemporaryDirectory() as folder:
            for first, end in zip((0, *SLEEPERS), SLEEPERS, strict=False):
                _measure(python, fill, folder, first, end)
                time.sleep(DUE_AFTER_S)
                figures.append(_measure(python, restart, folder, time.monotonic()))
        print(f"until due timers fire among {SLEEPERS[0]:,} and {SLEEPERS[1]:,} runs, {python}:")
        for label, few, many in zip(labels, *figures, strict=True):
            print(f"  {label}: {few:.2f} s, {many:.2f} s; ratio {many / few:.2f}", flush=True)


def _report_backlog(pythons, _rounds):
    added = ", ".join(f"{_measure_anew(each, backlog):.0f} MB" for each in pythons)
    print(f"{BACKLOG:,} runs that wait for a permit add {added}", flush=True)


def main():
    """Print the figures of this Python, each followed by that of the other."""
    reports = {"children": _report_children, "restart": _report_restart, "backlog": _report_backlog}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="|".join(reports))
    parser.add_argument("--against", metavar="PYTHON")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--part", type=json.loads, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.part:
        print(json.dumps(asyncio.run(globals()[args.part[0]](*args.part[1:]))))
        return
    for name in args.names or reports:
        reports[name]([sys.executable, *filter(None, [args.against])], args.rounds)


if __name__ == "__main__":
    main()
