"""The setting `backups` protects a node's data, and never endangers the node or the last good file."""

import errno
import os
import re
import shlex
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftoral import BlockingNode, RaftoralError, UsageError, cli, settings
from raftoral.runtime.backup import backup_folder, regular
from raftoral.runtime.backup.backup_folder import BackupFolder
from raftoral.runtime.backup.series import outdated
from raftoral.runtime.backup.survey import Survey
from raftoral.runtime.monitoring import background_tasks
from raftoral.security.keys import create_ring
from raftoral.storage.backup import BackupWriter
from tests.ports import next_port
from tests.runtime.backup.backed_up import order
from tests.runtime.backup.regular import back_up, check_restores, header, node_of, old_files
from tests.waiting import until

APP = "tests.runtime.backup.backed_up"


@pytest.fixture
def backups(tmp_path):
    """Return an empty folder."""
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups"


def finished(backups):
    """Return the checked files, oldest first."""
    return sorted(backups.glob("*.backup"))


def newest_backups(backups):
    """Return the newest backup of each cluster."""
    survey = Survey(backups)
    survey.read_headers()
    return survey.newest()


def leave_room(monkeypatch, backups, room):
    """Make the disk have so many bytes above what must stay free, and more as backups are deleted."""

    def used():
        return sum(each.stat().st_size for each in finished(backups))

    free = 2 * 2**30 + room + used()
    monkeypatch.setattr(
        backup_folder, "disk_usage", lambda _: SimpleNamespace(total=2**40, free=free - used())
    )


def test_thinning_keeps_minutes_hours_and_days():
    """There are never more than 19 files."""
    kept, first = [], datetime(2030, 1, 1, tzinfo=UTC)
    for number in range(9 * 288):
        kept.append(Path(f"auto-{first + timedelta(minutes=5 * number):%Y%m%d-%H%M}"))
        kept = sorted({*kept} - outdated(kept), key=str)
        assert len(kept) <= 19
    assert [each.name[11:] for each in kept[::6]] == ["03-2355", "09-1755", "09-2325", "09-2355"]


@pytest.mark.parametrize(("room", "left"), [(200, 4), (150, 3), (-150, 1), (-250, 0)])
def test_the_oldest_backups_make_room(backups, monkeypatch, room, left):
    """The last one stays. None is deleted in vain, if something else has filled the disk."""
    files, folder = old_files(backups, 4), BackupFolder(backups, "own", 1)
    leave_room(monkeypatch, backups, room)
    with ExitStack() as stack:
        if not left:
            stack.enter_context(pytest.raises(OSError, match="no room"))
        folder.start()
    folder.discard()
    assert sorted(backups.iterdir()) == files[-left:]


def test_only_abandoned_partial_files_are_deleted(backups):
    """Those are the node's own, and another node's after an hour. Another's that grows is waited for."""
    names = ["auto-20200101-030000-1.own", "auto-20200101-030000-2.lost", "raftoral-20200101"]
    own, old, foreign, growing = (
        backups / f"{name}.partial" for name in (*names, "auto-20200101-030000-11.own")
    )
    folder = BackupFolder(backups, "own", 1)
    own.touch()
    assert not folder.is_being_written()
    for each in (old, foreign, growing):
        each.touch()
        os.utime(each, None if each is growing else (1, 1))
    assert folder.is_being_written()
    folder.start()
    folder.discard()
    assert {*backups.iterdir()} == {foreign, growing}


def test_a_file_that_cannot_be_deleted_stops_no_backup_and_no_other_deletion(backups):
    """The error is raised until it is gone. A later backup of another node may be unchecked, and displaces none."""
    old, folder = old_files(backups, 9), BackupFolder(backups, "own", 1)
    stuck = [old[0], backups / "auto-20200101-020000-1.own.partial"]
    old[0].unlink()
    for each in stuck:
        each.mkdir()
    back_up(folder)
    later = datetime.now(UTC) + timedelta(minutes=1)
    (backups / f"auto-{later:%Y%m%d-%H%M%S}-2.own.backup").touch()
    for each in stuck:
        with pytest.raises(OSError, match="auto-2020"):
            folder.delete_old(lambda: None)
        assert {*finished(backups)[:-2]} - {*stuck} == {*old[3:]}
        each.rmdir()
    folder.delete_old(lambda: None)


def test_the_newest_backup_is_the_one_that_was_taken_last(backups):
    """Neither a date in the future nor a late copy of an old backup makes it the newest."""
    _, last = old_files(backups, 2)
    early = backups / "auto-29990101-000000-1.own.backup"
    early.touch()
    os.utime(early, (1, 1))
    (backups / "monday.backup").write_bytes(header("own"))
    assert newest_backups(backups) == {"own": last}


def test_a_file_from_the_future_delays_no_backup(backups):
    """Nor does one whose name has no date. The newest is chosen by its name, since a copy changes its time."""
    first, last = old_files(backups, 2)
    os.utime(last, (1, 1))
    assert newest_backups(backups)["own"] == last != first
    for name in ("29990101-000000", "20209999-000000"):
        (backups / f"auto-{name}-1.own.backup").touch()
    assert BackupFolder(backups, "own", 1).age_s() > 365 * 86400


@pytest.mark.long
def test_a_lost_disk_is_restored_from_the_folder(backups, tmp_path):
    """The backup has no plaintext, other files stay, and the refusal names the command."""
    create_ring(keys := tmp_path / "keys")
    with node_of(tmp_path / "lost", encryption=keys) as node:
        node.start(order, id="a")
        node.start(order, id="b")
        node.signal("b", "paid", "a secret")
        cluster = node.status().cluster
    others = [*old_files(backups, 9, "lost"), backups / f"raftoral-20200101.{cluster}.backup"]
    others[-1].touch()
    os.utime(others[-1], (1, 1))
    own = old_files(backups, 9, cluster)
    with node_of(tmp_path / "lost", encryption=keys, backups=backups):
        until(lambda: not own[2].exists())
    (new,) = {*backups.iterdir()} - {*others, *own[3:]}
    assert all(each.exists() for each in (*others, *own[3:]))
    assert b"a secret" not in new.read_bytes()
    data = tmp_path / "new data"
    with pytest.raises(UsageError, match="has no data, but there are backups") as refusal:
        node_of(data, backups=backups).start()
    command = shlex.split(re.search("`(.*)`", str(refusal.value))[1])
    assert command == ["raftoral", "restore", str(new), "--data", str(data)]
    check_restores(new, data, encryption=keys, backups=backups)


@pytest.mark.long
@pytest.mark.parametrize("value", ["gs://shop/backups", "7", "own"])
def test_the_variable_refuses_an_empty_start_like_the_argument(tmp_path, monkeypatch, value):
    """The place cannot be listed, or has a file that may be a backup."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTORAL_BACKUPS", value)
    (tmp_path / "own").mkdir()
    (tmp_path / "own" / "monday.backup").touch()
    for options in (settings(backups=value), settings()):
        with pytest.raises(UsageError, match="has no data"):
            node_of(tmp_path / "data", **options).start()


def test_the_variable_refuses_an_empty_start_beside_regular_backups(backups, tmp_path, monkeypatch):
    """It names the newest backup, even a manual one."""
    monkeypatch.setenv("RAFTORAL_BACKUPS", str(backups))
    old_files(backups, 1)
    (backups / "newer.backup").write_bytes(header("own", int(time.time()) * 1000))
    with pytest.raises(UsageError, match=r"raftoral restore \S*newer.backup"):
        node_of(tmp_path / "data", **settings()).start()


@pytest.mark.long
def test_a_missing_folder_is_never_created(tmp_path, monkeypatch, caplog):
    """An empty node refuses, and one with data warns until it is there. `dev` and memory ignore it."""
    monkeypatch.setattr(regular, "RETRY_S", 0.02)
    monkeypatch.setattr(background_tasks, "FAILING_S", 1)
    missing, data = tmp_path / "missing", tmp_path / "data"
    with pytest.raises(UsageError, match="For a new cluster, create that folder"):
        node_of(data, backups=missing).start()
    for folder, is_dev in ((":memory:", False), (tmp_path / "dev", True)):
        with node_of(folder, backups=missing, dev=is_dev) as node:
            assert 'task="backup"' not in node.metrics()
    node_of(data).start().stop()

    def codes():
        return [each.code for each in node.status().warnings]

    with node_of(data, backups=missing) as node:
        until(lambda: "background_failing" in codes())
        assert caplog.text.count("cannot write a backup to /") == 1
        missing.mkdir()
        until(lambda: finished(missing) and "background_failing" not in codes())


@pytest.mark.long
@pytest.mark.in_ci(2)
@pytest.mark.parametrize("fault", ["reserve", "damage", "write"])
def test_a_failed_backup_leaves_the_last_good_file(backups, tmp_path, monkeypatch, fault):
    """The disk fills during the backup, refuses a write, or stores other bytes."""
    with node_of(tmp_path / "data") as node:
        node.start(order, id="a")
    with node_of(tmp_path / "data", backups=backups):
        (good,) = until(lambda: finished(backups))
    write, discard, tries = BackupFolder.write, BackupFolder.discard, []

    def write_badly(self, part):
        if fault == "write":
            raise OSError(errno.EDQUOT, "Disk quota exceeded")
        if fault == "reserve":
            monkeypatch.setattr(self, "_room", lambda: 0)
        write(self, part[:-1] + b"?")

    monkeypatch.setattr(BackupFolder, "write", write_badly)
    monkeypatch.setattr(BackupFolder, "discard", lambda self: tries.append(discard(self)))
    with node_of(tmp_path / "data", backups=backups, backups_every=1):
        until(lambda: tries)
        assert [*backups.iterdir()] == [good]
    check_restores(good, tmp_path / "restored")


@pytest.mark.long
def test_the_command_names_a_failed_file_that_it_cannot_delete(tmp_path, monkeypatch, capsys):
    """It still reports why the backup has failed."""
    file, data = tmp_path / "monday.backup", tmp_path / "data"
    with node_of(data), monkeypatch.context() as patch:
        patch.setattr(BackupWriter, "end", lambda self: self._encode_part(b"Z", bytes(32)))
        patch.setattr(Path, "unlink", Mock(side_effect=OSError(errno.EPERM, "Not permitted")))
        assert cli.main(["backup", str(file), "--node", str(data)], ends_process=False) == 1
    shown = capsys.readouterr().err
    assert f"delete {file}, which is unchecked; Not permitted" in shown
    assert "is damaged" in shown


@pytest.mark.parametrize("every", [0, 0.5, -1, "999ms"])
def test_the_interval_is_at_least_a_second(every):
    """Two backups of one second would have one name."""
    with pytest.raises(UsageError, match="1 second or longer"):
        node_of(":memory:", backups_every=every)


@pytest.mark.long
@pytest.mark.parametrize(("every", "is_due"), [("1h", False), (timedelta(minutes=15), True)])
def test_the_interval_decides_whether_a_backup_is_due(backups, tmp_path, every, is_due):
    """The last backup is 20 minutes old."""
    with node_of(tmp_path / "data") as node:
        name = f"auto-{datetime.now(UTC) - timedelta(minutes=20):%Y%m%d-%H%M%S}-1"
        (backups / f"{name}.{node.status().cluster}.backup").touch()
    with node_of(tmp_path / "data", backups=backups, backups_every=every) as node:
        until(lambda: re.search(r'success.*task="backup".* [1-9]', node.metrics()))
    assert len(finished(backups)) == 1 + is_due


@pytest.mark.warns("`backups_every` has no effect without `backups`")
def test_an_interval_alone_warns():
    """Its user expects backups."""
    with node_of(":memory:", backups_every="1h") as node:
        assert 'task="backup"' not in node.metrics()


@pytest.mark.long
def test_doctor_notes_backups_on_the_disk_of_the_data(backups, tmp_path, monkeypatch, capsys):
    """It still succeeds. The note ends once another file system is mounted there."""
    data, stat = tmp_path / "data", Path.stat

    def stat_after_mount(path, **options):
        return SimpleNamespace(st_dev=-1) if path == backups else stat(path, **options)

    def codes():
        return [each.code for each in node.status().warnings]

    with node_of(data, backups=backups, backups_every=1) as node:
        until(lambda: finished(backups))
        assert codes().count("backups_beside_data") == 1
        assert cli.main(["doctor", "--node", str(data)], ends_process=False) == 0
        assert f"note: the backups in {backups} are on the same" in capsys.readouterr().out
        monkeypatch.setattr(Path, "stat", stat_after_mount)
        until(lambda: "backups_beside_data" not in codes())


class Processes(ExitStack):
    """Real processes of the application, which share one folder of backups."""

    def __init__(self, backups):
        super().__init__()
        self.backups, self.folder, self.hang = backups, backups.parent, backups.parent / "hang"

    def run(self, name, *words, **settings):
        """Start a process on the data folder ``name``."""
        settings = {"listen": "127.0.0.1:0", "groups": 1, **settings}
        settings |= {"data": self.folder / name, "backups": self.backups, "backups_every": "1s"}
        variables = {f"RAFTORAL_{key.upper()}": str(value) for key, value in settings.items()}
        process = subprocess.Popen(
            [sys.executable, "-m", *words],
            env={**os.environ, **variables, "HANG": str(self.hang)},
            cwd=Path(__file__).parents[3],
        )
        self.enter_context(process)
        self.callback(process.terminate)
        return process

    def node(self, name, **settings):
        """Start `raftoral start`."""
        words = ("raftoral", "start", "--app", f"{APP}:registry", "--http", "127.0.0.1:0")
        return self.run(name, *words, **settings)

    def client(self, name):
        """Start the run `a`, and return a client once a backup has that."""
        until((self.folder / name / "synced").exists)
        client = self.enter_context(BlockingNode(data=self.folder / name, role="client"))

        def start():
            with suppress(RaftoralError):
                return client.start("order", id="a")
            return None

        until(start)
        self.next_backup()
        return client

    def next_backup(self):
        """Return a backup that was started after this call."""
        name = f"auto-{datetime.fromtimestamp(time.time() + 1, UTC):%Y%m%d-%H%M%S}"
        return until(lambda: [each for each in finished(self.backups) if each.name > name])[0]


@pytest.fixture
def processes(backups):
    """Return processes that end with the test."""
    with Processes(backups) as started:
        yield started


@pytest.mark.release
@pytest.mark.processes
def test_a_hanging_folder_and_a_kill_cost_no_backup(processes, backups):
    """Runs continue and the node stops while the folder hangs. After a kill, it removes its partial file."""
    node = processes.node("data")
    client, reached = processes.client("data"), processes.hang.with_suffix(".reached")
    processes.hang.touch()
    until(reached.exists)
    good = finished(backups)
    until(lambda: re.search(r'failing_seconds.*task="backup".* [1-9]', client.metrics()))
    client.start("order", id="b")
    client.signal("b", "paid", "p-2")
    assert client.wait("b").result == "p-2"
    node.terminate()
    assert node.wait(60) == 0
    reached.unlink()
    node = processes.node("data")
    until(reached.exists)
    node.kill()
    node.wait()
    (partial,) = backups.glob("*.partial")
    assert finished(backups) == good
    check_restores(good[-1], processes.folder / "restored")
    processes.hang.unlink()
    processes.node("data")
    processes.next_backup()
    assert not partial.exists()


@pytest.mark.release
@pytest.mark.processes
def test_three_nodes_share_a_folder(processes, backups):
    """Backups continue after the node that wrote the last one is killed."""
    seeds = [f"127.0.0.1:{next_port()}" for _ in range(3)]
    nodes = {
        f"n{n}": processes.node(f"n{n}", listen=seed, join=",".join(seeds), expect=3)
        for n, seed in enumerate(seeds)
    }
    processes.client("n0")
    writer = int(re.search(r"-(\d+)\.", processes.next_backup().name)[1])
    for name, node in nodes.items():
        with BlockingNode(data=processes.folder / name, role="client") as client:
            if client.status().node == writer:
                node.kill()
    later = processes.next_backup()
    assert f"-{writer}." not in later.name
    check_restores(later, processes.folder / "restored")
    assert len({each.suffixes[0] for each in finished(backups)}) == 1


@pytest.mark.release
@pytest.mark.processes
def test_only_one_of_three_web_processes_backs_up(processes, backups):
    """Another takes that over with the folder."""
    server = processes.run(
        "data",
        "gunicorn",
        "--workers",
        "3",
        "--bind",
        f"unix:{processes.folder}/web",
        f"{APP}:site()",
    )
    processes.client("data")

    def writers():
        workers = Path(f"/proc/{server.pid}/task/{server.pid}/children").read_text().split()
        return [pid for pid in workers if "/db/" in open_files(pid)]

    (first,) = writers()
    os.kill(int(first), 9)
    later = processes.next_backup()
    assert writers() not in ([], [first])
    assert len({each.name[20:] for each in finished(backups)}) == 1
    check_restores(later, processes.folder / "restored")


def open_files(pid):
    """Return the names of the files that a process has open."""
    return " ".join(os.path.realpath(each) for each in Path(f"/proc/{pid}/fd").iterdir())
