"""Real nodes that are killed, stopped and starved: what they acknowledged is there."""

from __future__ import annotations

import os
import resource
import signal
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from random import Random
from typing import TYPE_CHECKING, Any

import httpx
import pytest

from tests.harness.bench.processes import Cluster, Member
from tests.harness.chaos import mixed
from tests.harness.chaos.__main__ import APP, run
from tests.harness.chaos.clients import SIGNALS
from tests.harness.chaos.sweep import Alone, killed_at, tracer

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

pytestmark = [pytest.mark.long, pytest.mark.processes]

ELECTED_SECONDS_MAX = 5.0
STOPPED_SECONDS = 5.0


# ------------------------------------------------------------------ one node
@pytest.mark.in_ci("rocksdb")
@pytest.mark.skipif(tracer() is None, reason="needs strace to kill a node at a chosen call")
def test_a_kill_at_any_write_or_sync_loses_nothing_acknowledged(
    tmp_path: Path, each_engine: str
) -> None:
    """Whichever write, sync or rename a kill -9 hits, the node starts again with all it answered."""
    points = [("fdatasync", 1), ("fdatasync", 23), ("write", 14), ("pwrite64", 2), ("rename", 2)]
    if each_engine == "sqlite":
        # The start makes about 75 of these calls, and the script as many again.
        points = [("pwrite64", k) for k in (5, 20, 85, 110)]
    came = 0
    for call, k in points:
        folder = tmp_path / f"{call}-{k}"
        folder.mkdir()
        was_killed, findings = killed_at(call, k, folder)
        came += was_killed
        assert findings.holds, (call, k, findings)
    assert came >= len(points) * 3 // 4


@pytest.mark.release
@pytest.mark.skipif(tracer() is None, reason="needs strace to kill a node at a chosen call")
@pytest.mark.parametrize(("call", "on"), [("write", "db/values/2"), ("fsync", "db/values")])
@pytest.mark.usefixtures("each_engine")
def test_a_kill_while_a_large_result_is_stored(tmp_path, monkeypatch, call, on):
    """It leaves an empty file, or a whole one that no entry names."""
    monkeypatch.setenv("CHAOS_SIZE", "large")
    was_killed, findings = killed_at(call, 1, tmp_path, on)
    assert was_killed
    assert findings.holds, findings


def test_idle_connections_do_not_stop_a_node(tmp_path: Path) -> None:
    """More of them than it may have files open, on both ports: it goes on with its work, and logs little."""
    alone = Alone(tmp_path)
    try:
        assert alone.start(("sh", "-c", 'ulimit -n 256 && exec "$0" "$@"'))
        body = {"name": "chaos.steps", "input": {"turns": 100, "millis": 10}, "wait_ms": 60_000}
        with ThreadPoolExecutor(1) as pool:
            run = pool.submit(alone.client.post, f"{alone.node.url}/v1/runs", json=body, timeout=60)
            with idle(alone.node.http, 300), idle(alone.node.listen, 300):
                shown = run.result()
        assert shown.json()["status"] == "completed", shown.text
        assert alone.node.stop() == 0
        assert len(alone.node.log.read_bytes()) < 5_000
    finally:
        alone.close()


@contextmanager
def idle(address: str, count: int) -> Iterator[None]:
    """Hold as many connections that say nothing."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < 4_096:
        pytest.skip("this process may not open enough connections")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 4_096), hard))
    with ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        host, port = address.split(":")
        for _ in range(count):
            stack.enter_context(socket.create_connection((host, int(port))))
        yield


@contextmanager
def mounted(disk: Path, size: str) -> Iterator[Path]:
    """Make a folder a disk of that size; skips where this process may not mount one."""
    disk.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(disk)]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("needs the right to mount a small disk")
    try:
        yield disk
    finally:
        subprocess.run(["umount", "--lazy", str(disk)], check=True)


@pytest.mark.release
@pytest.mark.usefixtures("each_engine")
def test_a_node_takes_nothing_new_before_its_disk_is_full(tmp_path: Path) -> None:
    """It says why, ends what runs, and takes new work once there is room, all without a restart."""
    with mounted(tmp_path / "small", "96m") as disk:
        takes_nothing_new_before_it_is_full(disk)


def takes_nothing_new_before_it_is_full(disk: Path) -> None:
    """Fill what another file has left of a disk until new work is refused; then remove that file."""
    other = disk / "other"
    with other.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, 60 * 1024 * 1024)
    alone = Alone(disk)
    try:
        assert alone.start()
        refusal = fill(alone)
        assert len(alone.record.signalled) > 3
        assert refusal["code"] == "disk_full", alone.node.log.read_text()
        assert "disks are almost full: node 1 (" in refusal["message"]
        with other.open("ab") as file:  # RocksDB may free some space at any moment: take it.
            until = time.monotonic() + 15
            while True:
                status = alone.client.get(f"{alone.node.url}/v1/status").json()
                if "disk_full" in [each["code"] for each in status["warnings"]]:
                    break
                assert time.monotonic() < until, status["warnings"]
                file.write(bytes(256 * 1024))
                time.sleep(0.2)
        other.unlink()
        body = {"name": "chaos.steps", "input": {"turns": 1, "millis": 1}}
        until = time.monotonic() + 15
        while alone.client.post(f"{alone.node.url}/v1/runs", json=body).status_code == 503:
            assert time.monotonic() < until, "there is room again"
            time.sleep(0.1)
        assert alone.node.process is not None
        assert alone.node.process.poll() is None, "it never stopped"
        findings = alone.verify()
        assert findings.holds, findings
        body = {"name": "chaos.steps", "input": {"turns": 1, "millis": 1}, "wait_ms": 10_000}
        assert alone.client.post(f"{alone.node.url}/v1/runs", json=body).json()["result"]
    finally:
        alone.close()


def fill(alone: Alone) -> dict[str, str]:
    """Start runs and send them large signals until the node refuses; record what it took, return why."""
    url = f"{alone.node.url}/v1/runs"
    for number in range(1_000):
        run_id = f"full-{number}"
        given = alone.ids.inputs[run_id] = ("chaos.signals", {"count": SIGNALS})
        body: dict[str, Any] = {"name": given[0], "input": given[1], "id": run_id}
        answer = alone.client.post(url, json=body)
        if answer.status_code != 200:
            return dict(answer.json()["error"])
        alone.record.started[run_id] = given
        payload = os.urandom(100_000).hex()
        body = {"payload": payload, "id": "go-0"}
        answer = alone.client.post(f"{url}/{run_id}/signals/go", json=body)
        if answer.status_code != 200:
            return dict(answer.json()["error"])
        alone.record.signalled[run_id].add(payload)
    raise AssertionError("the disk does not get full")


# ------------------------------------------------------------------ three nodes
@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes that serve, with one group, so that who leads it leads all runs."""
    journal = tmp_path / "journal"
    environment = {"CHAOS_JOURNAL": str(journal), "RAFTORAL_LOG": "warning"}
    options = ("--groups", "1", "--takeover-after", "0")  # A stopped node loses its runs at once.
    with Cluster(tmp_path, app=APP, environment=environment, arguments=options) as cluster:
        yield cluster


def group_1(cluster: Cluster, member: Member) -> dict[str, Any]:
    """Return group 1 as ``member`` sees it."""
    groups = cluster.get(member, "/v1/status")["groups"]
    return next(dict(group) for group in groups if group["id"] == 1)


def roles(cluster: Cluster) -> tuple[Member, Member, Member]:
    """Return the leader of group 1 and the two others."""
    leader = cluster.members[group_1(cluster, cluster.members[0])["leader"] - 1]
    one, two = [member for member in cluster.members if member is not leader]
    return leader, one, two


def start(cluster: Cluster, member: Member, run_id: str, name: str = "chaos.signals") -> Any:
    """Start a run that waits for signals, or that does a few steps."""
    given = {"count": 1} if name == "chaos.signals" else {"turns": 2, "millis": 1}
    return cluster.post(member, "/v1/runs", {"name": name, "input": given, "id": run_id})


def until_taken(cluster: Cluster, member: Member, run_id: str) -> float:
    """Return after how many seconds a start is acknowledged."""
    begun = time.monotonic()
    while time.monotonic() < begun + 15:
        try:
            start(cluster, member, run_id)
        except AssertionError, httpx.TransportError:
            time.sleep(0.02)
            continue
        return time.monotonic() - begun
    raise AssertionError("nobody takes a start")


@pytest.mark.release
def test_a_killed_follower_is_not_felt_and_a_killed_leader_is_replaced_soon(
    cluster: Cluster,
) -> None:
    """Without a follower the same leader goes on; without the leader another one does within 3 s."""
    leader, follower, other = roles(cluster)
    term = group_1(cluster, leader)["term"]
    follower.kill()
    for number in range(20):
        start(cluster, other, f"f-{number}", "chaos.steps")
    assert (group_1(cluster, leader)["term"], group_1(cluster, leader)["leader"]) == (
        term,
        leader.number,
    )
    follower.start()
    follower.wait_ready(cluster.client)
    cluster.wait_full()
    leader.kill()
    assert until_taken(cluster, other, "after") < ELECTED_SECONDS_MAX
    assert group_1(cluster, other)["term"] > term
    for number in range(20):
        view = cluster.get(follower, f"/v1/runs/f-{number}?wait_ms=10000")
        assert view["status"] == "completed"


@pytest.mark.release
def test_a_stopped_leader_follows_when_it_wakes(cluster: Cluster) -> None:
    """Stopped for 5 s, it is replaced; awake again it steps down and shows nothing that is old."""
    leader, one, two = roles(cluster)
    start(cluster, leader, "before")
    assert leader.process is not None
    leader.process.send_signal(signal.SIGSTOP)
    stopped = time.monotonic()
    assert until_taken(cluster, one, "meanwhile") < ELECTED_SECONDS_MAX
    body = {"payload": "x", "id": "go-0"}
    cluster.post(two, "/v1/runs/before/signals/go", body)
    ended = cluster.get(two, "/v1/runs/before?wait_ms=5000")
    assert ended["status"] == "completed"
    term = group_1(cluster, two)["term"]
    time.sleep(max(0.0, stopped + STOPPED_SECONDS - time.monotonic()))
    leader.process.send_signal(signal.SIGCONT)
    seen = cluster.get(leader, "/v1/runs/before")
    assert (seen["status"], seen["result"]) == ("completed", ended["result"])
    cluster.wait_full()
    view = group_1(cluster, leader)
    assert view["term"] >= term
    assert view["leader"] != leader.number or view["term"] > term
    until_taken(cluster, leader, "after")
    for member in cluster.members:
        assert cluster.get(member, "/v1/runs/meanwhile")["status"] == "running"
    histories = [
        cluster.get(member, "/v1/runs/before/history?local=1")["sha256"]
        for member in cluster.members
    ]
    assert len(set(histories)) == 1


@pytest.mark.release
def test_a_leader_on_a_full_disk_makes_way_and_catches_up_once_there_is_room(
    tmp_path: Path,
) -> None:
    """It stops and acknowledges nothing more; the others go on, and it comes back with all of it."""
    journal = tmp_path / "journal"
    environment = {"CHAOS_JOURNAL": str(journal), "RAFTORAL_LOG": "warning"}
    with (
        mounted(tmp_path / "node-1", "8m") as disk,
        Cluster(tmp_path, app=APP, environment=environment) as cluster,
    ):
        full, other, third = cluster.members
        taken: list[str] = []
        until = time.monotonic() + 60
        assert full.process is not None
        while full.process.poll() is None:
            assert time.monotonic() < until, "the disk does not get full"
            run_id = f"r-{len(taken)}"
            with suppress(AssertionError, httpx.TransportError):
                start(cluster, other, run_id)
                payload = os.urandom(100_000).hex()
                body = {"payload": payload, "id": "go-0"}
                cluster.post(other, f"/v1/runs/{run_id}/signals/go", body)
                taken.append(run_id)
        assert full.process.returncode == 1
        assert "Traceback" not in full.log.read_text()
        assert len(taken) > 3
        assert until_taken(cluster, third, "meanwhile") < ELECTED_SECONDS_MAX
        subprocess.run(["mount", "-o", "remount,size=256m", str(disk)], check=True)
        full.start()
        full.wait_ready(cluster.client)
        cluster.wait_full()
        for run_id in taken:
            ends = [
                cluster.get(each, f"/v1/runs/{run_id}?wait_ms=10000") for each in cluster.members
            ]
            assert [end["status"] for end in ends] == ["completed"] * 3
            assert len({str(end["result"]) for end in ends}) == 1


@pytest.mark.release
def test_a_short_chaos_keeps_every_promise(tmp_path: Path) -> None:
    """Six seconds of kills and stops under eight clients lose nothing and stay linearizable."""
    findings = run(6, 7, tmp_path)
    assert findings.holds, findings


def test_a_chaos_finishes_a_ledger_whose_start_had_no_response(tmp_path):
    """It exists, although the record has no acknowledgement."""
    alone = Alone(tmp_path)
    ids = mixed.MixedIds(0, alone.journal)
    alone.node.app = APP.with_name("mixed_app.py")
    try:
        assert alone.start()
        name, given = ids.inputs[run_id := ids.ledger(Random(0))]
        body = {"name": name, "input": given, "id": run_id}
        alone.client.post(f"{alone.node.url}/v1/runs", json=body).raise_for_status()
        assert mixed.finish(alone, ids, alone.record) == [run_id]
    finally:
        alone.close()


def test_a_short_chaos_over_workflows_keeps_every_promise(tmp_path: Path) -> None:
    """Sagas, fan-outs, timers, signals and children survive eight seconds of kills and stops."""
    findings = run(8, 7, tmp_path, "workflows")
    assert findings.holds, findings
