"""Peer calls between this release and the last one, in a cluster with more nodes than replicas."""

import pytest

from raftoral import Client, WorkflowFailed
from raftoral.security.keys import create_ring
from tests.harness.bench.processes import Cluster
from tests.runtime.cluster.releases import LAST, release_environment
from tests.waiting import until

APP = """
import os
from raftoral import Compute, ReceiveSignal, Registry, WorkflowFailed, activity, durable

@activity("charge", raises="Declined")
def charge(flag: str) -> None:
    if not os.path.exists(flag):
        raise WorkflowFailed("Declined", "no funds")

@durable
def order(flag: str):
    note = yield from ReceiveSignal("approve", str)
    yield from Compute("charge", charge, flag)
    return note

registry = Registry.of(__name__)
"""


def use_every_call(client, flag):
    """Start, show, list, signal, retry, fork and cancel, through one node."""
    run = client.start("order", str(flag), id=flag.name)
    until(lambda: "approve" in client.show(run.id).waiting_for)
    assert [each.id for each in client.list("running")] == [run.id]
    run.signal("approve", "by ann")
    with pytest.raises(WorkflowFailed, match="no funds"):
        run.result(60)
    flag.touch()
    run.retry()
    assert run.result(60) == "by ann"
    fork = client.fork(run.id, 1, new_id=f"fork-of-{run.id}")
    until(lambda: "approve" in client.show(fork.id).waiting_for)
    client.cancel(fork.id)
    assert client.wait(fork.id, 60).status == "cancelled"
    until(lambda: not client.list("running"))


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.parametrize("has_keys", [False, True], ids=["plain", "keys"])
def test_each_call_works_through_each_of_five_nodes(tmp_path, has_keys):
    """Two of them run the last release, and every group is missing from two."""
    app = tmp_path / "app.py"
    app.write_text(APP)
    arguments = ("--groups", "2")
    if has_keys:
        create_ring(tmp_path / "keys.json")
        arguments += ("--encryption", str(tmp_path / "keys.json"))
    cluster = Cluster(tmp_path, app=app, size=5, arguments=arguments)
    old = release_environment(LAST, tmp_path / "release")
    # The founder is one of them, since a cluster starts with its founder's format.
    for member in cluster.members[:2]:
        member.environment = old
    with cluster:
        for member in cluster.members:
            with Client(member.url) as client:
                for number in range(4):  # Their ids fall into both groups.
                    use_every_call(client, tmp_path / f"order-{member.number}-{number}")
        nodes = cluster.get(cluster.members[0], "/v1/nodes")["nodes"]
        assert len({each["release"] for each in nodes}) == 2
