"""What a step, a start and an idle node cost in real clusters of several sizes: `python -m tests.harness.bench sizes`.

Each cluster has the default settings, and runs in a network namespace of its own, so that the kernel's count of
loopback bytes is that of the cluster and its callers alone. That needs Linux, `unshare` and `ip`. The load is light,
since all nodes share this machine. The idle cost is measured first, and subtracted.
"""

import json
import statistics
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.harness.bench.processes import Cluster
from tests.harness.chaos.scale import SPREAD_SECONDS_MAX, until_spread

SIZES = (3, 25, 50)
SECONDS = 20
"""A whole number of the periods of the idle traffic."""
RUNS_A_SECOND, STEPS = 3, 10
STARTS_A_SECOND = 20
UNITS = {
    "bytes a step": "B",
    "an idle node": "% of a core",
    "group 0's leader, for a start": "ms",
    "starts that would fill its core, derived": "1/s",
}


def measure(sizes=SIZES):
    """Yield each figure for each size, beside that of the first size."""
    first = None
    for size in sizes:
        command = ["unshare", "-rn", sys.executable, "-m", __name__, str(size)]
        figures = json.loads(subprocess.check_output(command))
        first = first or figures
        for (what, unit), value, base in zip(UNITS.items(), figures, first, strict=True):
            yield {
                "name": f"{size} nodes: {what}",
                "value": value,
                "unit": unit,
                "ratio": value / base,
                "against": f"{sizes[0]} nodes",
            }


def _figures(size):
    """Return the values of `UNITS` for one cluster."""
    with TemporaryDirectory() as folder, Cluster(Path(folder)) as cluster:
        while len(cluster.members) < size:
            cluster.grow(min(size, len(cluster.members) + 4))
        until_spread(cluster)
        cluster.wait_full(SPREAD_SECONDS_MAX)
        _load(cluster, 2 * RUNS_A_SECOND, "bench.ten")
        time.sleep(SECONDS / 2)
        idle_bytes, idle_cpu = _load(cluster, 0, "")
        step_bytes, _ = _load(cluster, RUNS_A_SECOND, "bench.ten")
        _, start_cpu = _load(cluster, STARTS_A_SECOND, "bench.long")
        views = (cluster.get(member, "/v1/status") for member in cluster.members)
        leader = next(
            at for at, view in enumerate(views) if view["groups"][0]["leader"] == view["node"]
        )
    start_s = (start_cpu[leader] - idle_cpu[leader]) / STARTS_A_SECOND
    return [
        (step_bytes - idle_bytes) / (RUNS_A_SECOND * STEPS),
        100 * statistics.median(idle_cpu),
        1_000 * start_s,
        (1 - idle_cpu[leader]) / start_s,
    ]


def _load(cluster, rate, workflow):
    """Start runs without a version through all nodes in turn. Return the bytes and each node's CPU time, per second."""
    started_at, before = time.monotonic(), _counters(cluster)
    for number in range(rate * SECONDS):
        time.sleep(max(0, started_at + number / rate - time.monotonic()))
        member = cluster.members[number % len(cluster.members)]
        cluster.post(member, "/v1/runs", {"name": workflow, "input": [0]})
    time.sleep(max(0, started_at + SECONDS - time.monotonic()))
    seconds = time.monotonic() - started_at
    sent, *cpu = (
        (new - old) / seconds for old, new in zip(before, _counters(cluster), strict=True)
    )
    return sent, cpu


def _counters(cluster):
    """Return the bytes on loopback, and then each node's seconds on a processor."""
    counters = [int(Path("/proc/net/dev").read_text().partition("lo:")[2].split()[0])]
    for member in cluster.members:
        threads = Path(f"/proc/{member.process.pid}/task").glob("*/schedstat")
        counters.append(sum(int(each.read_text().split()[0]) for each in threads) / 1e9)
    return counters


if __name__ == "__main__":
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    print(json.dumps(_figures(int(sys.argv[1]))))
