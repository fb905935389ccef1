"""Ten steps on Raftoral with default settings. This process embeds the first node."""

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Awaitable
from functools import partial
from pathlib import Path

import load

from raftoral import Compute, Flow, Node, Registry, __version__, activity, workflow


@activity("step")
async def step(run: str, number: int, total: int) -> dict:
    """Return a small record."""
    return load.output(run, number, total)


@workflow("ten", version=1)
def ten(run: str, steps: int) -> Flow[dict]:
    """Run the steps one after the other."""
    last = {"total": 0}
    for number in range(steps):
        last = yield from Compute(f"s{number}", step, run, number, last["total"])
    return last


registry = Registry(workflows=[ten], activities=[step])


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


async def serve(runs: load.Load, pids: list[int]) -> None:
    """Read a figure's name and a number of seconds from each line of the input, and print that figure."""
    for _ in range(2):  # Memory depends on the number of stored runs, so that number is fixed.
        await runs.steps_per_s(0)
    print(json.dumps("ready"), flush=True)
    measures = {
        "steps_per_s": runs.steps_per_s,
        "median_ms": runs.median_ms,
        "idle_ms_per_s": partial(idle_ms_per_s, pids),
        "memory_mb": lambda seconds: asyncio.to_thread(memory_mb, pids),
    }
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, seconds = line.split()
        print(json.dumps(await measures[name](float(seconds))), flush=True)


async def main(size: int, seconds: float) -> None:
    """Measure; the caller ends the processes."""
    listen, *free = load.addresses(2 * size - 1)  # At once, so that they differ.
    async with Node(registry, data="node-0", listen=listen) as node:
        pids = [
            os.getpid(),
            *(join(listen, number, free.pop(), free.pop()) for number in range(1, size)),
        ]
        if size > 1:
            await balanced(node, size)

        def run(name: str) -> Awaitable[object]:
            return node.run(ten, name, load.STEPS, id=name)

        if "ON_REQUEST" in os.environ:
            await serve(load.Load(run), pids)
        else:
            await load.report(run, seconds, __version__)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), float(sys.argv[2])))
