"""Delayed tasks on three real nodes: all are due within a minute, a tenth are cancelled, and one node is killed."""

import argparse
import asyncio
import statistics
import tempfile
import time
from collections import defaultdict
from datetime import UTC, datetime
from pathlib import Path

from raftoral import AsyncClient
from tests.harness.bench import delays_app
from tests.harness.bench.batch import _each
from tests.harness.bench.processes import Cluster

WINDOW_S = 60


async def play(cluster, ledger, count, lead_s):
    """Start, cancel and await the tasks. Return the due time of each, and the time and the process of the kill."""
    first = time.time() + lead_s
    due = [first + WINDOW_S * number / count for number in range(count)]
    victim, *others = cluster.members
    async with AsyncClient([each.url for each in others]) as client:

        def start(number):
            at = datetime.fromtimestamp(due[number], UTC)
            return client.start_run("remind", [str(ledger), number], id=f"t{number}", start_at=at)

        await _each(range(count), start, 100)
        await _each(range(0, count, 10), lambda number: client.cancel(f"t{number}"), 100)
        assert time.time() < first, "the starts took too long; raise --lead"
        await asyncio.sleep(first + WINDOW_S / 2 - time.time())
        killed = time.time(), victim.process.pid
        victim.kill()
        await asyncio.sleep(WINDOW_S / 2)
        async with asyncio.timeout(600):
            while True:
                statuses = {each.status: each.runs for each in await client.count("status")}
                if statuses.keys() <= {"completed", "cancelled"}:
                    print(statuses)
                    return due, *killed
                await asyncio.sleep(1)


def report(ledger, due, killed_at, killed_pid):
    """Print what the ledger shows, and return whether it is right."""
    attempts = defaultdict(list)
    for number, at, pid in map(str.split, ledger.read_text().splitlines()):
        attempts[int(number)].append((float(at), int(pid)))
    wanted = {number for number in range(len(due)) if number % 10}
    early = sum(at < due[number] for number, each in attempts.items() for at, _ in each)
    repeated = [each for each in attempts.values() if len(each) > 1]
    unexplained = sum(len(each) > 2 or each[0][1] != killed_pid for each in repeated)
    print(
        f"{len(wanted - attempts.keys())} missing, {len(attempts.keys() - wanted)} ran although cancelled, "
        f"{early} early, {len(repeated)} repeated, of which {unexplained} not first by the killed node"
    )
    for name, is_before in (("before", True), ("after", False)):
        late = [
            each[0][0] - due[n] for n, each in attempts.items() if (due[n] < killed_at) == is_before
        ]
        print(
            f"lateness {name} the kill: median {statistics.median(late):.3f} s, "
            f"99th percentile {statistics.quantiles(late, n=100)[98]:.3f} s, most {max(late):.3f} s"
        )
    return attempts.keys() == wanted and not (early or unexplained)


def main():
    """Return 1 if a task is missing, early or wrongly repeated."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=20_000)
    parser.add_argument("--lead", type=float, default=60, help="seconds until the first is due")
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        Cluster(Path(folder), app=Path(delays_app.__file__)) as cluster,
    ):
        ledger = Path(folder, "ledger")
        played = asyncio.run(play(cluster, ledger, given.tasks, given.lead))
        return int(not report(ledger, *played))


if __name__ == "__main__":
    raise SystemExit(main())
