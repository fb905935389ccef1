"""Runs wait in a closed queue on three real nodes, and then it is opened.

That must cause no election and no failed `/livez`, and a run must cost the same in any backlog.
"""

import argparse
import asyncio
import re
import tempfile
import time
from pathlib import Path

import aiohttp

from raftoral import AsyncClient, Node
from tests.harness.bench import backlog_app
from tests.harness.bench.batch import _each
from tests.harness.bench.processes import Cluster
from tests.harness.chaos.scale import processor_seconds

CONCURRENCY = 10_000


def measure(size=10_000, sample=0, *, fills_alone=False):
    """Yield the figures for a backlog. With a ``sample``, stop once so many runs have completed.

    With ``fills_alone``, the first node starts all runs before the others join. That takes a quarter of the time.
    """
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(
            Path(folder), app=Path(backlog_app.__file__), size=1 if fills_alone else 3
        )
        if fills_alone:
            first = Node(
                backlog_app.registry, data=Path(folder, "node-1"), listen=cluster.members[0].listen
            )
            asyncio.run(_fill(first, size))
        with cluster:
            urls = [each.url for each in cluster.members]
            if fills_alone:
                cluster.grow(3)
                cluster.wait_full(600)
            else:
                asyncio.run(_fill(AsyncClient(urls, timeout=120), size))
            for name, value, unit in asyncio.run(_open(cluster, min(sample or size, size))):
                yield {"name": f"backlog of {size:,}: {name}", "value": value, "unit": unit}


async def _fill(caller, size):
    async with caller:
        await caller.set_queue("mails", concurrency=0)
        await _each(
            range(size), lambda each: caller.start_run("reminder", [each], queue="mails"), 300
        )
        while sum(each.waiting for each in await caller.queues()) < size:  # noqa: ASYNC110
            await asyncio.sleep(1)


async def _open(cluster, sample):
    elections = -1
    while elections != (elections := _elections(cluster)):  # noqa: ASYNC110 - leaders move to the nodes that have joined
        await asyncio.sleep(10)
    used = 0
    while -used + (used := _cpu_s(cluster)) > 1.5:  # noqa: ASYNC110 - a node that has restarted replays its runs
        await asyncio.sleep(3)
    before, waiting_mb, probes = _cpu_s(cluster), _most_mb(cluster, "VmRSS"), []
    client = AsyncClient([each.url for each in cluster.members], timeout=120)
    async with client, aiohttp.ClientSession() as session:
        probing = [asyncio.create_task(_probe(session, each, probes)) for each in cluster.members]
        await client.set_queue("mails", concurrency=CONCURRENCY)
        while (completed := await _completed(client)) < sample:  # noqa: ASYNC110
            await asyncio.sleep(1)
        for task in probing:
            task.cancel()
    are_live, seconds, cpu_seconds = zip(*probes, strict=True)
    return [
        (
            f"CPU time of each of {completed:,} runs",
            1000 * (_cpu_s(cluster) - before) / completed,
            "ms",
        ),
        ("elections", _elections(cluster) - elections, ""),
        (f"failed of {len(probes):,} probes", are_live.count(False), ""),
        ("slowest probe", max(seconds), "s"),
        ("most CPU time of a node during a probe", max(cpu_seconds), "s"),
        ("memory of a node while they wait", waiting_mb, "MB"),
        ("peak memory of a node", _most_mb(cluster, "VmHWM"), "MB"),
    ]


async def _completed(client):
    return sum(each.runs for each in await client.count("status") if each.status == "completed")


async def _probe(session, member, probes):
    """Append whether a node is live, and the time and the CPU time that it took to say so, five times a second."""
    while True:
        began, used = time.monotonic(), processor_seconds(member)
        try:
            async with asyncio.timeout(5), session.get(f"{member.url}/livez") as response:
                is_live = response.status == 200
        except TimeoutError, aiohttp.ClientError:
            is_live = False
        probes.append((is_live, time.monotonic() - began, processor_seconds(member) - used))
        await asyncio.sleep(0.2)


def _cpu_s(cluster):
    return sum(map(processor_seconds, cluster.members))


def _elections(cluster):
    texts = (cluster.client.get(f"{each.url}/metrics").text for each in cluster.members)
    return sum(
        int(float(re.search(r"^\w*elections_won_total\S* (\S+)", each, re.MULTILINE)[1]))
        for each in texts
    )


def _most_mb(cluster, field):
    texts = (Path(f"/proc/{each.process.pid}/status").read_text() for each in cluster.members)
    return max(int(re.search(rf"{field}:\s*(\d+)", each)[1]) for each in texts) // 1024


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sizes", type=int, nargs="+")
    parser.add_argument(
        "--sample", type=int, default=0, help="stop after so many runs have completed"
    )
    parser.add_argument("--fill-alone", action="store_true", help="start the runs on one node")
    given = parser.parse_args()
    for each in given.sizes:
        for figure in measure(each, given.sample, fills_alone=given.fill_alone):
            print(f"{figure['name']}: {figure['value']:.4g} {figure['unit']}", flush=True)
