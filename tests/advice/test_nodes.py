"""The advice about nodes, groups and workers reaches its goal."""

from pathlib import Path

import pytest

from raftoral import BlockingNode, Registry
from raftoral.client.stopped_folders import how_to_start
from raftoral.client.wire import DEFAULT_URL, parse_address
from raftoral.formats import NEWEST, upgrade_required_message
from tests.advice import stuck
from tests.advice.following import cli, follow, follow_in_process, refusal, stopping
from tests.cli.advice import ROOT
from tests.golden import folders
from tests.waiting import until

pytestmark = pytest.mark.release


def doctor(part):
    """Return the report of `doctor`, once it has a text."""
    return until(lambda: part in (said := cli("doctor", None)) and said)


@pytest.fixture(autouse=True)
def _no_time_to_restart(monkeypatch):
    """Let a stopped node count as lost at once."""
    monkeypatch.setattr("raftoral.runtime.cluster.node_reports.RESTARTS_WITHIN_S", 0)


def three(start):
    """Return three voters, of which the commands find the first."""
    first = start("n1", name="n1")
    others = [start(name, name=name, join=[first.nodes()[0].address]) for name in ("n2", "n3")]
    until(lambda: all(len(each.members) == 3 for each in first.status().groups))
    return first, *others


def test_settings_that_only_a_command_can_change(start):
    """The number of replicas, and that of groups."""
    with stopping(start(groups=4)):
        pass
    refused = refusal(start, groups=6)
    node = start(groups=None, replicas=5)
    grown = follow(refused, "machines/cluster/machine.py: groups --grow-to N", N=20)
    assert "\n20 " in follow(grown, "cli/cluster/status.py: groups --all")
    assert len(node.status().groups) == 21
    follow(cli("doctor", None), "runtime/monitoring/state.py: replicas VALUE")
    assert node.status().replicas == 5


def test_a_lost_node_is_removed(start, monkeypatch):
    """The cluster can then grow, and wants no more replicas than it has nodes."""
    first, _, third = three(start)
    monkeypatch.setenv("RAFTORAL_NODE", "n1")
    cli("replicas 5")
    follow(doctor("5 replicas"), "runtime/monitoring/health.py: replicas 3")
    assert first.status().replicas == 3
    third.stop()
    follow(doctor("not responding"), "runtime/monitoring/health.py: nodes remove VALUE")
    assert [each.name for each in first.nodes()] == ["n1", "n2"]
    leaving = cli("nodes remove n2 --no-wait")
    until(lambda: "n2" not in follow(leaving, "cli/cluster/nodes.py: nodes"))


def test_a_silent_node_is_removed_before_groups_are_added(start, monkeypatch):
    """The repeated request then succeeds."""
    first, _, third = three(start)
    monkeypatch.setenv("RAFTORAL_NODE", "n1")
    third.stop()
    doctor("not responding")
    follow(cli("groups --grow-to 2", None), "runtime/cluster/growth.py: nodes remove VALUE")
    cli("groups --grow-to 2")
    assert len(first.status().groups) == 3


def test_a_lost_majority_is_recovered(start, monkeypatch):
    """The first command only reports, and names the option that acts."""
    first, *others = three(start)
    monkeypatch.setenv("RAFTORAL_NODE", "n1")
    first.start(stuck.signalled, id="kept")
    for each in others:
        each.stop()
    report = doctor("cannot commit")
    first.stop()
    said = follow(report, "runtime/monitoring/health.py: recover --data FOLDER", FOLDER="n1")
    assert "add --force-new-cluster" in said
    cli("recover --data n1 --force-new-cluster")
    assert start("n1").show("kept").name == "signalled"


@pytest.mark.processes
def test_a_single_node_gets_two_more(start):
    """The third has no application."""
    node = start(registry=Registry())
    with (
        follow_in_process(
            cli("doctor", None),
            "runtime/monitoring/health.py: start --join VALUE",
            "--data n2 --name n2",
        ),
        follow_in_process(
            doctor("The third"),
            "runtime/monitoring/health.py: start --storage-only --data FOLDER --join VALUE",
            "--name n3",
            FOLDER="n3",
        ),
    ):
        until(lambda: all(len(each.members) == 3 for each in node.status().groups))


@pytest.mark.processes
def test_a_missing_node_is_started(folder, monkeypatch):
    """In a folder that does not exist yet."""
    with follow_in_process(
        cli("list --node new", 2), "client/wire.py: start --data FOLDER", FOLDER="new"
    ):
        cli("list --node new")


TASKS = 'from raftoral import activity\n@activity("three")\ndef three() -> int:\n    return 3\n'
CALLER = "activity three() -> int\nworkflow w version 1 () -> int {\n  compute n = three()\n  return n\n}\n"


def upgraded(start, name):
    """Return a node on the data folder of a release, whose upgrade is not finished."""
    archive = min((ROOT / "tests/golden/released").glob(f"{name}-*/data.tar.xz"))
    data = str(folders.unpacked(archive, Path("release")))
    return start(data, registry=Registry(), groups=None, allow_incompatible_runs=True)


@pytest.mark.rocksdb
def test_an_upgrade_is_finished(start):
    """Its status names the command."""
    node = upgraded(start, "2.0.0")
    follow(cli("upgrade", None), "runtime/cluster/releases.py: upgrade --finish")
    assert node.status().upgrade == ""


@pytest.mark.rocksdb
def test_a_feature_that_needs_an_upgrade_gets_it(start):
    """The first command leads to the second."""
    node = upgraded(start, "2.0.0")
    refused = upgrade_required_message("rwf_approvals")
    assert "--finish" in follow(refused, "formats.py: upgrade", code=None)
    follow(refused, "formats.py: upgrade --finish")
    assert node.status().format == NEWEST


@pytest.mark.processes
def test_a_development_node_is_started(start):
    """In an empty folder, and on data whose clock was advanced."""
    options = "--http 127.0.0.1:0 --data"
    advice = how_to_start(parse_address(DEFAULT_URL))
    with follow_in_process(advice, "client/stopped_folders.py: dev", f"{options} new"):
        cli("advance-clock 1d --node new")
    refused = refusal(start, "new", groups=None)
    with follow_in_process(refused, "runtime/cluster/dev_clock.py: dev", f"{options} new"):
        cli("list --node new")


@pytest.mark.processes
def test_the_server_of_a_client_is_started(folder, monkeypatch):
    """The client's call then works."""
    monkeypatch.setattr("raftoral.api.workers.SERVER_WAIT_S", 0)
    node = BlockingNode(Registry.of(stuck), data="my data", role="client")
    refused = refusal(node.start)
    app = {"FILE.py": stuck.__file__}
    with (
        follow_in_process(refused, "api/workers.py: start --app FILE.py --data VALUE", **app),
        BlockingNode(Registry.of(stuck), data="my data", role="client") as client,
    ):
        assert client.list() == []


@pytest.mark.processes
def test_the_activity_of_a_lost_worker_is_forgotten(start, monkeypatch):
    """Its run then parks, until a worker has it again."""
    monkeypatch.setattr("raftoral.runtime.monitoring.workers.UNSERVED_S", 0)
    node = start(registry=Registry())
    Path("tasks.py").write_text(TASKS)
    with follow_in_process(cli("workers"), "cli/cluster/workers.py: worker", "--app tasks.py"):
        until(lambda: node.workers().takers)
    node.deploy(CALLER)
    node.start("w", id="w")
    report = doctor("has had no worker")
    assert "three" in follow(report, "runtime/monitoring/workers.py: workers")
    follow(report, "runtime/monitoring/workers.py: workers forget VALUE")
    until(lambda: node.show("w").status == "parked")
    with follow_in_process(cli("workers"), "cli/cluster/workers.py: worker", "--app tasks.py"):
        assert node.wait("w", 60).result == 3


@pytest.mark.processes
def test_a_new_project_is_started(folder, monkeypatch):
    """With its own workflows."""
    created = cli("init shop")
    monkeypatch.chdir("shop")
    with follow_in_process(created, "cli/develop/init.py: dev", "--http 127.0.0.1:0 --data d"):
        assert "active" in cli("versions --node d")
    with follow_in_process(cli("--help"), "cli/root.py: dev", "--http 127.0.0.1:0 --data d"):
        assert "active" in cli("versions --node d")
