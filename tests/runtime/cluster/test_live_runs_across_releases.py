"""Runs that an earlier release recorded, or left hanging, continue after an upgrade."""

from pathlib import Path

import pytest

from raftoral.formats import NEWEST, RELEASES
from tests.harness.bench.processes import Cluster
from tests.runtime import hanging
from tests.runtime.cluster.releases import EARLIER, release_environment, restart_with, run_upgrade
from tests.waiting import until

pytestmark = pytest.mark.processes

JOBS = 10


@pytest.mark.release
@pytest.mark.parametrize("old_format", [2, 3], ids=lambda number: RELEASES[number])
def test_live_and_hanging_runs_continue_before_and_after_the_upgrade_is_finished(
    tmp_path, old_format
):
    """Three real nodes are replaced one by one."""
    old = release_environment(EARLIER[old_format], tmp_path / "release")
    with Cluster(tmp_path, app=Path(hanging.__file__), environment=old) as cluster:
        first = cluster.members[0]

        def show(run_id):
            return cluster.get(first, f"/v1/runs/{run_id}")

        def start(name, run_id, **more):
            cluster.post(first, "/v1/runs", {"name": name, "id": run_id, **more})

        def finish(run_id):
            cluster.post(first, f"/v1/runs/{run_id}/signals/go", {"payload": "after"})
            until(lambda: show(run_id)["status"] == "completed", 60)
            assert show(run_id)["result"] == "before after"

        def statuses(name):
            return {run["status"] for run in cluster.get(first, f"/v1/runs?name={name}")["runs"]}

        until(lambda: cluster.get(first, "/v1/queues")["queues"], 60)
        for run_id in ("early", "late"):
            start("patient", run_id)
        start("counter", "counter")
        start("silent", "silent", input={"timeout": "6s", "heartbeat": "5s"})
        until(lambda: show("silent")["events"] > 1, 60)
        cluster.post(first, "/v1/runs/silent/pause", {})
        for number in range(JOBS):
            start("job", f"job-{number}", queue="slow")
        # This run ends after the limits of `silent` and a period of the queue have passed.
        start("patient", "clock", input={"seconds": 3})
        finish("clock")
        cluster.post(first, "/v1/runs/silent/resume", {})
        start("patient", "later", input={"seconds": 1})
        finish("later")
        assert (show("counter")["status"], show("counter")["generation"]) == ("running", 1)
        assert show("silent")["status"] == "running"
        assert "paused" in statuses("job")

        for member in cluster.members:
            restart_with(cluster, member, {})
        cluster.wait_full()
        assert cluster.get(first, "/v1/status")["format"] == old_format
        until(lambda: show("counter")["status"] == "completed", 60)
        until(lambda: show("silent")["status"] == "failed", 60)
        assert show("silent")["error"]["name"] == "Timeout"
        until(lambda: statuses("job") == {"completed"}, 60)
        finish("early")

        assert run_upgrade(first, "--finish").returncode == 0
        until(lambda: cluster.get(first, "/v1/status")["format"] == NEWEST, 60)
        finish("late")
