"""One node of the benchmark `large`. It reads a JSON call of a `Member` method from each line, and prints the result.

It imports nothing of the tests, so that it also runs on an installed earlier release.
"""

import array
import asyncio
import json
import logging
import sys
import threading
import time
from contextlib import suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import chain
from pathlib import Path
from random import Random
from statistics import median
from uuid import UUID, uuid4

from pydantic import BaseModel

from raftoral import (
    Callback,
    CallWorkflow,
    Checkpoint,
    Compute,
    Flow,
    Node,
    ReceiveSignal,
    Registry,
    Update,
    activity,
    durable,
)
from raftoral.errors import Unavailable

VALUES = {}
TOKEN = Path("../token")
"""Passes the token of a callback from its run's owner to the first node."""


class Row(BaseModel):
    """A record of five fields, which counts as six items."""

    id: int
    sku: str
    name: str
    count: int
    price: float


class ReportRow(Row):
    """A record of ten fields, four of which need a conversion."""

    customer: UUID
    due: date
    created: datetime
    total: Decimal
    paid: bool


KINDS = {"text": str, "vectors": list[list[float]], "models": list[Row], "report": list[ReportRow]}


def build(kind, size):
    """Return a text of ``size`` bytes, or that many vectors or models."""
    random = Random(size)
    if kind == "text":
        return random.randbytes(size // 2).hex()
    if kind == "vectors":
        vector = array.array("f", (random.gauss(0, 0.03) for _ in range(1536)))
        return [vector.tolist() for _ in range(size)]
    rows = [
        Row(id=n, sku=f"sku-{n:07}", name="a lamp of brass", count=n % 9, price=n + 0.25)
        for n in range(size)
    ]
    if kind == "models":
        return rows
    return [
        ReportRow(
            **dict(row),
            customer=UUID(int=random.getrandbits(128)),
            due=date(2026, 5, 1 + row.id % 28),
            created=datetime.fromtimestamp(1_770_000_000 + row.id, UTC),
            total=Decimal(row.id) / 100,
            paid=row.id % 2 == 0,
        )
        for row in rows
    ]


def flows_for(name, kind):
    """Return the workflows that take a value of a kind by each path, and their activities."""

    @activity(f"make.{name}", idempotent=True)
    def make() -> kind:
        return VALUES[name]

    @activity(f"use.{name}", idempotent=True)
    def use(value: kind) -> int:
        return len(value)

    @durable(f"result.{name}")
    def as_result() -> Flow[int]:
        return (yield from Compute("use", use, (yield from Compute("make", make))))

    @durable(f"input.{name}")
    def as_input(value: kind) -> Flow[int]:
        return (yield from Compute("use", use, value))

    @durable(f"signal.{name}")
    def as_signal() -> Flow[int]:
        return (yield from Compute("use", use, (yield from ReceiveSignal("value", kind))))

    @durable(f"update.{name}")
    def as_update() -> Flow[int]:
        return (yield from Compute("use", use, (yield from Update("value", kind, len))))

    @durable(f"callback.{name}")
    def as_callback() -> Flow[int]:
        pending = yield from Callback("value", kind)
        yield from Compute("publish", publish, pending.token)
        return (yield from Compute("use", use, (yield from pending.wait())))

    @durable(f"checkpoint.{name}")
    def as_checkpoint() -> Flow[int]:
        return len((yield from Checkpoint("value", (yield from Compute("make", make)), kind)).value)

    @durable(f"echo.{name}")
    def echo(value: kind) -> Flow[kind]:
        yield from Compute("tiny", tiny)
        return value

    @durable(f"child.{name}")
    def through_child() -> Flow[int]:
        return len((yield from CallWorkflow("echo", echo, (yield from Compute("make", make)))))

    messages = [as_signal, as_update, as_callback]
    return [as_result, as_input, *messages, as_checkpoint, echo, through_child], [make, use]


@activity("publish", idempotent=True)
def publish(token: str) -> None:
    """Write `TOKEN`."""
    (draft := Path("token")).write_text(token)
    draft.replace(TOKEN)


def take_token():
    """Wait for `TOKEN`, and remove it."""
    while not TOKEN.exists():
        time.sleep(0.05)
    return TOKEN.replace("token").read_text()


@activity("tiny", idempotent=True)
async def tiny() -> int:
    """Return a small value."""
    return 1


@durable
def small() -> Flow[int]:
    """Run one small step."""
    return (yield from Compute("tiny", tiny))


def figure(file, name):
    """Return a number from a file of /proc/self."""
    lines = Path("/proc/self", file).read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(name))


class Member:
    """The calls of the benchmark."""

    def __init__(self, node):
        self._node, self._before, self._pause_s = node, {}, 0.0
        iterate = asyncio.BaseEventLoop._run_once

        def timed(loop):
            before = time.thread_time()
            iterate(loop)
            if threading.current_thread() is not threading.main_thread():
                self._pause_s = max(self._pause_s, time.thread_time() - before)

        asyncio.BaseEventLoop._run_once = timed

    async def terms(self):
        """Return the sum of all groups' terms, or None until each has three members."""
        groups = (await self._node.status()).groups
        return (
            sum(each.term for each in groups)
            if all(len(each.members) == 3 for each in groups)
            else None
        )

    async def prepare(self, kind, size):
        """Build the value, and start to measure."""
        VALUES.clear()
        VALUES[kind] = await asyncio.to_thread(build, kind, size)
        await asyncio.to_thread(Path("/proc/self/clear_refs").write_text, "5")
        self._before, self._pause_s = await self._totals("VmRSS"), 0.0

    async def used(self):
        """Return the growth of each total since `prepare`, and the CPU time of the node's longest loop iteration."""
        totals = await self._totals("VmHWM")
        growth = {name: total - self._before[name] for name, total in totals.items()}
        return {**growth, "pause": self._pause_s}

    async def _totals(self, memory):
        return {
            "terms": await self.terms(),
            "cpu": time.process_time(),
            "memory": figure("status", memory) * 1024 / 1e6,
            "written": figure("io", "wchar") / 1e6,
        }

    async def play(self, path, kind, count):
        """Run ``count`` runs at once, beside small ones. Return the seconds, and the small runs' median."""
        started, small_s = time.monotonic(), []
        load = asyncio.gather(*(self._run(path, kind) for _ in range(count)))
        while not small_s or not load.done():
            before = time.monotonic()
            await self._node.run(small)
            small_s.append(time.monotonic() - before)
            await asyncio.wait([load], timeout=0.1)
        assert await load == [len(VALUES[kind])] * count
        return time.monotonic() - started, median(small_s)

    async def _run(self, path, kind):
        value, run_id = VALUES[kind], uuid4().hex
        inputs = [value] if path == "input" else []
        run = None
        while run is None:
            with suppress(Unavailable):
                run = await self._node.start(f"{path}.{kind}", *inputs, id=run_id)
        if path == "signal":
            await self._node.signal(run_id, "value", value)
        elif path == "update":
            await self._node.update(run_id, "value", value)
        elif path == "callback":
            await self._node.complete_callback(await asyncio.to_thread(take_token), value)
        return await run.result()


async def main(listen, seeds, storage):
    """Serve the calls."""
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(message)s")
    flows, activities = zip(*(flows_for(*each) for each in KINDS.items()), strict=True)
    registry = Registry(
        workflows=[small, *chain(*flows)], activities=[tiny, publish, *chain(*activities)]
    )
    settings = {
        "data": "data",
        "storage": storage,
        "listen": listen,
        "join": seeds.split(","),
        "expect": 3,
    }
    async with Node(registry, **settings) as node:
        member = Member(node)
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, *arguments = json.loads(line)
            print(json.dumps(await getattr(member, name)(*arguments)), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
