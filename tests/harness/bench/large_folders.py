"""Three nodes with 1 GB each in SQLite, under load: the longest write, and the elections.

Each folder is filled with copies of the keys of one run, under random ids. New runs have random ids too, so each reads
and changes a block that is not cached. The first node also has a thread that computes without a pause.
"""

import argparse
import asyncio
import multiprocessing
import threading
import time
from contextlib import closing
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from uuid import uuid4

from raftoral import Compute, Flow, Node, Registry, activity, durable
from raftoral.storage.base import NodeStore
from raftoral.storage.opening import FolderStore
from tests.harness.bench.ten.load import addresses

TEMPLATE = "template" * 4
IN_FLIGHT = 33
SETTLED_S = 10


@activity("text")
async def text(size: int) -> str:
    """Return a value of that size."""
    return "x" * size


@durable
def ten(size: int) -> Flow[None]:
    """Run ten steps."""
    for number in range(10):
        yield from Compute(f"s{number}", text, size)


def fill(folder, megabytes):
    """Copy the template's own keys, which no index lists. All nodes get the same pairs."""
    random, name = Random(1), TEMPLATE.encode()
    with closing(FolderStore(folder)) as store:
        groups = [store.group(each) for each in store.groups()[1:]]
        pairs = [(k, v) for g in groups for k, v in g.machine.scan(b"") if 0 <= k.find(name) < 5]
        copies = megabytes * 10**6 // sum(len(k + v) for k, v in pairs) // len(groups)
        for group in groups:
            ids = sorted(random.randbytes(16).hex().encode() for _ in range(copies))
            for at in range(0, copies, 20):
                for each in ids[at : at + 20]:
                    for key, value in pairs:
                        group.machine.put(key.replace(name, each), value)
                group.stage()
                store.flush(sync=False)


def time_writes():
    """Return a list that gets the wall time and the CPU time of each write from now on, in milliseconds."""
    times, write = [], NodeStore.write

    def timed(self, batch, *, sync):
        wall, cpu = time.perf_counter(), time.thread_time()
        write(self, batch, sync=sync)
        times.append((1000 * (time.perf_counter() - wall), 1000 * (time.thread_time() - cpu)))

    NodeStore.write = timed
    return times


async def terms(node):
    """Return the sum of all groups' terms."""
    return sum(each.term for each in (await node.status()).groups)


async def settle(node):
    """Wait until all groups have three members, and the leaders have stopped moving."""
    before = None
    while before != (before := await terms(node)) or any(  # noqa: ASYNC110
        len(each.members) < 3 for each in (await node.status()).groups
    ):
        await asyncio.sleep(SETTLED_S)


async def load(node, seconds, *, is_busy):
    """Keep runs in flight, and return a line of figures."""
    until, times, before, runs = time.monotonic() + seconds, time_writes(), await terms(node), []

    def compute():
        while is_busy and time.monotonic() < until:
            sum(range(200))

    async def call():
        while time.monotonic() < until:
            runs.append(await node.run(ten, 20, id=uuid4().hex))

    threading.Thread(target=compute).start()
    await asyncio.gather(*(call() for _ in range(IN_FLIGHT)))
    wall, cpu = map(sorted, zip(*times, strict=True))
    return (
        f"{len(runs)} runs, {await terms(node) - before} elections, {len(wall)} writes: "
        f"99% within {wall[len(wall) * 99 // 100]:.0f} ms, the longest {wall[-1]:.0f} ms, "
        f"the most CPU time {cpu[-1]:.0f} ms{' (beside a busy thread)' * is_busy}"
    )


async def member(folder, listen, seeds, barrier, args):
    """Found the cluster, fill the folder, and measure."""
    registry = Registry(workflows=[ten], activities=[text])
    settings = {
        "data": folder,
        "storage": args.storage,
        "listen": listen,
        "join": seeds,
        "expect": 3,
    }
    async with Node(registry, **settings) as node:
        await node.run(ten, 2000, id=TEMPLATE)
        await settle(node)
        await asyncio.to_thread(barrier.wait)
    fill(folder, args.megabytes)
    await asyncio.to_thread(barrier.wait)
    async with Node(registry, **settings) as node:
        await settle(node)
        await asyncio.to_thread(barrier.wait)
        figures = await load(node, args.seconds, is_busy=listen == seeds[0])
        size = sum(each.stat().st_size for each in folder.glob("db/**/*"))
        print(f"{size // 10**6} MB, {figures}", flush=True)
        await asyncio.to_thread(barrier.wait)


def run_member(*arguments):
    """The main function of a node's process."""
    asyncio.run(member(*arguments))


def main():
    """Print a line for each node."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--seconds", type=int, default=120)
    parser.add_argument("--storage", default="sqlite")
    args, seeds = parser.parse_args(), addresses(3)
    context = multiprocessing.get_context("spawn")
    barrier = context.Barrier(3, timeout=300)
    with TemporaryDirectory() as root:
        arguments = [(Path(root, str(n)), at, seeds, barrier, args) for n, at in enumerate(seeds)]
        processes = [context.Process(target=run_member, args=each) for each in arguments]
        for each in processes:
            each.start()
        for each in processes:
            each.join()


if __name__ == "__main__":
    main()
