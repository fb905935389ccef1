"""The CPU time of a step through nginx beside TCP, on clusters that take the same load in turn."""

import asyncio
import os
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from raftoral import AsyncClient
from tests.harness.chaos.proxied import NGINX, SCHEMES, ProxiedCluster

ROUNDS = 7
IN_FLIGHT = 30
RUNS_EACH = 4
STEPS_OF_A_RUN = 10


def measure():
    """Yield the figure of each scheme, with its ratio to TCP. nginx's own time is not counted."""
    if NGINX is None or not Path("/proc/self/stat").exists():
        print("tunnels are not measured: that needs Linux and nginx")
        return
    with ExitStack() as stack:
        clusters = {}
        for scheme in ("tcp", *SCHEMES):
            folder = Path(stack.enter_context(TemporaryDirectory()))
            clusters[scheme] = stack.enter_context(ProxiedCluster(folder, scheme))
            _ms_per_step(clusters[scheme])
        rounds = [
            {scheme: _ms_per_step(cluster) for scheme, cluster in clusters.items()}
            for _ in range(ROUNDS)
        ]
    for scheme in SCHEMES:
        yield {
            "name": f"peers over {scheme}, CPU time of a step",
            "value": median(each[scheme] for each in rounds),
            "unit": "ms",
            "ratio": median(each[scheme] / each["tcp"] for each in rounds),
            "against": f"TCP {median(each['tcp'] for each in rounds):.2f}",
        }


def _ms_per_step(cluster):
    async def call(member):
        async with AsyncClient(member.url, patience=60) as client:
            for _ in range(RUNS_EACH):
                assert await client.run("bench.ten", 0) == 45

    async def load():
        await asyncio.gather(*(call(cluster.members[n % 3]) for n in range(IN_FLIGHT)))

    before = sum(map(_cpu_s, cluster.members))
    asyncio.run(load())
    used = sum(map(_cpu_s, cluster.members)) - before
    return used * 1000 / (IN_FLIGHT * RUNS_EACH * STEPS_OF_A_RUN)


def _cpu_s(member):
    fields = Path(f"/proc/{member.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
