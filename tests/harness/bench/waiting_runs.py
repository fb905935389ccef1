"""What waiting runs cost one node after a restart: CPU time until it is idle, memory, and pauses of its loop.

Each size adds runs to the one before, and each restart is a new process with default settings. A run waits for a
signal, with a time limit, or with ``--delayed`` for its start.
"""

import argparse
import asyncio
import gc
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

from raftoral import Node
from raftoral.runtime.execution.driver.eviction import QUIET_CHECKS
from raftoral.runtime.execution.driver.stall_check import CHECK_EVERY_S
from tests.harness.bench.app import doze, registry
from tests.harness.bench.batch import _each, _resident

QUIET_S = (QUIET_CHECKS + 1) * CHECK_EVERY_S
"""By then, every run has its mark, and each periodic check has run."""


async def fill(folder, first, end, delay):
    """Start more runs."""
    async with Node(registry, data=folder, listen="127.0.0.1:0") as node:
        await _each(
            range(first, end),
            lambda n: node.start_run(doze, ["14d"], id=f"doze-{n:012}", delay=delay),
            400,
        )
        await asyncio.sleep(QUIET_S)


async def longest_pause(is_done):
    """Return the most CPU time that an iteration of the calling loop takes, so that other load does not count."""
    longest = 0.0
    while not is_done():
        before = time.thread_time()
        await asyncio.sleep(0)
        longest = max(longest, time.thread_time() - before)
    return longest


async def restart(folder, count):
    """Print the figures of one restart."""
    before = time.process_time()
    async with Node(registry, data=folder, listen="127.0.0.1:0") as node:
        started_s, executors = time.process_time() - before, node._engine.executors.values()
        loading = await node._call(longest_pause(lambda: all(each.is_idle() for each in executors)))
        idle_s, replays = time.process_time() - before, node._engine._attempts.counters.cache_misses
        assert sum(each.count() for each in executors) == count
        until = time.monotonic() + QUIET_S
        waiting = await node._call(longest_pause(lambda: time.monotonic() > until))
        before = time.thread_time()
        gc.collect()
        collection = time.thread_time() - before
        print(
            f"| {count:,} | {started_s:.1f} s | {idle_s:.1f} s | {replays:,} | {_resident() / 1e6:.0f} MB "
            f"| {1000 * max(loading, waiting):.0f} ms | {1000 * collection:.0f} ms |",
            flush=True,
        )


def _run(part, *args):
    asyncio.run(part(*args))


def main():
    """Print a Markdown table with a row for each size."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sizes", nargs="*", type=int, default=[0, 50_000, 500_000])
    parser.add_argument("--delayed", action="store_const", const="14d", dest="delay")
    given = parser.parse_args()
    sizes = sorted(given.sizes)
    print(
        "| waiting runs | CPU until started | CPU until idle | replays | memory "
        f"| longest pause once started | a full collection |\n|{' ---: |' * 7}",
        flush=True,
    )
    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(1, get_context("spawn"), max_tasks_per_child=1) as processes,
    ):
        for first, end in zip([0, *sizes], sizes, strict=False):
            processes.submit(_run, fill, folder, first, end, given.delay).result()
            processes.submit(_run, restart, folder, end).result()


if __name__ == "__main__":
    main()
