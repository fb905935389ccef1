"""A node notices a copy of itself that writes backups to the same place, and takes nothing else for one."""

import shutil
import time
from datetime import UTC, datetime
from unittest.mock import AsyncMock

import pytest

from raftoral.runtime.backup import own_backups, regular
from raftoral.runtime.backup.backup_folder import BackupFolder
from raftoral.runtime.backup.own_backups import OwnBackups
from tests.ports import next_port
from tests.runtime.backup.regular import back_up, node_of
from tests.waiting import until


def test_only_a_later_backup_that_this_process_has_not_written_is_a_copys():
    """An earlier process may have had a fast clock, and its last upload may appear late."""
    own = OwnBackups(100.5)
    assert own.find_others([90, 500]) == []
    written = [own.add(now) for now in (101.2, 101.9, 50)]
    assert written == [101, 102, 50]
    assert own.find_others([90, 100, 500, *written]) == []
    assert own.find_others([104, 103, 500, *written]) == [103, 104]


def test_forgotten_backups_are_no_copys(monkeypatch):
    """The memory is bounded, also if nothing can be deleted."""
    monkeypatch.setattr(own_backups, "REMEMBERED_MAX", 3)
    own = OwnBackups(0)
    own.find_others([])
    written = [own.add(now) for now in range(10, 100, 10)]
    assert own.find_others([*written, 95]) == [95]
    assert len(own._times) == 3


def test_a_copys_backup_delays_none_of_the_original(tmp_path):
    """Another node's does, and neither that nor one of a restored cluster is a copy's."""
    folder, at = BackupFolder(tmp_path, "own", 1), datetime.fromtimestamp(time.time() + 60, UTC)
    copy, other, restored = (
        tmp_path / f"auto-{at:%Y%m%d-%H%M%S}-{who}.backup" for who in ("1.own", "11.own", "1.new")
    )
    folder.age_s()
    back_up(folder)
    other.touch()
    restored.touch()
    assert (folder.age_s() < 0, folder.copied) == (True, None)
    other.rename(copy)
    assert (folder.age_s() >= 0, folder.copied) == (True, copy)


@pytest.mark.long
def test_doctor_notes_a_copy_at_every_node_until_its_backups_are_gone(
    tmp_path, monkeypatch, caplog
):
    """The copy has the disk of the first node from before the second one joined."""
    monkeypatch.setattr(regular, "REST_FACTOR", 0)
    # As if the copy had started before the original's next backup, which would make it refuse.
    monkeypatch.setattr("raftoral.runtime.engine.refuse_older_copy", AsyncMock())
    (backups := tmp_path / "backups").mkdir()
    options, address = {"backups": backups, "backups_every": 2}, f"127.0.0.1:{next_port()}"
    node_of(tmp_path / "data", **options).start().stop()
    shutil.copytree(tmp_path / "data", tmp_path / "copy")

    def notes(node):
        return [each for each in node.status().warnings if each.code == "backups_of_copy"]

    def is_gone_after_deleting(node):
        for each in backups.glob("*.backup"):
            each.unlink(missing_ok=True)
        return not notes(node)

    with (
        node_of(tmp_path / "data", listen=address, **options) as original,
        node_of(tmp_path / "second", join=address) as second,
    ):
        assert notes(original) == []
        with node_of(tmp_path / "copy", backups=backups, backups_every=1):
            for node in (original, second):
                (note,) = until(lambda node=node: notes(node))
                assert (note.severity, "node 1 and a copy of it" in note.text) == ("note", True)
        assert "node 1 and a copy of it" in caplog.text
        until(lambda: is_gone_after_deleting(original))
