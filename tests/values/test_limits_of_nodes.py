"""Values far beyond their limits, on real nodes."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from raftoral import Client
from tests.harness.bench.processes import Cluster
from tests.values import limits_app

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
