"""What metrics and tracing cost: steps a second on three nodes, in turn with and without them."""

from __future__ import annotations

import asyncio
import statistics
import tempfile
from pathlib import Path
from typing import Any

import httpx

from raftoral import Node
from tests.harness.bench import app, traced
from tests.harness.bench.processes import Cluster, free_port
from tests.harness.bench.runtime import _throughput

KINDS = {
    "unobserved": (app, False),
    "scraped_each_second": (app, True),
    "scraped_and_traced": (traced, True),
}


def measure() -> list[dict[str, Any]]:
    """Return the medians of three rounds."""
    rounds = [[asyncio.run(_steps(*kind)) for kind in KINDS.values()] for _ in range(3)]
    medians = [*map(statistics.median, zip(*rounds, strict=True))]
    return [
        {
            "name": name,
            "value": value,
            "unit": "steps/s",
            "ratio": value / medians[0],
            "against": "unobserved",
        }
        for name, value in zip(KINDS, medians, strict=True)
    ]


async def _steps(module: Any, is_scraped: bool) -> float:
    with (
        tempfile.TemporaryDirectory() as folder,
        Cluster(Path(folder), app=Path(module.__file__), own=True) as cluster,
    ):
        node = Node(
            module.registry,
            data=f"{folder}/driver",
            listen=f"127.0.0.1:{free_port()}",
            http="127.0.0.1:0",
            trust="user",
            join=[cluster.members[0].listen],
        )
        async with node, httpx.AsyncClient() as http:
            await asyncio.to_thread(cluster.wait_full)
            await _throughput(node, 2)
            work = asyncio.create_task(_throughput(node))
            while is_scraped and not work.done():
                for url in (node.url, *(member.url for member in cluster.members)):
                    (await http.get(f"{url}/metrics")).raise_for_status()
                await asyncio.wait([work], timeout=1)
            return await work
