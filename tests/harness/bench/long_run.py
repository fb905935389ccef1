"""A run of 19,000 events is restarted, migrated, forked and retried on a real node, beside another workflow."""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections import Counter
from contextlib import asynccontextmanager
from typing import Any

from raftoral import (
    Compute,
    Flow,
    Node,
    ReceiveSignal,
    Registry,
    Update,
    WorkflowFailed,
    activity,
    durable,
)

STEPS = 19_000
CALLS: Counter[int] = Counter()
SOURCE = """
activity post(line: int) -> int timeout 1m idempotent
workflow rwf version %d (steps: int) -> int {
  signal go()
  update ping() -> int
  for line in range(steps) { compute post(line) }
  await ping answer 1
  await ping answer 1
  await go
  compute last = post(%s)
  return last
}
"""


@activity("post")
async def post(line: int) -> int:
    """Count a call. A negative line fails."""
    if line < 0:
        raise WorkflowFailed("NoSuchLine")
    CALLS[line] += 1
    return line


def _lines(steps: int, last: int) -> Flow[int]:
    for line in range(steps):
        yield from Compute(f"post-{line}", post, line)
    yield from Update("ping")
    yield from Update("ping")
    yield from ReceiveSignal("go")
    return (yield from Compute("last", post, last))


@durable("python")
def first(steps: int) -> Flow[int]:
    """Fail at the last step."""
    return (yield from _lines(steps, -1))


@durable("python", version=2, since=2)
def second(steps: int) -> Flow[int]:
    """Still fail there."""
    return (yield from _lines(steps, -2))


@durable("python", version=3, since=3)
def third(steps: int) -> Flow[int]:
    """Complete."""
    return (yield from _lines(steps, steps))


@durable
def other() -> Flow[int]:
    """Take one step."""
    return (yield from Compute("post", post, STEPS + 1))


def measure() -> list[dict[str, Any]]:
    """Return the figures, one dict each."""
    figures: list[dict[str, Any]] = []
    for name in ("rwf", "python"):
        with tempfile.TemporaryDirectory() as folder:
            asyncio.run(_operate(name, folder, figures))
    return figures


@asynccontextmanager
async def _timed(node: Node, name: str, figures: list[dict[str, Any]]) -> Any:
    """Time the block, and complete runs of `other` during it."""
    times: list[float] = []
    done = asyncio.Event()

    async def run_others() -> None:
        while not done.is_set():
            started = time.monotonic()
            assert await node.run(other) == STEPS + 1
            times.append(time.monotonic() - started)
            await asyncio.sleep(0.02)

    task, started = asyncio.create_task(run_others()), time.monotonic()
    try:
        yield
        seconds = time.monotonic() - started
    finally:
        done.set()
        await task
    beside = f"{len(times)} other runs, the slowest {max(times):.2f} s"
    figures.append({"name": name, "value": seconds, "unit": "s", "against": beside})


async def _operate(name: str, folder: str, figures: list[dict[str, Any]]) -> None:
    CALLS.clear()
    registry = Registry(workflows=[first, second, third, other], activities=[post])
    async with Node(registry, data=folder, listen="127.0.0.1:0") as node:
        for version, last in enumerate(("-1", "-2", "steps"), 1):
            await node.deploy(SOURCE % (version, last))
        await node.start_run(name, [STEPS], id="long", version=1)
        await node.update("long", "ping", timeout=900)
    async with Node(registry, data=folder, listen="127.0.0.1:0") as node:
        async with _timed(node, f"{name}_restart", figures):
            await node.update("long", "ping", timeout=300)
        events = (await node.show("long")).events
        figures.append({"name": f"{name}_history", "value": events, "unit": "events"})
        async with _timed(node, f"{name}_migrate", figures):
            await node.migrate("long", 2)
        async with _timed(node, f"{name}_fork_and_complete", figures):
            fork = await node.fork("long", events, version=3)
            await fork.signal("go")
            assert await fork.result() == STEPS
        await node.signal("long", "go")
        view = await node.wait("long")
        assert (view.status, view.version) == ("failed", 2)
        async with _timed(node, f"{name}_retry_and_complete", figures):
            await node.retry("long", version=3)
            assert (await node.wait("long")).result == STEPS
    assert [CALLS[line] for line in range(STEPS + 1)] == [1] * STEPS + [2]
