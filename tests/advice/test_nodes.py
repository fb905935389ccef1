"""The advice about nodes, groups and workers reaches its goal."""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from raftoral import BlockingNode, Node, Registry, Worker
from raftoral.client.stopped_folders import how_to_start
from raftoral.client.wire import DEFAULT_URL, parse_address
from raftoral.formats import NEWEST, first_format, upgrade_required_message
from raftoral.raft.log import OlderCopy
from raftoral.registry.apps import load_workflows
from raftoral.runtime.cluster.disk_rollback import record_disagreement
from raftoral.runtime.monitoring.replica_check import _difference
from raftoral.storage.opening import FolderStore
from tests.advice import stuck
from tests.advice.following import cli, follow, follow_in_process, refusal, stopping
from tests.cli.advice import ROOT
from tests.golden import folders
from tests.harness.bench.processes import free_port
from tests.machines.test_seats import plan, settled
from tests.waiting import until, until_async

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


async def phase(part, **options):
    """Return why a node's start waits, once that has a text."""
    node = Node(**options)
    starting = asyncio.create_task(node.start())
    await until_async(lambda: node._engine and part in node._engine.phase)
    said = node._engine.phase
    await node.stop()
    await asyncio.gather(starting, return_exceptions=True)
    return said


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
    follow(doctor("5 replicas"), "runtime/monitoring/fault_tolerance.py: replicas 3")
    assert first.status().replicas == 3
    third.stop()
    follow(doctor("not responding"), "runtime/monitoring/fault_tolerance.py: nodes remove VALUE")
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
    said = follow(
        report, "runtime/monitoring/fault_tolerance.py: recover --data FOLDER", FOLDER="n1"
    )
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
            "runtime/monitoring/fault_tolerance.py: start --join VALUE",
            "--data n2 --name n2",
        ),
        follow_in_process(
            doctor("The third"),
            "runtime/monitoring/fault_tolerance.py: start --storage-only --data FOLDER --join VALUE",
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
    unseated = plan(settled(4, number=first_format("seat") - 1)).why
    assert "--finish" in follow(unseated, "machines/cluster/planner.py: upgrade", code=None)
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


def test_each_way_on_from_a_damaged_folder(start, monkeypatch):
    """The other nodes, their folders, and a backup each have the run."""
    first, second, third = three(start)
    monkeypatch.setenv("RAFTORAL_NODE", "n1")
    first.start(stuck.signalled, id="kept")
    cli("backup last.backup")
    third.stop()
    Path("n3/synced").write_bytes(b"damaged")
    refused = refusal(start, "n3", name="n3")
    assert "leader" in follow(refused, "storage/records.py: status", "--node n1", code=None)
    second.stop()
    first.stop()
    said = cli("recover --data n3", None)
    follow(said, "runtime/backup/recovery.py: restore", "last.backup --data other")
    differing = _difference({1: b"a", 2: b"b"}, 7)
    assert "1 run" in follow(
        differing, "runtime/monitoring/replica_check.py: recover --data FOLDER", FOLDER="n2"
    )
    follow(refused, "storage/records.py: recover", "--data n1 --also n2 --force-new-cluster")
    follow(refused, "storage/records.py: restore", "last.backup --data new")
    assert [start(each).show("kept").name for each in ("n1", "new", "other")] == ["signalled"] * 3


def test_each_way_on_from_an_older_copy_of_a_folder(start):
    """The other nodes have a leader, and all folders together give a new cluster."""
    first, second, third = three(start)
    first.start(stuck.signalled, id="kept")
    third.stop()
    with closing(FolderStore(Path("n3"))) as store:
        said = str(record_disagreement(store, OlderCopy("it is an older copy")))
    assert "leader" in follow(
        said, "runtime/cluster/disk_rollback.py: status", "--node n1", code=None
    )
    second.stop()
    first.stop()
    follow(
        said,
        "runtime/cluster/disk_rollback.py: recover --data VALUE",
        "--also n1 --also n2 --force-new-cluster",
    )
    assert start("n3").show("kept").name == "signalled"


def test_a_node_that_cannot_join_is_led_to_a_new_cluster(start):
    """The cluster has lost its majority."""
    first, *others = three(start)
    first.start(stuck.signalled, id="kept")
    cli("backup last.backup")
    address = first.nodes()[0].address
    for each in others:
        each.stop()
    said = asyncio.run(phase("cannot add", data="n4", listen="127.0.0.1:0", join=[address]))
    first.stop()
    follow(said, "runtime/cluster/joining.py: recover", "--data n1 --force-new-cluster")
    follow(said, "runtime/cluster/joining.py: restore", "last.backup --data new")
    assert [start(each).show("kept").name for each in ("n1", "new")] == ["signalled"] * 2


def test_a_node_leaves_by_the_command(start):
    """Another process cannot make it leave by a call."""
    first = start("n1", name="n1")
    start("n2", name="n2", join=[first.nodes()[0].address], stop_grace=0)
    with BlockingNode(Registry.of(stuck), data="n2", role="client") as client:
        refused = refusal(client.leave)
    follow(refused, "api/workers.py: nodes leave")
    until(lambda: [each.name for each in first.nodes()] == ["n1"])


def test_a_node_without_a_disk_replaces_a_removed_one(start, monkeypatch):
    """It has the same name."""
    first, _, third = three(start)
    third.stop()
    join = {"name": "n3", "join": [first.nodes()[0].address]}
    refused = refusal(start, ":memory:", **join)
    monkeypatch.setenv("RAFTORAL_NODE", "n1")
    follow(refused, "machines/cluster/membership.py: nodes remove VALUE")
    start(":memory:", **join)
    assert [each.id for each in first.nodes()] == [1, 2, 4]


@pytest.mark.processes
def test_a_clock_is_advanced_on_a_node_of_its_own(start):
    """The development node has got a peer."""
    first = start("n1", dev=True)
    start("n2", join=[first.nodes()[0].address])
    refused = cli("advance-clock 1d --node n1", 2)
    with follow_in_process(
        refused, "machines/cluster/dev_clock.py: dev", "--http 127.0.0.1:0 --data own"
    ):
        cli("advance-clock 1d --node own")


@pytest.mark.processes
def test_the_demo_is_run(folder):
    """The help recommends it."""
    assert "0 lost, 0 settled twice" in follow(cli("--help"), "cli/root.py: demo", "--runs 12")


@pytest.mark.processes
def test_a_remote_activity_gets_a_worker(start):
    """Its run is parked until then."""
    Path("far.py").write_text(
        "from raftoral import Compute, activity, durable\n@activity('far', remote=True)\ndef far() -> int:\n"
        "    return 3\n@durable\ndef w():\n    return (yield from Compute('far', far))\n"
    )
    node = start(registry=Registry(workflows=load_workflows("far.py")))
    node.start("w", id="w")
    reason = until(lambda: node.show("w").reason)
    with follow_in_process(reason, "registry/offers.py: worker", "--app far.py"):
        until(lambda: node.show("w").result == 3)


def test_a_node_that_waits_for_others_is_restored(start):
    """They have lost their disks, and there are backups."""
    Path("backups").mkdir()
    with stopping(start("lost")) as node:
        node.start(stuck.signalled, id="kept")
        cli("backup backups/last.backup")
    own, other = (f"127.0.0.1:{free_port()}" for _ in range(2))
    said = asyncio.run(
        phase("are backups", data="new", listen=own, join=[own, other], expect=2, backups="backups")
    )
    follow(
        said, "runtime/cluster/joining.py: restore BACKUPS --data DIR", BACKUPS="backups", DIR="new"
    )
    assert start("new").show("kept").name == "signalled"


def test_an_unused_activity_makes_room_for_a_workers(start, monkeypatch):
    """The refused worker then starts."""
    monkeypatch.setattr("raftoral.runtime.execution.remote.offering.ACTIVITIES_MAX", 1)
    node = start(registry=Registry(), http="127.0.0.1:0", trust="all")

    async def offer(activity):
        async with Worker(Registry.of(activity), node.url):
            pass

    asyncio.run(offer(stuck.price))
    refused = refusal(asyncio.run, offer(stuck.refuse))
    until(lambda: all(each.state != "ready" for each in node.workers().takers if not each.node))
    follow(refused, "runtime/execution/remote/offering.py: workers forget", "advice.price")
    asyncio.run(offer(stuck.refuse))
    assert "advice.refuse" in cli("workers")
