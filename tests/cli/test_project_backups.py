"""The backups of a new project protect its data, and never endanger its node."""

import asyncio
import os
import runpy
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftoral import BlockingNode, Node, Registry, cli
from tests.waiting import until_async

TEMPLATE = Path(cli.__file__).parent / "templates/common/package/backups.py.tmpl"


@pytest.fixture
def backups(tmp_path, monkeypatch):
    """Return the project's module, with folders of its own."""
    monkeypatch.setenv("RAFTORAL_DATA", str(tmp_path / "data"))
    monkeypatch.setenv("BACKUP_FOLDER", str(tmp_path / "backups"))
    (tmp_path / "backups").mkdir()
    return SimpleNamespace(**runpy.run_path(str(TEMPLATE)))


def old_files(backups, count, cluster="own"):
    """Write backups of 100 bytes, all from one hour."""
    names = (f"raftoral-20200101-03{n:02}00-000000.{cluster}.backup" for n in range(count))
    files = [backups.backup_folder() / name for name in names]
    for each in files:
        each.write_bytes(bytes(100))
    return files


def leave_room(monkeypatch, room):
    """Make the disk have so many bytes above what must stay free."""
    disk = SimpleNamespace(total=2**40, free=2 * 2**30 + room)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)


def test_thinning_keeps_minutes_hours_and_days(backups):
    """There are never more than 19 files."""
    kept, first = [], datetime(2030, 1, 1, tzinfo=UTC)
    for number in range(9 * 288):
        kept.append(Path(f"raftoral-{first + timedelta(minutes=5 * number):%Y%m%d-%H%M}"))
        kept = sorted({*kept} - backups.outdated(kept), key=str)
        assert len(kept) <= 19
    assert [each.name[15:] for each in kept[::6]] == ["03-2355", "09-1755", "09-2325", "09-2355"]


@pytest.mark.parametrize(("room", "left"), [(200, 4), (150, 3), (-150, 1)])
def test_the_oldest_backups_make_room(backups, monkeypatch, room, left):
    """The last one stays."""
    files = old_files(backups, 4)
    leave_room(monkeypatch, room)
    assert backups.make_room(files) == room + 100 * (4 - left)
    assert backups.all_backups() == files[-left:]


def test_no_backup_is_deleted_in_vain(backups, monkeypatch):
    """Something else has filled the disk."""
    files = old_files(backups, 4)
    leave_room(monkeypatch, -250)
    with pytest.raises(backups.BackupFailed, match="no room"):
        backups.make_room(files)
    assert backups.all_backups() == files


def test_only_a_node_that_joins_starts_empty_beside_backups(backups, monkeypatch):
    """The refusal names the newest one."""
    backups.refuse_empty_start()
    newest = old_files(backups, 2)[-1]
    with pytest.raises(RuntimeError, match=f"raftoral restore .*{newest.name}"):
        backups.refuse_empty_start()
    monkeypatch.setenv("RAFTORAL_JOIN", "127.0.0.1:7400")
    backups.refuse_empty_start()


@pytest.mark.long
def test_a_backup_stays_within_its_room_and_spares_a_lost_cluster(backups, monkeypatch):
    """Its size is not known in advance."""
    lost = old_files(backups, 9, "lost")
    with BlockingNode(data=backups.data_folder(), listen="127.0.0.1:0") as node:
        own = old_files(backups, 9, node.status().cluster)
        kept = sorted([*lost, *own[3:], Path(backups.back_up())])
        assert backups.all_backups() == kept
        with pytest.raises(backups.BackupFailed, match="room for 512 bytes"):
            backups.write(backups.backup_folder() / "raftoral-large.partial", 512)
        assert sorted(backups.backup_folder().iterdir()) == kept


@pytest.mark.long
def test_an_unreachable_folder_leaves_one_task(backups, monkeypatch):
    """It is retried, so that the schedule skips its later times."""
    monkeypatch.setenv("BACKUP_FOLDER", f"{os.devnull}/backups")
    registry, data = Registry(activities=[backups.back_up]), backups.data_folder()

    async def scenario():
        async with Node(registry, data=data, listen="127.0.0.1:0", groups=1, dev=True) as node:

            async def has_failed():
                runs = [await node.show(each.id) for each in await node.list()]
                return any(each.next_ms for run in runs for each in run.attempts)

            await backups.schedule_backups(node)
            for _ in range(3):
                due = (await node.schedule("backup")).next_at - (await node.show_clock()).now
                await node.advance_clock(timedelta(milliseconds=max(due, 0) + 10))
                await until_async(has_failed)
            assert [(run.status, run.holds) for run in await node.list()] == [("running", [])]

    asyncio.run(scenario())
