"""Figures of deploying: a large registry, and the check of many live runs. Real processes."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from raftoral import Client
from tests.examples import FIXED_EXAMPLES
from tests.harness.bench.endure import sample
from tests.harness.bench.processes import Cluster

WORKFLOWS, VERSIONS = 200, 5
RUNS, SHAPES = 10_000, 20
ORDER = FIXED_EXAMPLES / "order.rwf"
WAITING = """
workflow waiting version %d (turns: int) {
  signal go()
  checkpoint done = 0
  while done < turns max 100 { done = done + 1 }
  await go
}
"""


def measure() -> list[dict[str, Any]]:
    """Return the figures, one dict each."""
    figures = [*_joining(), *_checking()]
    return [{"name": name, "value": value, "unit": unit} for name, value, unit in figures]


def _joining() -> list[tuple[str, float, str]]:
    """From the start of a process until it is ready in a cluster with 1,000 versions."""
    text = ORDER.read_text().partition('\ntest "')[0]
    with tempfile.TemporaryDirectory() as folder, Cluster(Path(folder), size=1) as cluster:
        with Client(cluster.members[0].url) as client:
            for version in range(1, VERSIONS + 1):
                for number in range(WORKFLOWS):
                    head = f"workflow order{number} version {version}"
                    client.deploy(text.replace("workflow order version 1", head))
        began = time.monotonic()
        cluster.grow(2)
        new = cluster.members[1]
        while cluster.client.get(f"{new.url}/readyz").status_code != 200:
            time.sleep(0.02)
        took = time.monotonic() - began
        assert cluster.get(new, "/v1/status")["definitions"] >= WORKFLOWS * VERSIONS
        return [
            ("join_with_1000_versions_s", took, "s"),
            ("memory_with_1000_versions_mb", sample(new)["memory (MB)"], "MB"),
        ]


def _checking() -> list[tuple[str, float, str]]:
    """The whole command `raftoral deploy --dry-run`, with all live runs and with one of each shape."""
    with tempfile.TemporaryDirectory() as folder, Cluster(Path(folder), size=1) as cluster:
        url, file = cluster.members[0].url, Path(folder) / "waiting.rwf"
        with Client(url) as client, ThreadPoolExecutor(16) as pool:
            client.deploy(WAITING % 1)
            list(pool.map(lambda number: client.start("waiting", number % SHAPES), range(RUNS)))
        file.write_text(WAITING % 2)
        command = [
            sys.executable,
            "-m",
            "raftoral",
            "deploy",
            str(file),
            "--dry-run",
            "--node",
            url,
        ]
        figures = []
        for name, more in (("check_10000_runs_s", []), ("check_sample_s", ["--sample"])):
            began = time.monotonic()
            shown = subprocess.check_output([*command, *more], text=True)
            figures.append((name, time.monotonic() - began, "s"))
            assert shown.count(f"{RUNS // SHAPES} runs of version 1") == SHAPES, shown
        return figures
