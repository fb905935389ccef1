"""What costs more with 200,000 stored runs than with 20,000: `python -m tests.harness.bench stored`, some minutes.

A real node with default settings makes the runs, so RocksDB has the levels and tombstones that it would have. Each
has a label, sets two searched cells and ends. Both folders are measured in turn, by new processes, in CPU time.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

from raftoral import Checkpoint, Flow, Node, Registry, durable
from tests.harness.bench.app import step, ten
from tests.harness.bench.processes import free_port

FEW = int(os.environ.get("STORED_RUNS", "20000"))
ROUNDS = 3
MATCHES = 20
"""The runs of each tenant."""
UNITS = {
    "step": "us",
    "first_page": "ms",
    "filter": "ms",
    "label": "ms",
    "restart": "ms",
    "memory": "MB",
}


@durable("bench.order", search=("customer", "number"))
def order(number: int) -> Flow[None]:
    """Can be found by a text and by a number."""
    yield from Checkpoint("customer", f"c{number}")
    yield from Checkpoint("number", number)


def measure() -> list[dict[str, Any]]:
    """Return each figure among many runs, with its ratio to that among a tenth of them."""
    with tempfile.TemporaryDirectory() as folder:
        few, many, listen = f"{folder}/few", f"{folder}/many", f"127.0.0.1:{free_port()}"
        _in_process(many, listen, 0, FEW)
        shutil.copytree(many, few)
        _in_process(many, listen, FEW, 10 * FEW)
        rounds = [[_in_process(each, listen) for each in (few, many)] for _ in range(ROUNDS)]
    figures = []
    for name, unit in UNITS.items():
        less, more = (median(each[side][name] for each in rounds) for side in (0, 1))
        against = f"{less:.4g} {unit} among {FEW:,}"
        figure = {"value": more, "unit": unit, "ratio": more / less, "against": against}
        figures.append({"name": f"stored_{10 * FEW}_{name}", **figure})
    return figures


def _in_process(*arguments: object) -> Any:
    command = [sys.executable, "-m", "tests.harness.bench.stored", *map(str, arguments)]
    return json.loads(subprocess.check_output(command))


async def _in_flight(work: Any, numbers: range) -> None:
    left = iter(numbers)

    async def one_by_one() -> None:
        for number in left:
            await work(number)

    await asyncio.gather(*(one_by_one() for _ in range(100)))


async def _cpu_ms(work: Any) -> float:
    began = time.process_time()
    await work
    return (time.process_time() - began) * 1000


async def _main(data: str, listen: str, *to_fill: str) -> dict[str, float]:
    began = time.process_time()
    registry = Registry(workflows=[ten, order], activities=[step])
    async with Node(registry, data=data, listen=listen) as node:

        async def fill(k: int) -> None:
            labels = {"tenant": f"t{k // FEW}-{k % (FEW // MATCHES)}"}
            await (await node.start_run(order, [k], id=f"o{k}", labels=labels)).result()

        if to_fill:
            await _in_flight(fill, range(*map(int, to_fill)))
            return {}
        await node.run(ten, 0)
        figures = {"restart": (time.process_time() - began) * 1000}

        async def find(k: int) -> None:
            where = f'cells.number == {k} or id == "o{k}" or status == "failed" or age > 1d'
            assert [run.id for run in await node.list(where=where)] == [f"o{k}"]

        figures["filter"] = median([await _cpu_ms(find(k)) for k in range(1, 10)])

        async def find_tenant(k: int) -> None:
            assert len(await node.list(where=f'labels.tenant == "t0-{k}"')) == MATCHES

        figures["label"] = median([await _cpu_ms(find_tenant(k)) for k in range(9)])
        # A thousand runs have 10,000 steps.
        figures["step"] = await _cpu_ms(_in_flight(lambda _: node.run(ten, 0), range(1000))) / 10
        figures["first_page"] = median([await _cpu_ms(node.list()) for _ in range(9)])
        status = await asyncio.to_thread(Path("/proc/self/status").read_text)
        return figures | {"memory": int(status.split("VmHWM:")[1].split()[0]) / 1024}


if __name__ == "__main__":
    print(json.dumps(asyncio.run(_main(*sys.argv[1:]))))
