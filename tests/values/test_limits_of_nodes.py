"""The limits of a value on real nodes: far beyond them, and across the upgrade that raises them."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from raftoral import Client, LimitExceeded
from tests.harness.bench.processes import Cluster
from tests.harness.bench.worker_processes import Fleet
from tests.runtime.cluster.releases import EARLIER, release_environment, restart_with
from tests.values import limits_app
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.processes, pytest.mark.xdist_group("processes")]

APP = Path(limits_app.__file__)
TOO_LARGE = [("text", 80 * 2**20), ("flat", 10_000_000), ("nested", 10_000_000)]
DATA_BYTES_MAX = 2**30
LARGE = "x" * 600_000


def test_huge_values_are_refused_under_a_cap_on_memory(tmp_path):
    """By HTTP and as a result, while small runs continue."""
    options = {"under": ("prlimit", f"--data={DATA_BYTES_MAX}"), "arguments": ("--groups", "1")}
    with (
        Cluster(tmp_path, app=APP, own=True, size=2, **options) as cluster,
        Client([url := cluster.members[0].url], timeout=60) as client,
        ThreadPoolExecutor(1) as pool,
    ):
        over = threading.Event()

        def run_small():
            while not over.wait(0.1):
                assert client.run("result", "text", 3) == 3

        small = pool.submit(run_small)
        try:
            for shape, size in TOO_LARGE:
                value = limits_app.SHAPES[shape](size)
                body = json.dumps({"name": "length", "input": [value]}, separators=",:")
                headers = {"content-type": "application/json"}
                response = httpx.post(f"{url}/v1/runs", content=body, headers=headers, timeout=60)
                assert response.status_code == 413, response.text
                assert "cannot be stored" in client.run("result", shape, size)
        finally:
            over.set()
        small.result()
        assert client.run("length", LARGE) == len(LARGE)


def test_nothing_large_reaches_a_node_or_a_worker_of_0_7(tmp_path):
    """A run of 0.7 that has caught each limit replays alike."""
    old = release_environment(EARLIER[6], tmp_path / "release")
    cluster = Cluster(tmp_path, app=APP, environment=old, arguments=("--groups", "2"))
    urls = [each.url for each in cluster.members]
    with (
        cluster,
        Client(urls[:1], timeout=60) as client,
        Fleet(tmp_path, f"{APP}:activities", urls, **old) as old_fleet,
    ):
        old_fleet.wait_for(old_worker := old_fleet.start())
        careful = client.start("careful")
        until(lambda: "signal go" in client.show(careful.id).waiting_for, 60)

        for member in cluster.members:
            restart_with(cluster, member, {}, "--groups", "2")
            with pytest.raises(LimitExceeded, match="upgrade --finish"):
                client.start("length", LARGE)
            assert "may take 262,144" in client.run("result", "text", len(LARGE))
        cluster.wait_full()
        client.finish_upgrade()
        client.signal(careful.id, "go", "now")
        checkpoint, argument, history = careful.result(60)
        assert "may take 266,240" in checkpoint
        assert "may take 262,144" in argument
        assert "8,388,608 bytes" in history
        assert client.run("result", "text", len(LARGE)) == len(LARGE)

        assert client.run("away", 10, timeout=60) == 20
        assert client.run("away", 200_000, timeout=60) == "BadResult"
        waiting = client.start("away", len(LARGE))
        until(lambda: "0.8 or later" in client.show(waiting.id).reason, 60)
        assert old_worker.poll() is None
        (folder := tmp_path / "new").mkdir()
        with Fleet(folder, f"{APP}:activities", urls) as fleet:
            fleet.start()
            until(lambda: client.show(waiting.id).ended, 60)
            assert waiting.result() == 2 * len(LARGE)
