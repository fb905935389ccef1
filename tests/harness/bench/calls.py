"""The CPU time of single calls on one node, for caller and node together: by the API, over HTTP and as commands.

A large value is 100 KB of models. The ratio of a large call is to the small one.
"""

import asyncio
import itertools
import resource
import sys
import tempfile
import time
from pathlib import Path
from typing import TypedDict

from pydantic import BaseModel

import raftoral as r
from raftoral import Flow, activity, durable
from tests.harness.bench.processes import free_port

WARM_UPS = 5


class Item(BaseModel):
    """A line of an order."""

    sku: str
    name: str
    quantity: int
    price: float
    tags: list[str]


class Order(BaseModel):
    """The value of all calls."""

    items: list[Item]


class State(TypedDict):
    """The checkpoints of `desk`."""

    order: Order


def _order(lines):
    item = {"name": "An article, pack of six", "price": 1.25, "tags": ["new", "sale"]}
    return Order(items=[Item(sku=f"sku-{n:05}", quantity=n % 7, **item) for n in range(lines)])


ORDERS = {"small": _order(1), "large": _order(1_000)}
ORDERED = r.Topic("ordered", Order)


def _same(order: Order) -> Order:
    return order


def _current(state: State) -> Order:
    return state["order"]


@activity(idempotent=True)
async def step(number: int) -> int:
    """Do nothing."""
    return number


@durable(queries={"order": _current})
def desk(order: Order) -> Flow[None]:
    """Answer queries and updates."""
    yield from r.Checkpoint("order", order)
    while True:
        yield from r.Update("order", Order, _same)


@durable
def inbox(count: int) -> Flow[None]:
    """Receive signals."""
    for _ in range(count):
        yield from r.ReceiveSignal("order", Order)


@durable
def subscriber(key: str, count: int) -> Flow[None]:
    """Receive events."""
    yield from r.Subscribe(ORDERED, key)
    for _ in range(count):
        yield from r.ReceiveSignal(ORDERED)


@durable
def approved(size: str) -> Flow[None]:
    """Wait for a decision."""
    yield from r.Approval("manager", ORDERS[size])


@durable
def child(size: str) -> Flow[Order]:
    """Return an order."""
    yield from r.Compute("step", step, 1)
    return ORDERS[size]


@durable
def parent(size: str) -> Flow[None]:
    """Await a child."""
    yield from r.CallWorkflow("child", child, size)


def _item(number: int) -> Flow[int]:
    return (yield from r.Compute("step", step, number))


@durable
def for_each(count: int) -> Flow[None]:
    """Take a step for each item."""
    yield from r.ForEach("items", range(count), _item, limit=100)


def _program(name, steps):
    body = "".join(f"  compute s{n} = bench.step({n})\n" for n in range(steps))
    return f"activity bench.step(n: int) -> int timeout 5s idempotent\nworkflow {name} version 1 () {{\n{body}}}\n"


def _cpu_s():
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


async def _ms(call, count=20, warm_ups=WARM_UPS):
    """Return the CPU time of a call."""
    for _ in range(warm_ups):
        await call()
    before = _cpu_s()
    for _ in range(count):
        await call()
    return 1000 * (_cpu_s() - before) / count


async def _messages(caller, size):
    """Yield the name and the time of each call that carries a value."""
    order, key = ORDERS[size], f"key-{time.monotonic()}"
    run = await caller.start(inbox, WARM_UPS + 20)
    yield "signal", await _ms(lambda: caller.signal(run.id, "order", order))
    await run.result()
    run = await caller.start(desk, order)
    yield "update", await _ms(lambda: caller.update(run.id, "order", order, returns=Order))
    yield "query", await _ms(lambda: caller.query(run.id, "order", returns=Order))
    run = await caller.start(subscriber, key, WARM_UPS + 20)
    yield "event of a topic", await _ms(lambda: caller.publish(ORDERED, key, order))
    await run.result()
    yield "run", await _ms(lambda: caller.run(child, size))
    yield "run with a child", await _ms(lambda: caller.run(parent, size))

    async def approve():
        run = await caller.start(approved, size)
        while not (waiting := await caller.approvals(name="manager")):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await caller.decide(waiting[0].id, r.Decision(True))
        await run.result()

    yield "run with an approval", await _ms(approve)


async def _others(caller, size, names):
    is_small = size == "small"
    history, limit = ("short", 1) if is_small else ("long", 100)
    yield "list of 1 or 100 runs", await _ms(lambda: caller.list(limit=limit))
    yield "history of 10 or 2,000 steps", await _ms(lambda: caller.history(history))
    steps = 10 if is_small else 500
    yield (
        "deploy of 10 or 500 steps",
        await _ms(lambda: caller.deploy(_program(f"w{next(names)}", steps)), 2, 1),
    )


async def _commands(url, size, folder):
    is_small, file = size == "small", Path(folder, "program.rwf")
    file.write_text(_program("checked", 10 if is_small else 500))  # noqa: ASYNC240

    async def command(*arguments):
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "raftoral",
            *arguments,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
        )
        assert not await process.wait(), arguments

    for name, *arguments in (
        ("list of 1 or 100 runs", "list", "--limit", "1" if is_small else "100", "--node", url),
        ("history of 10 or 2,000 steps", "history", "short" if is_small else "long", "--node", url),
        ("check of 10 or 500 steps", "check", str(file)),
        ("fmt of 10 or 500 steps", "fmt", str(file)),
    ):
        yield name, await _ms(lambda each=arguments: command(*each), 2, 1)


async def _play(folder):
    registry = r.Registry.of(
        desk, inbox, subscriber, approved, child, parent, for_each, step, ORDERED
    )
    http, names, times = f"127.0.0.1:{free_port()}", itertools.count(), {}
    url = f"http://{http}"
    node = r.Node(
        registry, data=Path(folder, "data"), listen="127.0.0.1:0", http=http, trust="user"
    )
    async with node, r.AsyncClient(url) as client:
        for size, run_id, count in (("small", "short", 10), ("large", "long", 2_000)):
            total = await _ms(lambda n=count, name=run_id: node.run(for_each, n, id=name), 1, 0)
            times["item of a ForEach of 10 or 2,000", "API", size] = total / count
        for size in ORDERS:
            for path, rows in (
                ("API", _messages(node, size)),
                ("HTTP", _messages(client, size)),
                ("API", _others(node, size, names)),
                ("HTTP", _others(client, size, names)),
                ("command", _commands(url, size, folder)),
            ):
                times |= {(name, path, size): value async for name, value in rows}
    return times


def measure():
    """Yield each call, small and then large."""
    with tempfile.TemporaryDirectory() as folder:
        times = asyncio.run(_play(folder))
    for (name, path, size), small in times.items():
        if size == "small":
            large, title = times[name, path, "large"], f"{name}, {path}"
            yield {"name": f"{title}, small", "value": small, "unit": "ms"}
            yield {
                "name": f"{title}, large",
                "value": large,
                "unit": "ms",
                "ratio": large / small,
                "against": f"{title}, small",
            }
