"""A node without data, or with an older copy, does not start where something shows that it lacks work."""

import asyncio
import shlex
import shutil
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftoral import Node, UsageError, cli
from raftoral.runtime.backup.series import LAST_BACKUP
from raftoral.runtime.backup.survey import Survey
from raftoral.runtime.cluster.bootstrap import Newcomer, may_bootstrap
from tests.advice.following import follow
from tests.ports import next_port
from tests.runtime.backup.regular import header, node_of, old_files
from tests.waiting import until, until_async


@pytest.fixture
def backups(tmp_path):
    """Return a missing folder."""
    return tmp_path / "backups"


def test_a_founder_with_join_refuses_until_its_advice_is_followed(tmp_path, backups):
    """It also refuses a folder that it cannot list, and leaves nothing in the way of the restore."""
    address, data = f"127.0.0.1:{next_port()}", tmp_path / "data"
    options = {"listen": address, "join": address, "expect": 1, "backups": backups}
    with pytest.raises(UsageError, match="cannot be read"):
        node_of(data, **options).start()
    backups.mkdir()
    with node_of(data, **options) as node:
        until(lambda: [*backups.glob("*.backup")])
    shutil.rmtree(data)
    with pytest.raises(UsageError, match="there are backups") as refusal:
        node_of(data, **options).start()
    assert cli.main(shlex.split(str(refusal.value).split("`")[1])[1:], ends_process=False) == 0
    with node_of(data, **options) as node:
        assert node.reopen()


def test_a_node_that_waits_for_the_founder_names_a_restore_that_works(tmp_path, backups):
    """The command takes the newest backup of a folder, and replaces the store that has never been used."""
    backups.mkdir()
    with node_of(tmp_path / "lost", backups=backups):
        until(lambda: [*backups.glob("*.backup")])
    address, data = f"127.0.0.1:{next_port()}", tmp_path / "data"
    options = {"listen": address, "join": address, "expect": 2, "backups": backups}

    async def advice():
        node = Node(data=data, groups=1, **options)
        starting = asyncio.create_task(node.start())
        await until_async(lambda: node._engine and "restore" in node._engine.waiting)
        text = node._engine.waiting
        starting.cancel()
        await asyncio.wait([starting])
        await node.stop()
        assert str(tmp_path) not in text
        places = {"BACKUPS": str(backups), "DIR": str(data)}
        return [places.get(each, each) for each in text.split("`")[1].split()[1:]]

    words = asyncio.run(advice())
    assert cli.main(words, ends_process=False) == 0
    assert cli.main(words, ends_process=False) == 2
    with node_of(data, **options) as node:
        assert node.reopen()


def test_no_cluster_is_founded_while_a_seed_is_silent():
    """It may have the data."""
    me, other = Newcomer("a", "a"), Newcomer("b", "a")
    assert may_bootstrap(me, [me, other], [], 2)
    assert not may_bootstrap(me, [me, other, None], [], 2)


def work_and_back_up(data, backups):
    """Run a node until it has written a backup with a new entry."""
    with node_of(data, backups=backups, backups_every=1) as node:
        node.set_queue(f"queue-{len([*backups.iterdir()])}", concurrency=1)
        before = {*backups.glob("*.backup")}
        until(lambda: len({*backups.glob("*.backup")} - before) > 1)


@pytest.mark.long
@pytest.mark.parametrize("way_on", [0, 1])
def test_an_older_copy_is_refused_beside_a_later_backup(tmp_path, backups, way_on):
    """Both commands of the error lead to a closed cluster."""
    data = tmp_path / "data"
    backups.mkdir()
    work_and_back_up(data, backups)
    copy = shutil.copytree(data, tmp_path / "copy")
    work_and_back_up(data, backups)
    with pytest.raises(UsageError, match="is an older copy") as refusal:
        node_of(copy, backups=backups).start()
    message = str(refusal.value)
    if way_on:
        follow(message, "runtime/backup/older_copy.py: recover --data VALUE --force-new-cluster")
    else:
        shutil.rmtree(copy)
        follow(message, "runtime/backup/older_copy.py: restore VALUE --data VALUE")
    with node_of(copy, backups=backups) as node:
        assert node.reopen()


@pytest.mark.long
def test_a_node_starts_beside_backups_that_an_earlier_release_wrote_from_its_folder(
    tmp_path, backups
):
    """Release 1.2 does not record its backups, so a rollback leaves the record outdated. Damage proves nothing."""
    data = tmp_path / "data"
    backups.mkdir()
    work_and_back_up(data, backups)
    recorded = (data / LAST_BACKUP).read_text()
    work_and_back_up(data, backups)
    for is_damaged in (False, True):
        (data / LAST_BACKUP).write_text(recorded)
        if is_damaged:
            max(backups.glob("*.backup")).write_bytes(header("own"))
        with node_of(data, backups=backups) as node:
            assert not node.reopen()


def test_a_refusal_tells_backups_from_other_files(tmp_path):
    """Only a backup is offered for a restore, and a long list is cut."""
    for name in ("pg", "auto-20200101-030000-1", "a", "b"):
        (tmp_path / f"{name}.backup").write_text("select 1")
    with pytest.raises(UsageError, match=r"restore BACKUP .*is no backup of Raftoral; and 1 more"):
        node_of(tmp_path / "data", backups=tmp_path).start()
    (tmp_path / "good.backup").write_bytes(header("lost"))
    (tmp_path / "folder.backup").mkdir()
    with pytest.raises(
        UsageError, match=r"good.backup --data .*folder.backup cannot be"
    ) as refusal:
        node_of(tmp_path / "data", backups=tmp_path).start()
    assert "earlier clusters" not in str(refusal.value)


def test_the_names_refuse_a_start_even_if_a_file_hangs(backups, tmp_path, monkeypatch):
    """That file is named too."""
    backups.mkdir()
    (regular_backup,) = old_files(backups, 1)
    (backups / "slow.backup").touch()
    monkeypatch.setattr(Survey, "read_headers", Mock(side_effect=TimeoutError))
    with pytest.raises(UsageError, match=f"restore {regular_backup} .*slow.backup cannot be read"):
        node_of(tmp_path / "data", backups=backups).start()


def test_each_header_counts_as_progress(tmp_path, monkeypatch):
    """No regular backup is opened."""
    old_files(tmp_path, 2)
    for number in range(40):
        (tmp_path / f"manual-{number}.backup").write_bytes(header("own", int(time.time()) * 1000))
    opened, progress, open_file = [], [], Path.open
    monkeypatch.setattr(Path, "open", lambda *args: opened.append(1) or open_file(*args))
    found = Survey(tmp_path)
    assert (len(found.files), opened) == (42, [])
    found.read_headers(lambda: progress.append(1))
    assert len(opened) == len(progress) == 40
