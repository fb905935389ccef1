"""What remote steps cost, with real processes.

With 64 runs at once, a step should take at most 4 times the CPU time of a local one on a worker, and 2.5 times on
another node. The fan-out should take under 15 s, a waiting step under 5 KB, and idle workers under a tenth of a core.
"""

import asyncio
import mmap
import time
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

from raftoral import AsyncClient, Node, Worker
from tests.harness.bench import workers_app
from tests.harness.bench.processes import Cluster
from tests.harness.bench.worker_processes import Fleet
from tests.harness.chaos.scale import processor_seconds
from tests.waiting import until_async

APP = Path(workers_app.__file__)
RUNS, STEPS, ROUNDS = 64, 25, 2
ITEMS, WORKERS, SLOTS = 200, 4, 5
WAITING = 50_000
IDLE_WORKERS, IDLE_S = 100, 12
PLACES = {
    "local": "a local step",
    "on_node": "a step on one node of three",
    "on_worker": "a step on a worker",
}


def measure():
    """Yield the figures. The memory comes first, while this process has freed none."""
    for part in (waiting_steps, on_three_nodes):
        with TemporaryDirectory() as folder:
            yield from part(Path(folder))


def waiting_steps(folder):
    """Yield the growth of one node's resident memory for each run whose step has no worker."""

    def resident():
        return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE

    async def start(node, numbers):
        for _ in numbers:
            await node.start("series", "on_worker", 1)

    async def main():
        async with Node(
            workers_app.registry, data=folder, listen="127.0.0.1:0", http="127.0.0.1:0"
        ) as node:
            async with Worker(
                workers_app.activities, node.url, token=await node.create_token("work")
            ):
                await node.run("series", "on_worker", 1)

            async def all_wait():
                await asyncio.sleep(1)
                return (
                    f'raftoral_remote_steps{{activity="on_worker"}} {WAITING}.0'
                    in await node.metrics()
                )

            await node.metrics()
            before, numbers = resident(), iter(range(WAITING))
            await asyncio.gather(*(start(node, numbers) for _ in range(128)))
            await until_async(all_wait, 600)
            return (resident() - before) / WAITING / 1000

    yield {
        "name": f"each of {WAITING:,} waiting steps, with its run",
        "value": asyncio.run(main()),
        "unit": "KB",
    }


def on_three_nodes(folder):
    """Yield the cost of a step, the time of a fan-out, and the cost of idle workers."""
    cluster = Cluster(folder, app=APP)
    cluster.members[-1].environment = {"BENCH_TAKER": "1"}
    urls = [each.url for each in cluster.members]
    with cluster, Fleet(folder, f"{APP}:activities", urls) as fleet:
        fleet.wait_for(worker := fleet.start())
        costs = asyncio.run(_step_ms(urls, [*cluster.members, SimpleNamespace(process=worker)]))
        for place, name in PLACES.items():
            ratio = {"ratio": costs[place] / costs["local"], "against": PLACES["local"]}
            yield {"name": name, "value": costs[place], "unit": "ms of CPU", **ratio}
        _stop(fleet)
        for worker in [fleet.start("--slots", str(SLOTS)) for _ in range(WORKERS)]:
            fleet.wait_for(worker)
        name = f"{ITEMS} items of 1 s on {WORKERS} workers of {SLOTS} slots"
        yield {"name": name, "value": asyncio.run(_fan_out_s(urls)), "unit": "s"}
        _stop(fleet)
        for count in (0, IDLE_WORKERS):
            share = asyncio.run(_idle_share(urls, cluster.members, count))
            yield {
                "name": f"the busiest node with {count} idle workers",
                "value": 100 * share,
                "unit": "% of a core",
            }


def _stop(fleet):
    for process in fleet.processes:
        process.terminate()
        process.wait()


async def _step_ms(urls, processes):
    """Return the CPU time of all processes for one step, by place. The places take turns."""
    seconds = Counter()
    async with AsyncClient(urls, patience=60) as client:
        for place in PLACES:
            await asyncio.gather(*(client.run("series", place, 1) for _ in range(RUNS)))
        for place in [*PLACES] * ROUNDS:
            seconds[place] -= sum(map(processor_seconds, processes))
            await asyncio.gather(*(client.run("series", place, STEPS) for _ in range(RUNS)))
            seconds[place] += sum(map(processor_seconds, processes))
    return {place: 1000 * each / (RUNS * STEPS * ROUNDS) for place, each in seconds.items()}


async def _fan_out_s(urls):
    async with AsyncClient(urls, patience=60) as client:
        started = time.monotonic()
        assert max(await client.run("fan", ITEMS)) == SLOTS
        return time.monotonic() - started


async def _idle_share(urls, members, count):
    """Return the largest share of a core that a node uses, with that many workers in this process."""
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(AsyncClient(urls))
        token = await client.create_token("work")
        for number in range(count):
            await stack.enter_async_context(
                Worker(workers_app.activities, urls, name=str(number), token=token)
            )
        await asyncio.sleep(2)
        before = [*map(processor_seconds, members)]
        await asyncio.sleep(IDLE_S)
        used = max(processor_seconds(each) - was for each, was in zip(members, before, strict=True))
        assert sum(not each.node for each in (await client.workers()).takers) == count
        return used / IDLE_S
