"""An agent waits for approvals on real nodes: in each place of an activity, and under kills."""

import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftoral import Client
from raftoral.cli import main
from tests.harness.bench.processes import Cluster
from tests.waiting import until

pytestmark = pytest.mark.long

APP = Path(__file__).with_name("paying_desk.py")
YES = {"approved": True}


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("ledger").touch()


def ledger(start):
    """Return how often the ledger has each line with this start."""
    return Counter(
        each for each in Path("ledger").read_text().splitlines() if each.startswith(start)
    )


def approve(client, count, cents):
    """Wait for ``count`` approvals of this amount, and give them."""

    def asked():
        return [each for each in client.approvals() if each.request["args"] == {"cents": cents}]

    until(lambda: len(asked()) == count, 120)
    for each in asked():
        client.decide(each.id, YES)


@pytest.mark.in_ci(1)
@pytest.mark.sampled
@pytest.mark.parametrize("place", ["", "process", "remote"])
def test_an_agent_waits_wherever_it_runs(tmp_path, place):
    """With encryption and a stream. No wait is logged as a failure."""
    main(["keys", "create", "keys.json"])
    variables = {"DESK_PLACE": place, "RAFTORAL_ENCRYPTION": "keys.json"}
    with Cluster(tmp_path, app=APP, size=1, environment=variables) as cluster, ExitStack() as stack:
        (node,) = cluster.members
        client = stack.enter_context(Client(node.url))
        if place == "remote":
            command = [sys.executable, "-m", "raftoral", "worker", "--app", APP, "--node", node.url]
            worker = subprocess.Popen(command, env=os.environ | {"DESK_PLACE": place})
            stack.callback(worker.wait)
            stack.callback(worker.kill)
        run = client.start("shipment", "s")
        approve(client, 1, 100)
        approve(client, 1, 200)
        assert run.result() == "settled"
        assert [each.value for each in run.stream()] == ["settled"]
    assert [*ledger("").values()] == [1] * 5
    assert "AgentWaits" not in node.log.read_text()


@pytest.mark.release
def test_kills_and_a_new_prompt_repeat_only_what_was_in_flight(tmp_path):
    """Each of three nodes is killed while all runs wait, and again while their payments are in flight."""
    variables, count = {"RAFTORAL_GROUPS": "3"}, 12
    with Cluster(tmp_path, app=APP, environment=variables) as cluster:

        def kill_each():
            for node in cluster.members:
                node.kill()
                node.start()
                node.wait_ready(cluster.client)
                cluster.wait_full()

        with Client(cluster.members[0].url, timeout=120) as client:
            runs = [client.start("shipment", f"s{number}") for number in range(count)]
            until(lambda: len(client.approvals()) == count, 120)
            variables["DESK_PROMPT"] = "Please settle"
            kill_each()
            Path("slow").touch()
            approve(client, count, 100)
            until(lambda: len(ledger("pay")) == count, 120)
            kill_each()
            Path("slow").unlink()
            approve(client, count, 200)
            assert [each.result() for each in runs] == ["settled"] * count
    assert [*ledger("model").values()] == [1] * 3 * count
    payments = ledger("pay")
    assert len(payments) == 2 * count
    assert {times for line, times in payments.items() if " 200 " in line} == {1}
    assert all(times > 1 for line, times in payments.items() if " 100 " in line)
