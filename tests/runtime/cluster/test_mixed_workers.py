"""Real workers and clients of one release with a node of another: this one, and the last one."""

import json
import os
import subprocess
import sys

import pytest

from raftoral import __version__
from tests.harness.bench.processes import Cluster
from tests.harness.bench.worker_processes import Fleet
from tests.runtime.cluster.releases import LAST, LAST_NAME, release_environment

APP = """
import raftoral
from raftoral import Compute, ReceiveSignal, Registry, WorkflowFailed, activity, current_attempt, durable, emit

@activity("pack", idempotent=True)
def pack(text: str) -> list:
    emit("packing")
    return [raftoral.__version__, dict(current_attempt().labels), text + text]

@activity("charge", raises="Declined")
def charge() -> None:
    raise WorkflowFailed("Declined", "no funds")

@activity("post")
def post() -> str:
    raise KeyError("street")

@durable
def order():
    text = yield from ReceiveSignal("text", str)
    packed = yield from Compute("pack", "pack", text)
    try:
        yield from Compute("charge", "charge").raises("Declined")
    except WorkflowFailed as error:
        packed.append(error.name)
    return [*packed, (yield from Compute("post", "post"))]

registry, activities = Registry(workflows=[order]), Registry(activities=[pack, charge, post])
"""

CALLER = """
import json, sys
import raftoral

with raftoral.Client(sys.argv[1], timeout=60) as client:
    run, text = client.start_run("order", [], id="r", labels={"tenant": "acme"}), "x" * 300_000
    run.signal("text", text)
    try:
        run.result(60)
    except raftoral.RunHeld:
        run.resolve("post", "done", result="by hand")
    worker, labels, doubled, *rest = run.result(60)
    assert doubled == text + text
    assert [(each.id, each.status) for each in client.list()] == [("r", "completed")]
    assert [each.value for each in client.stream("r")] == ["packing"]
    print(json.dumps([raftoral.__version__, worker, labels, *rest]))
"""


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("is_node_old", [False, True], ids=["old partners", "old node"])
def test_a_worker_and_a_client_work_with_a_node_of_the_other_release(tmp_path, is_node_old):
    """Labels, large values, streams, a declared error and a held step pass between them."""
    (app := tmp_path / "app.py").write_text(APP)
    old = release_environment(LAST, tmp_path / "release")
    for_node, for_partners = (old, {}) if is_node_old else ({}, old)
    with Cluster(tmp_path, app=app, size=1, environment=for_node) as cluster:
        [node] = cluster.members
        with Fleet(tmp_path, f"{app}:activities", [node.url], **for_partners) as fleet:
            fleet.wait_for(worker := fleet.start())
            command = [sys.executable, "-c", CALLER, node.url]
            called = subprocess.run(
                command, env=os.environ | for_partners, capture_output=True, text=True, check=False
            )
            assert called.returncode == 0, called.stderr + fleet.log(worker) + node.describe()
        [shown] = cluster.get(node, "/v1/nodes")["nodes"]
    ours, theirs = (LAST_NAME, __version__) if is_node_old else (__version__, LAST_NAME)
    assert shown["release"] == ours
    assert json.loads(called.stdout) == [theirs, theirs, {"tenant": "acme"}, "Declined", "by hand"]
