"""What an item of a stream costs on three real nodes, and how late it arrives as a server-sent event.

With 100 streams of 50 items a second, an item should take less than 0.3 ms of CPU time on all nodes together, and add
no event. The median delay of one stream should be less than 100 ms.
"""

import asyncio
import json
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import aiohttp

from tests.harness.bench import talker
from tests.harness.bench.processes import Cluster
from tests.harness.chaos.scale import processor_seconds

STREAMS = 100
SECONDS = 8
SILENT = "the same activities without `emit`, per item"


def measure():
    """Yield the CPU time of three nodes for each item, without and with readers, and the delay."""
    with (
        TemporaryDirectory() as folder,
        Cluster(Path(folder), app=Path(talker.__file__)) as cluster,
    ):
        asyncio.run(_load(cluster, "warm", "word ", seconds=1, reads=True))
        base_ms, events = _item_ms(cluster, "silent", None)
        yield {"name": SILENT, "value": base_ms, "unit": "ms"}
        for prefix, name in (("unread", "an item"), ("read", "an item with a reader")):
            value, with_items = _item_ms(cluster, prefix, "word ", reads=prefix == "read")
            assert with_items == events, "items have added events"
            yield {
                "name": name,
                "value": value,
                "unit": "ms",
                "ratio": value / base_ms,
                "against": SILENT,
            }
        yield {
            "name": "median delay of an item",
            "value": 1000 * median(_delays(cluster)),
            "unit": "ms",
        }


def _item_ms(cluster, prefix, word, *, reads=False):
    """Return the nodes' whole CPU time per item, and the number of events of all runs."""
    before = sum(map(processor_seconds, cluster.members))
    events = asyncio.run(_load(cluster, prefix, word, seconds=SECONDS, reads=reads))
    seconds = sum(map(processor_seconds, cluster.members)) - before
    return 1000 * seconds / (STREAMS * SECONDS * talker.PER_S), events


async def _load(cluster, prefix, word, *, seconds, reads):
    """Complete the runs, each through another node in turn, and return the number of their events."""

    async def one(session, number):
        url, run = f"{cluster.members[number % 3].url}/v1/runs", f"{prefix}-{number}"
        body = {"name": "bench.talk", "input": [seconds, word], "id": run}
        await (await session.post(url, json=body)).read()
        if reads:
            text = await (await session.get(f"{url}/{run}/stream")).text()
            assert text.count("event: item") == seconds * talker.PER_S
        view = await (await session.get(f"{url}/{run}?wait_ms=60000")).json()
        assert view["status"] == "completed", view
        return view["events"]

    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    async with aiohttp.ClientSession(connector=connector, raise_for_status=True) as session:
        return sum(await asyncio.gather(*(one(session, number) for number in range(STREAMS))))


def _delays(cluster):
    """Yield the delay of each item of one stream, read at a node that does not own it."""
    body = {"name": "bench.talk", "input": [SECONDS, ""], "id": "timed"}
    owner = cluster.post(cluster.members[0], "/v1/runs", body)["owner"]
    other = next(each for each in cluster.members if each.number != owner)
    with cluster.client.stream("GET", f"{other.url}/v1/runs/timed/stream") as response:
        for line in response.iter_lines():
            if line.startswith("data:") and (item := json.loads(line[5:])):
                yield time.time() - item["value"]
