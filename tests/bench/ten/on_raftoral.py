"""Ten steps on Raftoral with default settings. This process embeds the first node."""

import asyncio
import os
import subprocess
import sys
import time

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


def join(seed: str, number: int) -> None:
    """Start another node."""
    listen, http = load.addresses(2)
    command = [sys.executable, "-m", "raftoral", "start", "--app", f"{__file__}:registry"]
    command += ["--data", f"node-{number}", "--join", seed, "--listen", listen, "--http", http]
    subprocess.Popen(command, stdout=sys.stderr, env={**os.environ, "PYTHONPATH": sys.path[0]})


async def main(size: int, seconds: float) -> None:
    """Measure; the caller ends the processes."""
    (listen,) = load.addresses(1)
    async with Node(registry, data="node-0", listen=listen) as node:
        for number in range(1, size):
            join(listen, number)
        if size > 1:
            await balanced(node, size)
        await load.report(lambda run: node.run(ten, run, load.STEPS, id=run), seconds, __version__)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), float(sys.argv[2])))
