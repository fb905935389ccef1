"""The application of the drill: a process with an embedded node, whose settings come from the environment.

Every run has one step, and a result that follows from its id. A line on standard input, such as ``burst 20000``, makes
the process call its own node that many times; it prints a line when all calls have returned.
"""
# ruff: noqa: ASYNC110 - other processes are polled

from __future__ import annotations

import asyncio
import base64
import ctypes
import hashlib
import os
import sys
import time
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

import raftoral
from raftoral import (
    Compute,
    Flow,
    Node,
    Queue,
    ReceiveSignal,
    Registry,
    activity,
    current_attempt,
    durable,
)
from raftoral.cli.serve.process import until_signal
from raftoral.cli.shared import logs
from raftoral.errors import NodeRemoved
from raftoral.runtime.settings import STOP_GRACE_S
from tests.harness.drill.ledger import LIMITS, Ledger, kind_of

if TYPE_CHECKING:
    from collections.abc import Iterator

TEXT_BYTES = 5_000
"""The size of the input of a stored run, and of its result."""

DORMANT_EVERY = 10
"""One of so many stored runs waits for a signal through the whole drill."""

RUNS = Queue("drill.runs", concurrency=LIMITS["queued"])
STEPS = Queue("drill.steps", concurrency=LIMITS["throttled"])


def text_of(run: str) -> str:
    """Return the input of a run; it does not compress."""
    size = TEXT_BYTES if kind_of(run) in ("stock", "dormant") else 16
    return base64.b64encode(hashlib.shake_128(run.encode()).digest(size * 3 // 4)).decode()


def result_of(run: str) -> str:
    """Return the right result of a run."""
    return text_of(run)[::-1] + digest_of(text_of(run))


def digest_of(text: str) -> str:
    """Return the result of a step."""
    return hashlib.sha256(text.encode()).hexdigest()[:16]


@cache
def _ledger() -> Ledger:
    return Ledger(Path(os.environ["DRILL_LEDGER"]))


@contextmanager
def _recorded() -> Iterator[None]:
    step = current_attempt().run_id, os.getpid()
    _ledger().write("begin", *step)
    try:
        yield
    except BaseException:
        _ledger().write("cut", *step)
        raise
    _ledger().write("end", *step)


async def _work(text: str, seconds: float) -> str:
    """Take that long, or until the operator creates the file ``hurry`` at the end of a cluster."""
    with _recorded():
        end, hurry = time.monotonic() + seconds, _ledger().path.with_name("hurry")
        while (left := end - time.monotonic()) > 0 and not hurry.exists():
            await asyncio.sleep(min(left, 0.5))
        return digest_of(text)


@activity("drill.work")
async def work(text: str, seconds: float) -> str:
    """An ordinary step."""
    return await _work(text, seconds)


@activity("drill.throttled", queue=STEPS)
async def throttled_work(text: str, seconds: float) -> str:
    """A step that waits in a queue."""
    return await _work(text, seconds)


@activity("drill.gil")
def hold_gil(text: str, seconds: float) -> str:
    """One call into C that does not release the GIL, like a large `json.loads`."""
    with _recorded():
        ctypes.PyDLL(None).usleep(int(seconds * 1e6))
        return digest_of(text)


@durable("drill")
def job(kind: str, text: str, seconds: float, waits: bool) -> Flow[str]:
    """One step, after the signal ``go`` if the run ``waits``."""
    if waits:
        yield from ReceiveSignal("go")
    if kind in ("pay", "approved"):
        digest = yield from Compute("step", work, text, seconds).at_most_once()
    elif kind == "throttled":
        digest = yield from Compute("step", throttled_work, text, seconds)
    elif kind == "gil":
        digest = yield from Compute("step", hold_gil, text, seconds)
    else:
        digest = yield from Compute("step", work, text, seconds)
    return text[::-1] + digest


registry = Registry(workflows=[job], activities=[work, throttled_work, hold_gil], queues=[RUNS])


def input_of(run: str, seconds: float = 0.0, *, waits: bool = False) -> list[object]:
    """Return the arguments of `job` for a run."""
    return [kind_of(run), text_of(run), float(seconds), waits]


# ------------------------------------------------------------------ calls of the process itself
async def _run(node: Node, run: str, *, waits: bool = False) -> None:
    handle = await node.start_run(job, input_of(run, waits=waits), id=run)
    _ledger().write("acknowledged", run)
    if not waits:
        assert await handle.result() == result_of(run), run


async def fill(node: Node, count: int) -> None:
    """Store runs, a hundred at a time."""
    numbers = iter(range(count))

    async def caller() -> None:
        for number in numbers:
            waits = number % DORMANT_EVERY == 0
            await _run(node, f"{'dormant' if waits else 'stock'}-{number}", waits=waits)

    await asyncio.gather(*(caller() for _ in range(100)))


async def burst(node: Node, count: int) -> None:
    """Make all calls at once."""
    await asyncio.gather(*(_run(node, f"burst-{number}") for number in range(count)))


async def wake(node: Node, count: int) -> None:
    """Signal the dormant runs of a `fill`."""
    runs = [f"dormant-{number}" for number in range(0, count, DORMANT_EVERY)]
    await asyncio.gather(*(node.signal(run, "go", id="go") for run in runs))


async def _obey(node: Node) -> None:
    lines = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async for line in lines:
        name, count = line.decode().split()
        await {"fill": fill, "burst": burst, "wake": wake}[name](node, int(count))
        print("done", flush=True)


async def _serve() -> None:
    """Serve until the node leaves the cluster, or the drill is gone."""
    async with Node(registry, **raftoral.settings()) as node:
        print("ready", flush=True)
        tasks = [asyncio.create_task(node.failed()), asyncio.create_task(_obey(node))]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
        if (failure := done.pop().result()) and not isinstance(failure, NodeRemoved):
            raise failure


def main() -> None:
    """Run a node until SIGTERM."""
    logs.set_up("info")
    asyncio.run(until_signal(_serve(), STOP_GRACE_S))
