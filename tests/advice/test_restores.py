"""The advice before and after a restore reaches its goal."""

import shutil
from pathlib import Path

import pytest

from raftoral import Compute, ReceiveSignal, Registry, activity, durable
from raftoral.storage import rebuilding
from raftoral.storage.opening import FolderStore
from tests.advice.following import cli, follow, refusal, stopping
from tests.waiting import until

pytestmark = pytest.mark.release


@activity("advice.charge")
def charge() -> int:
    """Do work that must not be repeated unasked."""
    return 3


@durable
def order():
    """Take a step after a signal."""
    yield from ReceiveSignal("go")
    return (yield from Compute("charge", charge))


def restored(start, *ids):
    """Return a node that was restored while its runs waited, and what `restore` printed."""
    with stopping(start("lost", Registry.of(order))) as node:
        for each in ids:
            node.start(order, id=each)
        cli("backup last.backup")
    steps = cli("restore last.backup --data 'my data'")
    return start(registry=Registry.of(order)), steps


def parked(node, run_id):
    """Repeat the lost signal, and return what `show` then says."""
    cli(f"signal '{run_id}' go")
    until(lambda: node.show(run_id).status == "parked")
    return cli(f"show '{run_id}'")


def test_the_steps_that_restore_prints(start, monkeypatch):
    """They name their node themselves."""
    node, steps = restored(start, "cancelled", "charged")
    parked(node, "charged")
    with monkeypatch.context() as patch:
        patch.setenv("RAFTORAL_NODE", "lost")
        follow(steps, "cli/cluster/backup.py: tokens create --scope all --node VALUE")
        follow(steps, "cli/cluster/backup.py: cancel RUN --node VALUE", RUN="cancelled")
        assert "closed" in follow(steps, "cli/cluster/backup.py: doctor --node VALUE", code=None)
        opened = follow(steps, "cli/cluster/backup.py: reopen --node VALUE")
        until(lambda: node.show("charged").park_code == "restored_repeat")
        assert "charged" in follow(steps, "cli/cluster/backup.py: attention --node VALUE")
    assert "charged" in follow(opened, "cli/cluster/backup.py: attention")
    assert (len(node.tokens()), node.wait("cancelled", 60).status) == (1, "cancelled")


def test_each_choice_for_a_step_that_may_have_been_done(start):
    """After the cluster was reopened, as its refusal of an application says."""
    ids = "a a", "b b", "c c", "d d"
    node, _ = restored(start, *ids)
    [closed] = [each.hint for each in node.status().warnings if "reopen" in each.hint]
    follow(closed, "runtime/control/gate.py: reopen")
    done, lost, repeated, unknown = (parked(node, each) for each in ids)
    follow(done, "interface/explanations.py: resolve VALUE VALUE --result JSON", JSON=7)
    follow(lost, "interface/explanations.py: skip VALUE VALUE")
    follow(unknown, "interface/explanations.py: resolve VALUE VALUE --again")
    assert node.wait("d d", 60).result == 3
    follow(repeated, "interface/explanations.py: bulk resume --in-doubt")
    views = [node.wait(each, 60) for each in ids]
    assert [each.error.name if each.error else each.result for each in views] == [
        7,
        "Interrupted",
        3,
        3,
    ]


def test_an_empty_folder_beside_backups_is_restored(start):
    """The node refuses to start a new cluster there."""
    Path("my backups").mkdir()
    with stopping(start(registry=Registry.of(order))) as node:
        node.start(order, id="kept")
        cli("backup 'my backups/last.backup'")
    shutil.rmtree("my data")
    refused = refusal(start, backups="my backups")
    follow(refused, "runtime/backup/empty_start.py: restore VALUE --data VALUE")
    assert start(registry=Registry.of(order), backups="my backups").show("kept").name == "order"


def test_a_restored_step_is_decided_by_the_names_in_its_explanation(start):
    """The explanation leaves the arguments to the reader."""
    node, _ = restored(start, "a", "b")
    cli("reopen")
    follow(parked(node, "a"), "interface/explanations.py: resolve", "a charge --result 7")
    follow(parked(node, "b"), "interface/explanations.py: skip", "b charge")
    assert (node.wait("a", 60).result, node.wait("b", 60).error.name) == (7, "Interrupted")


NAP = "workflow nap version 1 () -> int {\n  sleep 1h\n  return 3\n}\n"


def test_an_overdue_timer_fires_at_the_reopening(start):
    """Until then its run is parked."""
    with stopping(start("lost", dev=True)) as node:
        node.deploy(NAP)
        node.start("nap", id="n")
        until(lambda: node.show("n").events == 2)
        cli("backup last.backup")
    cli("restore last.backup --data new")
    node = start("new", dev=True)
    cli("advance-clock 2h")
    until(lambda: node.show("n").park_code == "restored_timer")
    follow(cli("show n"), "interface/explanations.py: reopen")
    assert node.wait("n", 60).result == 3


def test_a_closed_cluster_is_reopened_for_a_run(start):
    """Before that, a step cannot be skipped in advance."""
    node, _ = restored(start, "a", "b")
    parked(node, "a")
    follow(node.show("a").reason, "machines/runs/restored_runs.py: reopen")
    until(lambda: node.show("a").park_code == "restored_repeat")
    refused = cli("skip a other", 2)
    assert "skip a charge" in follow(refused, "machines/runs/lifecycle.py: show", "a")


def test_an_overdue_timer_fires_on_the_code_that_it_was_due_on(start):
    """The lost migration and rollback come first."""
    with stopping(start("lost", dev=True)) as node:
        node.deploy(NAP)
        node.start("nap", id="n")
        until(lambda: node.show("n").events == 2)
        for version in (2, 3):
            node.deploy(
                NAP.replace("version 1", f"version {version}").replace(
                    "return 3", f"return {version}0"
                )
            )
        cli("backup last.backup")
    cli("restore last.backup --data new")
    node = start("new", dev=True)
    cli("advance-clock 2h")
    until(lambda: node.show("n").park_code == "restored_timer")
    shown = cli("show n")
    follow(shown, "interface/explanations.py: versions activate", "nap@2")
    follow(shown, "interface/explanations.py: migrate", "nap --from 1 --to 2")
    until(lambda: (view := node.show("n")).version == 2 and view.park_code == "restored_timer")
    follow(shown, "interface/explanations.py: bulk resume")
    assert node.wait("n", 60).result == 20


def test_an_interrupted_restore_is_repeated(start):
    """Its draft is discarded."""
    with stopping(start("lost", Registry.of(order))) as node:
        node.start(order, id="kept")
        cli("backup last.backup")
    Path("new").mkdir()
    FolderStore(rebuilding.new_draft(Path("new"))).close()
    follow(refusal(start, "new"), "storage/folder.py: restore", "last.backup --data new")
    assert start("new", Registry.of(order)).show("kept").name == "order"
