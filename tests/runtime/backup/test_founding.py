"""A cluster that starts empty does not hide the backups of an earlier one."""

import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftoral import BlockingNode, UsageError
from raftoral.runtime.backup import empty_start, regular
from raftoral.runtime.backup.survey import Survey
from tests.ports import next_port
from tests.runtime.backup.regular import header, node_of, old_files
from tests.waiting import until


@pytest.mark.long
def test_a_founder_with_join_names_the_backup_and_so_does_later_advice(tmp_path, caplog):
    """By then the empty cluster's backup is the newest."""
    earlier = tmp_path / "auto-20200101-030000-1.lost.backup"
    earlier.touch()
    address = f"127.0.0.1:{next_port()}"
    options = {"listen": address, "groups": 1, "backups": tmp_path}
    with BlockingNode(data=tmp_path / "data", join=address, expect=1, **options) as node:
        until(lambda: f"raftoral restore {earlier}" in caplog.text)
        until(lambda: len([*tmp_path.glob("*.backup")]) == 2)
        (note,) = (each for each in node.status().warnings if each.code == "earlier_backups")
        assert (note.severity, str(earlier) in note.hint) == ("note", True)
    with pytest.raises(UsageError, match=f"earlier clusters are .*{earlier.name}"):
        BlockingNode(data=tmp_path / "other", **options).start()


@pytest.fixture
def backups(tmp_path, monkeypatch):
    """Return a missing folder."""
    monkeypatch.setattr(regular, "RETRY_S", 0.02)
    return tmp_path / "backups"


@pytest.fixture
def founder(tmp_path, backups):
    """Return a function that makes a node with `join`, which cannot know at its start that it will found a cluster."""
    address = f"127.0.0.1:{next_port()}"
    options = {"listen": address, "join": address, "expect": 1, "groups": 1, "backups": backups}
    return lambda: BlockingNode(data=tmp_path / "data", **options)


def notes(node):
    """Return the notes about earlier backups."""
    return [each for each in node.status().warnings if each.code == "earlier_backups"]


@pytest.mark.long
@pytest.mark.parametrize("restarts", [0, 1])
def test_the_check_is_repeated_until_it_gets_a_listing(
    backups, founder, tmp_path, caplog, restarts
):
    """A restart before that does not end it, and one afterwards does not repeat it."""
    data, volume = tmp_path / "data", tmp_path / "volume"
    volume.mkdir()
    (earlier,) = old_files(volume, 1, "lost")
    for _ in range(restarts):
        founder().start().stop()
    caplog.clear()
    with founder() as node:
        until(lambda: "cannot write a backup" in caplog.text)
        volume.rename(backups)
        (note,) = until(lambda: notes(node))
    assert f"raftoral restore {backups / earlier.name}" in note.hint
    assert not (data / empty_start.UNCHECKED).exists()


@pytest.mark.long
@pytest.mark.parametrize(("content", "count"), [(b"PGDMP", 0), (header("lost")[:-1], 1)])
def test_a_file_of_unknown_origin_is_no_earlier_cluster(backups, founder, tmp_path, content, count):
    """Another program's file gets no note, and a damaged one is named as that."""
    backups.mkdir()
    (backups / "x.backup").write_bytes(content)
    with founder() as node:
        until(lambda: not (tmp_path / "data" / empty_start.UNCHECKED).exists())
        named = ["x.backup cannot be read (its header" in each.hint for each in notes(node)]
    assert named == [True] * count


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
