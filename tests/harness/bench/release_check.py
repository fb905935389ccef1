"""The time of a real node's start on new code with `since`, by the number of live runs.

`python -m tests.harness.bench.release_check 200 2000` measures other sizes.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from raftoral import Client, Node
from raftoral.cli.deploy.release_check import check_folder, save_live_runs
from raftoral.registry.apps import load_app

SOURCE = """
from raftoral import Compute, Flow, ReceiveSignal, Registry, activity, durable

SENT = []

@activity("send")
async def send(invoice: int) -> int:
    SENT.append(invoice)
    return invoice

@durable
def dunning(invoice: int) -> Flow[int]:
    for turn in range(3):
        yield from Compute(f"mail-{turn}", send, invoice)
    return (yield from ReceiveSignal("paid", int)) + %d

registry = Registry(workflows=[dunning], activities=[send])
"""
STARTS_IN_FLIGHT = 200


def _node(folder: Path, release: int) -> Node:
    path = folder / f"dunning_{release}.py"
    if not path.exists():
        path.write_text(SOURCE % release)
    return Node(load_app(f"{path}:registry"), data=folder / "data", listen="127.0.0.1:0")


async def _add_runs(node: Node, invoices: range) -> None:
    sent = node.registry.activities["send"].function.__globals__["SENT"]
    for at in range(0, len(invoices), STARTS_IN_FLIGHT):
        batch = invoices[at : at + STARTS_IN_FLIGHT]
        sent.clear()
        await asyncio.gather(*(node.start("dunning", each) for each in batch))
        while len(sent) < 3 * len(batch):  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def _fetch_and_check(node: Node, folder: Path) -> int:
    with Client(node.url) as http:
        save_live_runs(http, "dunning", folder)
    return check_folder(folder, node.registry.declared_workflows(), {}).compatible


async def _measure(folder: Path, sizes: list[int]) -> list[dict[str, Any]]:
    seconds = {}
    for before, runs in zip([0, *sizes], sizes, strict=False):
        async with _node(folder, before) as node:
            await _add_runs(node, range(before, runs))
        for code, release in (("unchanged", before), ("new", runs)):
            node, started = _node(folder, release), time.perf_counter()
            async with node:
                seconds[f"start on {code} code, {runs:,} runs"] = time.perf_counter() - started
                if code == "new":
                    started = time.perf_counter()
                    assert await asyncio.to_thread(_fetch_and_check, node, folder) == runs
                    seconds[f"fetch and check, {runs:,} runs"] = time.perf_counter() - started
    return [{"name": name, "value": value, "unit": "s"} for name, value in seconds.items()]


def measure(sizes: tuple[int, ...] = (2_000, 20_000)) -> list[dict[str, Any]]:
    """Return the figures. Each run has completed three steps, and each size adds runs to the one before."""
    with tempfile.TemporaryDirectory() as folder:
        return asyncio.run(_measure(Path(folder), sorted({*sizes})))


if __name__ == "__main__":
    for figure in measure((*map(int, sys.argv[1:]),)) if sys.argv[1:] else measure():
        print(f"{figure['name']}: {figure['value']:.2f} s")
