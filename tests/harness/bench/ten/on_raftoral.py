"""Ten steps on Raftoral with default settings. This process embeds the first node."""

import asyncio
import gc
import os
import subprocess
import sys
import time
from collections.abc import Awaitable
from pathlib import Path

import load
import shapes
from shapes import Chat, Claim, Order

from raftoral import Compute, Flow, Node, Registry, __version__, activity, durable


@activity("step", idempotent=True)
async def step(run: str, number: int, total: int) -> dict:
    """Return a small record."""
    return load.output(run, number, total)


@activity("json_step", idempotent=True)
async def json_step(shape: str, number: int, last: dict | None) -> dict:
    """Pass on JSON."""
    return shapes.edit_json(last or shapes.JSON[shape], number)


@activity("order_step", idempotent=True)
async def order_step(number: int, last: Order | None) -> Order:
    """Pass on the list as models."""
    return shapes.edit_model(last or shapes.ORDER, number)


@activity("claim_step", idempotent=True)
async def claim_step(number: int, last: Claim | None) -> Claim:
    """Pass on the wide object as models."""
    return shapes.edit_model(last or shapes.CLAIM, number)


@activity("chat_step", idempotent=True)
async def chat_step(number: int, last: Chat | None) -> Chat:
    """Pass on the chat as models."""
    return shapes.edit_model(last or shapes.CHAT, number)


@activity("text_step", idempotent=True)
async def text_step(number: int, last: dict | None) -> dict:
    """Pass on the text."""
    return shapes.edit_text(last, number)


@durable
def ten(run: str, steps: int) -> Flow[int]:
    """Run tiny steps one after the other."""
    last = {"total": 0}
    for number in range(steps):
        last = yield from Compute(f"s{number}", step, run, number, last["total"])
    return last["total"]


@durable
def ten_json(shape: str, steps: int) -> Flow[int]:
    """Give each step the JSON that the previous one returned."""
    last = None
    for number in range(steps):
        last = yield from Compute(f"s{number}", json_step, shape, number, last)
    return last["total"]


@durable
def ten_models(shape: str, steps: int) -> Flow[int]:
    """Give each step the model that the previous one returned."""
    edit = {"list_model": order_step, "wide_model": claim_step, "chat_model": chat_step}[shape]
    last = None
    for number in range(steps):
        last = yield from Compute(f"s{number}", edit, number, last)
    return last.total


@durable
def ten_texts(steps: int) -> Flow[int]:
    """Give each step the text that the previous one returned."""
    last = None
    for number in range(steps):
        last = yield from Compute(f"s{number}", text_step, number, last)
    return last["total"]


registry = Registry(
    workflows=[ten, ten_json, ten_models, ten_texts],
    activities=[step, json_step, order_step, claim_step, chat_step, text_step],
    arguments="converted",
)


async def balanced(node: Node, size: int) -> None:
    """Return once each group has all its members, and has kept its leader for two seconds."""
    seen, since = None, time.monotonic()
    while time.monotonic() - since < 2:
        await asyncio.sleep(0.2)
        now = [(len(each.members), each.leader) for each in (await node.status()).groups]
        if now != seen or not all(members == size and leader for members, leader in now):
            seen, since = now, time.monotonic()


def join(seed: str, number: int, listen: str, http: str) -> int:
    """Start another node, and return its process id."""
    command = [sys.executable, "-m", "raftoral", "start", "--app", f"{__file__}:registry"]
    command += ["--data", f"node-{number}", "--join", seed, "--listen", listen, "--http", http]
    env = {**os.environ, "PYTHONPATH": sys.path[0]}
    return subprocess.Popen(command, stdout=sys.stderr, env=env).pid


async def idle_ms_per_s(pids: list[int], seconds: float) -> float:
    """Return the CPU time that the nodes use while they are idle."""
    before, start = cpu_ms(pids), time.perf_counter()
    await asyncio.sleep(seconds)
    return (cpu_ms(pids) - before) / (time.perf_counter() - start)


def cpu_ms(pids: list[int]) -> float:
    """Return the CPU time of the processes' threads."""
    threads = [each for pid in pids for each in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(int(each.read_text().split()[0]) for each in threads) / 1e6


def memory_mb(pids: list[int]) -> float:
    """Return the processes' proportional set size."""
    texts = [Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in pids]
    return sum(int(text.partition("\nPss:")[2].split()[0]) for text in texts) / 1024


async def cpu_us(runs: load.Load, pids: list[int], shape: str, seconds: float) -> float:
    """Return the CPU time of a step, on all nodes and in the caller."""
    before = cpu_ms(pids)
    steps = await runs.steps(shape, seconds, load.IN_FLIGHT)
    return 1000 * (cpu_ms(pids) - before) / steps


async def entries(runs: load.Load, node: Node, shape: str, seconds: float) -> float:
    """Return the log entries of a step, with its share of the run's start and end."""

    async def committed() -> int:
        return sum(each.commit for each in (await node.status()).groups)

    before = await committed()
    steps = await runs.steps(shape, seconds, load.IN_FLIGHT)
    return (await committed() - before) / steps


async def main(size: int) -> None:
    """Measure; the caller ends the processes."""
    listen, *free = load.addresses(2 * size - 1)  # At once, so that they differ.
    async with Node(registry, data="node-0", listen=listen) as node:
        pids = [
            os.getpid(),
            *(join(listen, number, free.pop(), free.pop()) for number in range(1, size)),
        ]
        if size > 1:
            await balanced(node, size)

        def run(name: str, shape: str) -> Awaitable[object]:
            if shape == "tiny":
                return node.run(ten, name, load.STEPS, id=name)
            if shape == "text":
                return node.run(ten_texts, load.STEPS, id=name)
            flow = ten_json if shape in shapes.JSON else ten_models
            return node.run(flow, shape, load.STEPS, id=name)

        runs = load.Load(run)
        await load.serve(
            runs,
            __version__,
            cpu_us=lambda shape, seconds: cpu_us(runs, pids, shape, seconds),
            entries=lambda shape, seconds: entries(runs, node, shape, seconds),
            idle_ms_per_s=lambda _, seconds: idle_ms_per_s(pids, seconds),
            memory_mb=lambda *_: asyncio.to_thread(memory_mb, pids),
        )


if __name__ == "__main__":
    gc.set_threshold(load.GC_THRESHOLD)
    asyncio.run(main(int(sys.argv[1])))
