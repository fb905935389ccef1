"""CPU time per step on eight real nodes, with fewer groups than nodes and with as many.

Two groups on eight nodes represent twelve on 48, and one for twelve on 96. With two groups the busiest node should
take at most 1.1 times as long as with eight. A cluster that has grown to eight groups shows the cost of locating ids.
"""

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx

from raftoral import Client
from tests.harness.bench.processes import Cluster
from tests.harness.chaos.scale import SPREAD_SECONDS_MAX, processor_seconds, until_spread

NODES = 8
RUNS = 800
STEPS = 10
AT_ONCE = 64
COUNTS = ((NODES,), (2, 4, NODES), (2,), (1,))
"""The numbers of groups that each cluster has in turn."""


def measure(counts=COUNTS):
    """Yield the figures of the busiest node and of all nodes together, for each number of groups."""
    baseline = {}
    for groups, *later in counts:
        step_us = _step_us(groups, later)
        grown = f", grown to {' and '.join(map(str, later))}" if later else ""
        for what, value in (("the busiest node", max(step_us)), ("all nodes", sum(step_us))):
            name = f"a step with --groups {groups}{grown}, {what}"
            against, base = baseline.setdefault(what, (name, value))
            yield {
                "name": name,
                "value": value,
                "unit": "us",
                "ratio": value / base,
                "against": against,
            }


def _step_us(groups, later):
    """Return each node's CPU time per step, in microseconds."""
    with (
        TemporaryDirectory() as folder,
        Cluster(Path(folder), arguments=("--groups", str(groups))) as cluster,
    ):
        cluster.grow(NODES)
        cluster.wait_full(SPREAD_SECONDS_MAX)
        with Client(cluster.members[0].url, patience=SPREAD_SECONDS_MAX) as client:
            for count in later:
                client.grow_groups(count)
        cluster.wait_full(SPREAD_SECONDS_MAX)
        until_spread(cluster)
        asyncio.run(_load(cluster, "warm", 2 * AT_ONCE))
        before = [*map(processor_seconds, cluster.members)]
        asyncio.run(_load(cluster, "run", RUNS))
        after = map(processor_seconds, cluster.members)
        return [
            (end - start) / (RUNS * STEPS) * 1e6 for start, end in zip(before, after, strict=True)
        ]


async def _load(cluster, prefix, count):
    """Complete runs of empty activities, started through all nodes in turn."""
    numbers = iter(range(count))

    async def call(url):
        async with httpx.AsyncClient(base_url=url, timeout=90, verify=False) as client:
            for number in numbers:
                body = {
                    "name": "bench.ten",
                    "input": [0],
                    "id": f"{prefix}-{number}",
                    "wait_ms": 60_000,
                }
                response = await client.post("/v1/runs", json=body)
                assert response.json().get("status") == "completed", response.text

    await asyncio.gather(*(call(cluster.members[each % NODES].url) for each in range(AT_ONCE)))
