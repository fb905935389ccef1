"""Restarts, backups and recoveries of a cluster that has added groups."""

import io
import shutil
from contextlib import closing
from unittest.mock import patch

import pytest

from raftoral import BlockingNode, Flow, ReceiveSignal, Registry, durable
from raftoral.cli import main
from raftoral.errors import Unavailable, UsageError
from raftoral.machines import commands
from raftoral.raft.messages import Entry, EntryKind
from raftoral.runtime.backup import rebootstrap
from raftoral.runtime.backup.recovery import Recovery
from raftoral.runtime.base.routing import Routing
from raftoral.runtime.cluster import manager
from raftoral.storage.backup import BackupReader
from raftoral.storage.opening import FolderStore
from tests import virtual
from tests.restoring import reopen_folder
from tests.runtime.virtual_node import virtual_node
from tests.waiting import until


@durable(retention="1ms", id_retention="1ms")
def waits(text: str) -> Flow[str]:
    """Return the input after a signal."""
    yield from ReceiveSignal("go")
    return text


REGISTRY = Registry(workflows=[waits])


def node_in(folder):
    """Return a node whose cluster was founded with two groups."""
    return BlockingNode(REGISTRY, data=folder, listen="127.0.0.1:0", groups=2)


def start(node, *prefixes, text="first"):
    """Start or join twelve runs for each prefix. Return the id and the group of all runs."""
    for prefix in prefixes:
        for number in range(12):
            node.start(waits, text, id=f"{prefix}-{number}")
    return sorted((each.id, each.group) for each in node.list())


def restore(node, folder):
    """Restore a new backup of a node into ``folder``."""
    reader = BackupReader(io.BytesIO(b"".join(node.backup())), "test")
    rebootstrap.make_folder(folder, reader.groups(), "")
    reopen_folder(folder)


def recover(folder, *others):
    """Make ``folder`` that of a new cluster."""
    also = [f"--also={each}" for each in others]
    assert main(["recover", f"--data={folder}", *also, "--force-new-cluster", "--reopen"]) == 0


def lose(folder, *groups):
    """Remove groups from a data folder."""
    with closing(FolderStore(folder)) as store:
        for group in groups:
            store.drop(group)


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize(
    ("step", "group", "taking"),
    [(commands.KnowsGroups, 0, 2), (commands.Seal, 2, 3), (None, 0, 4)],
    ids=["no seal", "one seal", "finished"],
)
def test_each_id_keeps_its_group(tmp_path, step, group, taking):
    """After a restart, a restore and a recovery, each of which finishes a growth that had stopped at ``step``."""
    propose, stopped = Routing.propose, []

    async def stop_at_step(routing, to, command):
        if (type(commands.decode(command)), to) == (step, group):
            stopped.append(step)
            raise Unavailable("not yet")
        return await propose(routing, to, command)

    with patch.object(Routing, "propose", stop_at_step), node_in(tmp_path / "restarted") as node:
        start(node, "early")
        node.grow_groups(4, wait=step is None)
        until(lambda: stopped or step is None)
        placed = start(node, "late")
        assert len({group for _, group in placed}) == taking
        restore(node, tmp_path / "restored")
    recover(shutil.copytree(tmp_path / "restarted", tmp_path / "recovered"))
    for way in ("restarted", "restored", "recovered"):
        with node_in(tmp_path / way) as node:
            assert start(node, "early", "late") == placed
            node.grow_groups(4)
            assert [(each, node.show(each).group) for each, _ in placed] == placed
            assert {group for _, group in start(node, "new")} == {1, 2, 3, 4}


def test_a_backup_starts_again_if_groups_are_added_meanwhile():
    """Otherwise its group 0 would list groups that it lacks."""

    async def story():
        async with virtual_node(REGISTRY) as node:
            backups = node.engine.services.backups
            export_all = backups._export_all

            async def grow_and_export(groups):
                await node.grow_groups(3)
                return await export_all(groups)

            backups._export_all = grow_and_export
            data = b"".join([part async for part in backups.stream()])
            assert not backups._exports
        groups = BackupReader(io.BytesIO(data), "test").groups()
        assert [place.group for place, chunks in groups if [*chunks]] == [0, 1, 2, 3]

    virtual.run(story())


@pytest.fixture(scope="module")
def snapshots(tmp_path_factory):
    """The folder of a node before a growth and after it. The runs have ended in between, and their ids were reused."""
    folder = tmp_path_factory.mktemp("snapshots")
    with node_in(folder / "before") as node:
        placed = start(node, "run")
    with node_in(shutil.copytree(folder / "before", folder / "after")) as node:
        node.grow_groups(4)
        for run_id, _ in placed:
            node.signal(run_id, "go")
        with patch.object(manager, "FORGET_EVERY_TICKS", 1):
            until(lambda: not node.list())
        return folder, start(node, "run", text="second")


@pytest.fixture
def folders(snapshots, tmp_path):
    """Return copies of both snapshots, and the id and the group of the runs in the second."""
    copies = [shutil.copytree(snapshots[0] / each, tmp_path / each) for each in ("before", "after")]
    return *copies, snapshots[1]


@pytest.mark.long
@pytest.mark.parametrize("seals", [True, False], ids=["sealed", "planted bug"])
def test_a_recovery_seals_lost_groups_before_they_take_a_start(folders, monkeypatch, seals):
    """Otherwise they would start the runs of the added groups again."""
    _, after, placed = folders
    lose(after, 1, 2)
    if not seals:
        monkeypatch.setattr(rebootstrap, "_seal_all", lambda _: None)
    recover(after)
    # The running cluster seals them too, but a start can come first.
    monkeypatch.setattr("raftoral.runtime.cluster.growth.Growth.tick", lambda _: None)
    with node_in(after) as node:
        found = start(node, "run", text="second")
    assert found == placed if seals else len(found) > len(dict(found))


@pytest.mark.long
def test_a_recovery_keeps_the_later_run_of_an_id_and_reports_it(folders, capsys):
    """The founding groups survive only in a copy from before the growth."""
    before, after, placed = folders
    lose(after, 1, 2)
    recover(after, before)
    printed = capsys.readouterr().out
    with patch.object(manager, "FORGET_EVERY_TICKS", 10**9), node_in(after) as node:
        assert start(node) == placed
        for run_id, group in placed:
            is_reported = f"run {run_id}: its id was used again in group {group}" in printed
            node.signal(run_id, "go")
            expected = (True, "second") if group > 2 else (False, "first")
            assert (is_reported, node.wait(run_id).result) == expected


@pytest.mark.long
def test_a_recovery_keeps_a_growth_that_the_longer_history_of_group_0_lacks(folders):
    """Nodes have run on older copies."""
    before, after, placed = folders
    with closing(FolderStore(before)) as store:
        log = store.group(0)
        log.append([Entry(9, log.last_index() + n, EntryKind.NORMAL, b"") for n in range(1, 99)])
        log.set_applied(log.last_index())
        log.stage()
    with Recovery([before, after]) as recovery:
        assert [each.folder for each in recovery.found] == [before, *[after] * 4]
        recovery.rebuild(reopen=True)
    with node_in(before) as node:
        assert start(node, "run", text="second") == placed


@pytest.mark.long
def test_folders_that_have_grown_differently_are_refused(folders):
    """Their groups have the same numbers, and other slots."""
    before, after, _ = folders
    with node_in(before) as node:
        node.grow_groups(3)
    with pytest.raises(UsageError, match="other groups were added"):
        Recovery([before, after])
