"""What is left when a cluster is lost: a backup, or the folders of those that survived. Real processes."""

from __future__ import annotations

import subprocess
import sys
import threading
import time
from pathlib import Path
from urllib.parse import quote

import httpx
import pytest

from tests.harness.bench.processes import Cluster, Member

pytestmark = pytest.mark.processes

FAMILY = Path(__file__).parents[1] / "family.py"


def _cli(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "raftoral", *map(str, arguments)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


class Caller(threading.Thread):
    """Starts one run after the other, each only after the cluster has acknowledged the one before."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__()
        self._cluster = cluster
        self.started = 0
        self.enough = False

    def run(self) -> None:
        """Go from node to node, and by the ids from group to group."""
        with httpx.Client(timeout=15) as client:
            while not self.enough:
                number = self.started
                body = {"name": "family.child", "input": {"number": number}, "id": f"c-{number}"}
                member = self._cluster.members[number % 3]
                client.post(f"{member.url}/v1/runs", json=body).raise_for_status()
                self.started += 1


@pytest.mark.release
def test_a_lost_cluster_comes_back_from_a_backup_and_from_what_survived(tmp_path: Path) -> None:
    """First all nodes are lost and there is a backup; then one of two is lost, and there is none."""
    file, new = tmp_path / "all.backup", tmp_path / "new"
    with Cluster(tmp_path, app=FAMILY, arguments=("--groups", "4")) as cluster:
        before, after = _back_up_under_load(cluster, file)
        old = cluster.get(cluster.members[0], "/v1/status")["cluster"]
    for code, said in ((0, "of the new cluster"), (2, "already holds the data of a node")):
        restored = _cli("restore", file, "--data", new / "node-1")
        assert restored.returncode == code, restored
        assert said in restored.stdout + restored.stderr
    with Cluster(new, app=FAMILY, size=3, own=True) as cluster:
        first, second = cluster.members
        assert _cli("reopen", "--node", new / "node-1").returncode == 0
        assert cluster.get(first, "/v1/status")["cluster"] != old
        assert cluster.get(first, "/v1/schedules/yearly")["spec"]["when"] == "0 3 1 1 *"
        _check_runs(cluster, first, before, after)
        _wait_members(cluster, 2)
        cluster.post(
            first, "/v1/runs", {"name": "family.parent", "input": {"number": 9}, "id": "p-9"}
        )
        first.kill()
        second.kill()
        folder = new / "node-2"
        asked = _cli("recover", "--data", folder)
        assert (asked.returncode, asked.stderr) == (0, ""), asked
        assert "group 4: " in asked.stdout
        assert "1 of 2 copies" in asked.stdout
        assert "Nothing was changed" in asked.stdout
        done = _cli("recover", "--data", folder, "--force-new-cluster", "--reopen")
        assert (done.returncode, done.stderr) == (0, ""), done
        second.join = ()
        second.start()
        second.wait_ready(cluster.client)
        assert len(cluster.get(second, "/v1/nodes")["nodes"]) == 1
        _check_runs(cluster, second, before, after)
        ended = cluster.get(second, "/v1/runs/p-9?wait_ms=10000")
        assert (ended["status"], ended["result"]) == ("completed", 19), ended


def _back_up_under_load(cluster: Cluster, file: Path) -> tuple[int, int]:
    """Make a backup; return how many runs were acknowledged before it, and at its end."""
    first, second, _ = cluster.members
    schedule = {"name": "family.child", "when": "0 3 1 1 *", "input": {"number": 1}}
    cluster.client.put(f"{first.url}/v1/schedules/yearly", json=schedule).raise_for_status()
    caller = Caller(cluster)
    caller.start()
    for number in range(8):
        body = {"name": "family.parent", "input": {"number": number}, "id": f"p-{number}"}
        cluster.post(cluster.members[number % 3], "/v1/runs", body)
    before = caller.started
    made = _cli("backup", file, "--node", second.url)
    after = caller.started
    caller.enough = True
    caller.join()
    assert (made.returncode, made.stderr) == (0, ""), made
    assert "5 groups" in made.stdout
    assert file.stat().st_mode & 0o777 == 0o600
    again = _cli("backup", file, "--node", second.url)
    assert again.returncode == 2
    assert "a backup never overwrites a file" in again.stderr
    return before, after


def _check_runs(cluster: Cluster, member: Member, before: int, after: int) -> None:
    """Check that parents end, whose children are in other groups, and that no run misses one before it."""
    for number in range(8):
        ended = cluster.get(member, f"/v1/runs/p-{number}?wait_ms=10000")
        assert (ended["status"], ended["result"]) == ("completed", number + 10), ended
    listed: set[str] = set()
    after_id: str | None = ""
    while after_id is not None:
        behind = f"&after={quote(after_id)}" if after_id else ""
        page = cluster.get(member, f"/v1/runs?limit=1000{behind}")
        listed |= {run["id"] for run in page["runs"]}
        after_id = page["after"]
    there = sum(each.startswith("c-") for each in listed)
    assert before <= there <= after + 1
    assert {f"c-{number}" for number in range(there)} <= listed


def _wait_members(cluster: Cluster, count: int) -> None:
    until = time.monotonic() + 20
    while True:
        groups = cluster.get(cluster.members[0], "/v1/status")["groups"]
        if all(len(group["members"]) == count for group in groups):
            return
        assert time.monotonic() < until, groups
        time.sleep(0.05)
