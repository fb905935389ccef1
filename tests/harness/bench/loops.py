"""A healthy workflow on three real nodes, first alone and then beside runs that all reach an endless loop at once.

Afterwards the looping runs are terminated with `raftoral bulk terminate`, and retried on a fixed version.
"""

import argparse
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from raftoral import Client
from tests.harness.bench.processes import Cluster

APP = Path(__file__).with_name("loops_app.py")
LOOPING = "bench.pages"
COUNT = 600
SECONDS = 120.0
GAP_S = 0.1
ROWS = 100


def measure(count=COUNT, seconds=SECONDS, *, only_loops=False):
    """Yield the figures of one new cluster. Raises if a healthy or a retried run does not complete."""
    with (
        TemporaryDirectory() as folder,
        Cluster(Path(folder), app=APP) as cluster,
        Client(cluster.members[0].url) as client,
    ):
        _wait_for_stable_leaders(cluster)
        if not only_loops:
            yield from _healthy_runs(cluster, client, seconds, "without loops")
        ids = [f"loop-{number}" for number in range(count)]
        at = datetime.now(UTC) + timedelta(seconds=2 + count / 100)
        terms = _terms(cluster)
        with ThreadPoolExecutor(8) as pool:
            [*pool.map(lambda each: client.start(LOOPING, ROWS, 0, at, id=each, version=1), ids)]
        time.sleep(max(0, at.timestamp() - time.time()))
        yield from _healthy_runs(cluster, client, seconds, f"with {count} loops", terms)
        parked = sum(each.runs for each in client.count(where='status == "parked"'))
        yield _figure("looping runs that have parked", parked, "runs")
        if not only_loops:
            looping = f'workflow == "{LOOPING}"'
            yield _bulk(cluster, "terminate", looping)
            yield _bulk(cluster, "retry", f'{looping} and status == "terminated"', "--version", "2")
            results = [client.wait(each, 60).result for each in ids]
            assert results == [ROWS] * count, results
            yield _figure("completed on the fix", len(results), "runs")


def _terms(cluster):
    """Return the sum of the groups' terms, which each election raises by one."""
    views = [cluster.get(member, "/v1/status")["groups"] for member in cluster.members]
    return sum(max(each["term"] for each in group) for group in zip(*views, strict=True))


def _wait_for_stable_leaders(cluster):
    """Wait until a new cluster has spread its leaders, since each transfer is an election too."""
    before = None
    while before != (before := _terms(cluster)):
        time.sleep(5)


def _healthy_runs(cluster, client, seconds, label, terms=None):
    """Complete one run after another, and yield their figures with the elections since ``terms``."""
    terms, until, times = terms or _terms(cluster), time.monotonic() + seconds, []
    while (started := time.monotonic()) < until:
        assert client.run("bench.ten", 0, timeout=60) == 45
        times.append(time.monotonic() - started)
        time.sleep(GAP_S)
    yield _figure(f"healthy runs {label}, all completed", len(times), "runs")
    yield _figure(f"median healthy run {label}", median(times) * 1000, "ms")
    yield _figure(f"slowest healthy run {label}", max(times) * 1000, "ms")
    yield _figure(f"elections {label}", _terms(cluster) - terms, "")


def _bulk(cluster, verb, where, *options):
    """Apply a bulk command to the runs that match a filter, and return its duration."""
    command = [sys.executable, "-m", "raftoral", "bulk", verb, *options, "--yes"]
    command += ["--where", where, "--node", cluster.members[0].url]
    started = time.monotonic()
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return _figure(f"bulk {verb}", time.monotonic() - started, "s")


def _figure(name, value, unit):
    return {"name": name, "value": value, "unit": unit}


def main():
    """Print the figures of each repeat."""
    parser = argparse.ArgumentParser("python -m tests.harness.bench.loops", description=__doc__)
    parser.add_argument("--count", type=int, default=COUNT, help="the number of looping runs")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="the length of each phase")
    parser.add_argument("--repeats", type=int, default=1, help="each has a new cluster")
    parser.add_argument("--only-loops", action="store_true", help="omit the control and the repair")
    options = parser.parse_args()
    for repeat in range(1, options.repeats + 1):
        for figure in measure(options.count, options.seconds, only_loops=options.only_loops):
            print("{}: {name}: {value:.5g} {unit}".format(repeat, **figure), flush=True)


if __name__ == "__main__":
    main()
