"""Queues on real nodes: how many calls run at once."""

from __future__ import annotations

import time
from collections import Counter
from pathlib import Path

import pytest

from raftoral.runtime.config import GROUPS
from tests.harness.bench.processes import Cluster
from tests.runtime.queues import limited

RUNS = 600


def set_concurrency(cluster: Cluster, limit: int) -> None:
    """Give the queue another limit while it is in use."""
    url = f"{cluster.members[0].url}/v1/queues/emails"
    assert cluster.client.put(url, json={"concurrency": limit}).status_code == 200


@pytest.mark.release
@pytest.mark.processes
def test_runs_keep_to_their_queue_while_an_owner_is_killed(tmp_path: Path) -> None:
    """Never more than ten calls run at once on three nodes, and every run ends."""
    calls = tmp_path / "calls"
    app = Path(limited.__file__)
    with Cluster(tmp_path, app=app, environment={"CALLS": str(calls)}) as cluster:
        first, victim, _ = cluster.members
        while not cluster.get(first, "/v1/queues")["queues"]:
            time.sleep(0.01)  # What the code declares later would count.
        # Runs stay with the leader that they began under, and leaders are spread only after a while.
        while [each["leader"] for each in cluster.get(first, "/v1/status")["groups"]].count(
            victim.number
        ) < GROUPS // 4:
            time.sleep(0.05)
        set_concurrency(cluster, 0)
        for number in range(RUNS):
            body = {"name": "mail", "id": f"m-{number}"}
            cluster.post(cluster.members[number % 3], "/v1/runs", body)
        assert not calls.exists(), "the queue holds all calls"
        set_concurrency(cluster, limited.LIMIT)
        while not calls.exists() or len(calls.read_text().splitlines()) < RUNS // 2:
            time.sleep(0.01)
        assert victim.process is not None
        killed = str(victim.process.pid)
        victim.kill()
        with calls.open("a") as file:
            file.write(f"killed {killed}\n")
        victim.start()
        while cluster.get(first, "/v1/runs?status=running&limit=1")["runs"]:
            time.sleep(0.05)
    running: Counter[str] = Counter()
    most = 0
    callers = set()
    for line in calls.read_text().splitlines():
        what, process = line.split()
        if what == "begin":
            callers.add(process)
        running[process] = {"begin": running[process] + 1, "end": running[process] - 1}.get(what, 0)
        most = max(most, running.total())
    assert limited.LIMIT // 2 < most <= limited.LIMIT
    assert killed in callers, "the process that was killed made calls"
