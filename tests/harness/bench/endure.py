"""`python -m tests.harness.bench.endure --minutes 60`: does a year stay flat? Three processes at 30 % load.

Measures memory, disk, file descriptors and latency of each node all the time, and compares the last
quarter with the second one: in the first one caches and logs fill, and nothing is old enough to be
removed. Of latency it takes the median, of the others the mean, since RocksDB merges its files every few
minutes. Exits with 1 if anything is more than 5 % higher. Leaves nothing running and nothing on the disk.
"""

from __future__ import annotations

import argparse
import signal
import statistics
import sys
import tempfile
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

import httpx

from tests.harness.bench.processes import Cluster, Member

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

CLIENTS: Final = 8
LOAD: Final = 0.3
FULL_LOAD_SECONDS: Final = 60.0
"""At first, to know what 30 % are, and to fill caches and logs."""
SAMPLE_SECONDS: Final = 5.0
GROWTH_MAX: Final = 0.05
LATENCY: Final = "latency (ms)"
RETENTION_SHARE: Final = 1 / 12
"""Of an hour, five minutes: the second quarter begins when runs have long been removed."""


@dataclass
class Measured:
    """What was measured of one node: pairs of the time since the start and a value, by name."""

    series: dict[str, list[tuple[float, float]]] = field(default_factory=dict)

    def add(self, name: str, at: float, value: float) -> None:
        """Note a value; several threads may do so at once."""
        self.series.setdefault(name, []).append((at, value))

    def quarter(self, name: str, number: int, seconds: float) -> float:
        """Return the middle of a quarter of the time, from 1 to 4."""
        low, high = (number - 1) * seconds / 4, number * seconds / 4
        middle = statistics.median if name == LATENCY else statistics.fmean
        return middle(value for at, value in self.series[name] if low <= at < high)


# ------------------------------------------------------------------ load
def work(client: httpx.Client, url: str) -> None:
    """Run a workflow of ten steps, and one that sleeps until it gets a signal."""
    ten = client.post(
        f"{url}/v1/runs", json={"name": "bench.ten", "input": {"seed": 1}, "wait_ms": 10_000}
    )
    assert ten.json()["status"] == "completed", ten.text
    doze = client.post(f"{url}/v1/runs", json={"name": "bench.doze", "input": {"span": "1m"}})
    path = f"{url}/v1/runs/{doze.json()['id']}"
    client.post(f"{path}/signals/wake", json={"payload": "up"}).raise_for_status()
    woken = client.get(path, params={"wait_ms": 10_000})
    assert woken.json()["status"] == "completed", woken.text


def load(urls: Sequence[str], seconds: float, pause: float, note: Callable[..., None]) -> int:
    """Work for so long, a client beginning every ``pause`` seconds at most; return how often.

    ``note`` gets the number of the node, when the work began, and how long it took.
    """
    began, problems, counts = time.monotonic(), list[BaseException](), [0] * CLIENTS

    def client(number: int) -> None:
        due = began + pause * number / CLIENTS
        try:
            with httpx.Client(timeout=30, trust_env=False) as http:
                while (now := max(time.monotonic(), due)) < began + seconds and not problems:
                    time.sleep(max(0.0, now - time.monotonic()))
                    node = (number + counts[number]) % len(urls)
                    start = time.monotonic()
                    work(http, urls[node])
                    note(node, start, time.monotonic() - start)
                    counts[number] += 1
                    due = now + pause
        except BaseException as problem:
            problems.append(problem)

    threads = [threading.Thread(target=client, args=(each,)) for each in range(CLIENTS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if problems:
        raise problems[0]
    return sum(counts)


# ------------------------------------------------------------------ measuring
def sample(member: Member) -> dict[str, float]:
    """Return what a node takes from its machine now."""
    assert member.process is not None
    process = Path(f"/proc/{member.process.pid}")
    status = process.joinpath("status").read_text()
    resident = next(line for line in status.splitlines() if line.startswith("VmRSS"))
    return {
        "memory (MB)": int(resident.split()[1]) / 1024,
        "disk (MB)": disk_bytes(member.folder / f"node-{member.number}") / 2**20,
        "descriptors": sum(1 for _ in process.joinpath("fd").iterdir()),
    }


def disk_bytes(folder: Path) -> int:
    """Return the size of a folder; RocksDB may remove a file meanwhile."""
    total = 0
    for path in folder.rglob("*"):
        try:
            total += path.stat().st_blocks * 512
        except FileNotFoundError:
            continue
    return total


def run(seconds: float, folder: Path) -> tuple[list[Measured], float]:
    """Let a cluster work for so long; return what was measured, and the work a second."""
    retention = f"{max(1, round(seconds * RETENTION_SHARE))}s"
    with Cluster(
        folder,
        arguments=("--retention", retention, "--id-retention", retention),
        environment={"RAFTORAL_LOG": "warning"},
    ) as cluster:
        urls = [member.url for member in cluster.members]
        done = load(urls, FULL_LOAD_SECONDS, 0.0, lambda *_: None)
        rate = LOAD * done / FULL_LOAD_SECONDS
        print(f"full load: {done / FULL_LOAD_SECONDS:.1f} works a second; now {rate:.1f}")
        measured = [Measured() for _ in urls]
        began, over = time.monotonic(), threading.Event()

        def watch() -> None:
            while not over.wait(SAMPLE_SECONDS):
                for each, member in zip(measured, cluster.members, strict=True):
                    for name, value in sample(member).items():
                        each.add(name, time.monotonic() - began, value)

        watcher = threading.Thread(target=watch)
        watcher.start()
        try:
            load(
                urls,
                seconds,
                CLIENTS / rate,
                lambda node, at, took: measured[node].add(LATENCY, at - began, took * 1000),
            )
        finally:
            over.set()
            watcher.join()
    return measured, rate


def report(measured: Sequence[Measured], rate: float, seconds: float) -> bool:
    """Print all quarters of each node, and last the greatest growth; return whether all is flat."""
    worst: dict[str, float] = {}
    for number, node in enumerate(measured, 1):
        for name in node.series:
            quarters = [node.quarter(name, quarter, seconds) for quarter in (1, 2, 3, 4)]
            growth = quarters[3] / quarters[1] - 1
            worst[name] = max(worst.get(name, growth), growth)
            values = "  ".join(f"{value:8.1f}" for value in quarters)
            print(f"node {number}  {name:12}  {values}  {growth:+7.1%}")
    is_flat = max(worst.values()) <= GROWTH_MAX
    grown = ", ".join(f"{name.split(' (')[0]} {growth:+.1%}" for name, growth in worst.items())
    print(
        f"{'flat' if is_flat else 'GROWS'}: {seconds / 60:g} minutes at {rate:.1f} works a second, last "
        f"quarter against the second: {grown}"
    )
    return is_flat


def main() -> int:
    """Read the command line, run, clean up."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.harness.bench.endure", description=__doc__
    )
    parser.add_argument("--minutes", type=float, default=60.0)
    seconds = parser.parse_args().minutes * 60
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with tempfile.TemporaryDirectory(prefix="raftoral-endure-") as folder:
        measured, rate = run(seconds, Path(folder))
    return 0 if report(measured, rate, seconds) else 1


if __name__ == "__main__":
    sys.exit(main())
