"""The CPU time of features that meet many things at once, on one node, for each of few and of many such things.

    python -m tests.harness.bench.features [NAME ...]

A ratio above 1 means that a feature's cost grows faster than its work.
"""

import asyncio
import contextlib
import io
import sys
import tempfile
import time
from pathlib import Path

import raftoral as r
from raftoral import Flow, NewRun, activity, cli, durable

NEWS = r.Topic("news", int)
REVIEW = """
workflow review version {version} (n: int) -> bool {{
  approval fire: bool about "the plans of {{n}}" timeout 60d
  await fire as verdict
  return verdict and n >= {version}
}}
"""


@durable
def reader() -> Flow[int]:
    """Wait for an event."""
    yield from r.Subscribe(NEWS, "all")
    return (yield from r.ReceiveSignal(NEWS))


@activity(task=True, queue="carrier", key="seller", idempotent=True)
async def label(seller: int) -> None:
    """Do nothing."""


@activity(task=True)
async def pay(number: int) -> None:
    """Be held."""
    raise TimeoutError


@activity(task=True)
async def report() -> None:
    """Do nothing."""


@activity
async def page(alert: r.Alert) -> None:
    """Do nothing."""


@contextlib.asynccontextmanager
async def _node(*parts):
    with tempfile.TemporaryDirectory() as folder:
        anywhere = dict.fromkeys(("listen", "http"), "127.0.0.1:0")
        async with r.Node(r.Registry.of(*parts), data=folder, **anywhere) as node:
            yield node


async def _ms(work, count=1):
    before = time.process_time()
    await work
    return 1000 * (time.process_time() - before) / count


async def _start(node, workflow, count, inputs=lambda n: [n]):
    await node.start_many(NewRun(workflow, inputs(n), id=f"run-{n}") for n in range(count))


async def _completed(node, count):
    while True:
        counts = await node.count("status")
        if any(each.status == "completed" and each.runs >= count for each in counts):
            return
        await asyncio.sleep(0.1)


async def _settled():
    while await _ms(asyncio.sleep(0.3)) > 45:
        pass


async def _in_turn(*works):
    for each in works:
        await each


async def topics(count):
    """Subscribers of one key."""
    async with _node(reader, NEWS) as node:
        starts = _start(node, reader, count, lambda _: [])
        yield "a subscription", await _ms(_in_turn(starts, _settled()), count)
        delivery = _in_turn(node.publish(NEWS, "all", 1), _completed(node, count))
        yield "a publication, for each subscriber", await _ms(delivery, count)


async def approvals(count):
    """Open approvals of a `.rwf` workflow, and then a preview of their runs."""
    async with _node() as node:
        await node.deploy(REVIEW.format(version=1))
        yield (
            "a `.rwf` run up to its approval",
            await _ms(_in_turn(_start(node, "review", count), _settled()), count),
        )
        yield "the first page of ten approvals", await _ms(node.approvals(limit=10))

        async def decide():
            while waiting := await node.approvals():
                await asyncio.gather(*(node.decide(each.id, True) for each in waiting))
            await _completed(node, count)

        yield "a decision", await _ms(decide(), count)
        (file := Path(node.config.data, "review.rwf")).write_text(REVIEW.format(version=2))
        command = [
            "versions",
            "preview",
            str(file),
            "--limit",
            str(count),
            "--node",
            node.config.data,
        ]
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            took = await _ms(asyncio.to_thread(cli.main, command), count)
        assert f"{count:,}" in printed.getvalue(), printed.getvalue()
        yield "a preview, for each run", took


async def alerts(count):
    """Held runs with one cause."""
    async with _node(pay, r.Alerts(page)) as node:
        await _start(node, pay.task, count)
        await _settled()
        await node.attention()
        yield "`attention` among held runs", await _ms(node.attention())
        yield "a second of an idle node with an open alert", await _ms(asyncio.sleep(6), 6)


async def schedules(count):
    """Declared schedules that are not due."""
    declared = [r.Schedule(f"s-{n}", report.task, when="0 9 1 1 *") for n in range(count)]
    before = time.process_time()
    async with _node(report, *declared) as node:
        assert len(await node.schedules()) == count
        yield (
            "a first start, for each declared schedule",
            1000 * (time.process_time() - before) / count,
        )
        yield "a second of an idle node with declared schedules", await _ms(asyncio.sleep(2), 2)


async def rates(count):
    """Calls with a key each."""
    async with _node(label, r.Queue("carrier", rate_per_key=10, per="1h")) as node:
        calls = _in_turn(_start(node, label.task, count), _completed(node, count))
        yield "a task with `rate_per_key`", await _ms(calls, count)


async def tokens(count):
    """Narrow grants of one token."""
    async with _node(report) as node:
        others = [f"start:other-{n}" for n in range(count - 1)]
        token = await node.create_token([*others, f"start:{report.task.name}"])
        async with r.AsyncClient(node.url, token=token) as client:
            await client.start(report.task)
            starts = _in_turn(*(client.start(report.task) for _ in range(100)))
            yield "a start with a narrow token", await _ms(starts, 100)


SIZES = {
    topics: (100, 10_000),
    approvals: (100, 2_000),
    alerts: (10, 2_000),
    schedules: (10, 1_000),
    rates: (100, 2_000),
    tokens: (1, 200),
}


async def _collect(rows):
    return {name: value async for name, value in rows}


def measure(names=()):
    """Yield each figure, small and then large."""
    for feature, (few, many) in SIZES.items():
        if names and feature.__name__ not in names:
            continue
        small, large = (asyncio.run(_collect(feature(each))) for each in (few, many))
        for name, value in small.items():
            against = f"{name}, of {few:,}"
            yield {"name": against, "value": value, "unit": "ms"}
            ratio = {"ratio": large[name] / value, "against": against}
            yield {"name": f"{name}, of {many:,}", "value": large[name], "unit": "ms", **ratio}


if __name__ == "__main__":
    for figure in measure(sys.argv[1:]):
        print(f"{figure['value']:8.2f} ms  {figure['name']}", flush=True)
