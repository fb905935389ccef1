"""Large values in files that the log and the state share, on both engines."""

import asyncio
import errno
import os
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest

from raftoral.errors import CorruptionError, StorageFailed
from raftoral.formats import NEWEST, WRITTEN
from raftoral.ids import GroupId, Index, NodeId, Term
from raftoral.raft.messages import ConfState, Entry, EntryKind, SnapshotMeta
from raftoral.runtime.cluster.unused_files import Sweeper
from raftoral.runtime.environment import open_folder
from raftoral.storage import records
from raftoral.storage.base import Identity
from raftoral.storage.large import disk as large_disk
from raftoral.storage.large import files, recipes, uses
from raftoral.storage.memory import MemoryDisk
from raftoral.storage.opening import FolderStore, open_disk
from tests.storage.disks import ALL, killed, named_files, open_newest, value_files, write
from tests.storage.searching import contents

pytestmark = pytest.mark.usefixtures("each_engine")

GROUP = GroupId(1)
VALUE = Random(0).randbytes(400_000)
STATE = {b"state": b"time" + VALUE}


def entry_key(index):
    """Return the key of a log entry."""
    return records.group_prefix(GROUP) + records.LOG + index.to_bytes(8, "big")


PIECES = {entry_key(1): b"head" + VALUE[:200_000], entry_key(2): b"head" + VALUE[200_000:] + b"end"}


@pytest.fixture
def data(in_memory):
    """The data folder."""
    return in_memory / "data"


@pytest.fixture
def disk(data):
    """A disk whose state has the files of two trimmed entries."""
    with closing(open_newest(data)) as opened:
        write(opened, PIECES, sync=True)
        write(opened, dict.fromkeys(PIECES) | STATE, sync=True)
        yield opened


@pytest.fixture
def small_files(monkeypatch):
    """Give values of a few hundred bytes files, and let few of them reach each limit."""
    monkeypatch.setattr(recipes, "LARGE_BYTES", 200)
    monkeypatch.setattr(recipes, "EDGE_BYTES", 16)
    monkeypatch.setattr(large_disk, "OFFERED_BYTES_MAX", 3_000)
    monkeypatch.setattr(large_disk, "NEW_FILES_MAX", 3)
    monkeypatch.setattr(uses, "_SINGLY_REMOVED_MAX", 2)


def store_in(folder, number=NEWEST):
    """Return a store of that format."""
    store = FolderStore(folder)
    store.set_identity(Identity("cluster", NodeId(1), "one"))
    store.use_format(number)
    return store


def append(store, payload):
    """Append and sync one entry."""
    group = store.group(GROUP)
    group.append([Entry(Term(1), Index(group.last_index() + 1), EntryKind.NORMAL, payload)])
    store.sync_logs()


def test_the_state_shares_the_files_of_its_entries(disk, data):
    """Only their owner can read them, and no reader sees anything but whole values."""
    disk.sweep()
    assert sum(each.stat().st_size for each in value_files(data)) < len(VALUE)
    assert [each.stat().st_mode & 0o777 for each in value_files(data)] == [0o600, 0o600]
    assert disk.get(b"state") == STATE[b"state"]
    with closing(disk.view()) as view:
        assert dict(view.scan(*ALL)) == dict(disk.scan(*ALL, reverse=True)) == STATE
    assert len(VALUE) * 0.98 < disk.compact() < len(VALUE) * 1.3


@pytest.mark.parametrize("keys", [None, (b"s", b"t")])
def test_a_compaction_erases_a_deleted_value_and_its_key(disk, data, each_engine, keys):
    """Also its ends, which the engine holds."""
    parts = [VALUE[at : at + 24] for at in (0, 5_000, 199_900, 300_000, 399_970)]
    assert all(each in contents(data) for each in parts)
    write(disk, {b"state": None})
    disk.compact(keys and (entry_key(0), entry_key(9)))
    disk.compact(keys)
    assert not disk.has_outdated_views()
    disk.close()  # RocksDB deletes replaced tables in the background.
    assert not any(each in contents(data) for each in parts)
    assert each_engine == "rocksdb" or b"state" not in contents(data)


def test_a_view_keeps_only_the_files_that_it_can_read(disk, data, monkeypatch):
    """A compaction reports it."""
    monkeypatch.setattr("raftoral.storage.sqlite.disk.READERS_WAIT_S", 0)
    view, before = disk.view(), value_files(data)
    write(disk, {b"state": None, b"later": VALUE[::-1]})
    write(disk, {b"later": None}, sync=True)
    with suppress(StorageFailed):  # That is how SQLite reports it.
        disk.compact()
        assert disk.has_outdated_views()
    assert value_files(data) == before
    assert dict(view.scan(*ALL)) == STATE
    view.close()
    disk.sweep()
    assert (value_files(data), disk.has_outdated_views()) == ([], False)


def test_a_value_that_looks_like_a_recipe_is_only_a_value(disk, in_memory):
    """A caller chooses the first bytes of a piece, also while an earlier release stores it."""
    lookalike = {b"piece": disk.inner.get(b"state")}
    with closing(open_disk(str(in_memory / "other"))) as other:
        write(other, lookalike)
        other.use_format(NEWEST)
        write(other, STATE)
        assert dict(other.scan(*ALL)) == lookalike | STATE


@pytest.mark.parametrize("damage", ["missing", "short", "flipped", "swapped"])
def test_no_read_returns_or_skips_a_damaged_value(disk, data, damage):
    """The store opens, so that `recover` can drop the value, and reads it again once the file is back."""
    disk.close()
    file, other = value_files(data)
    good = file.read_bytes()
    flipped = good[:9000] + bytes([good[9000] ^ 4]) + good[9001:]
    file.unlink()
    if bad := {"short": good[:-1], "flipped": flipped, "swapped": other.read_bytes()}.get(damage):
        file.write_bytes(bad)
    with closing(open_newest(data)) as again:
        for reader in again, again.view():
            with pytest.raises(CorruptionError, match=f"db/values/{file.name} .*raftoral recover"):
                reader.get(b"state")
            with pytest.raises(CorruptionError):
                [*reader.scan(*ALL)]
        write(again, {b"other": VALUE})  # It must not take the name of a missing file.
        file.write_bytes(good)
        assert dict(again.scan(*ALL)) == STATE | {b"other": VALUE}


@pytest.mark.parametrize("is_missing", [True, False])
def test_a_log_with_a_damaged_file_is_refused(data, is_missing):
    """As for any damaged entry, the error names the group and the index."""
    with closing(store_in(data)) as store:
        append(store, VALUE)
    [file] = value_files(data)
    file.unlink() if is_missing else file.write_bytes(file.read_bytes()[::-1])
    with (
        closing(FolderStore(data)) as store,
        pytest.raises(CorruptionError, match="group 1, log entry 1"),
    ):
        store.group(GROUP)


def test_files_are_written_only_from_their_format_on(data):
    """Earlier entries stay readable, and the format outlasts a restart."""
    with closing(store_in(data, WRITTEN)) as store:
        append(store, VALUE)
        assert value_files(data) == []
        store.use_format(NEWEST)
        append(store, VALUE)
    with closing(FolderStore(data)) as store:
        append(store, VALUE)
        entries = store.group(GROUP).entries(Index(1), Index(4), 2**30)
        assert ([each.data for each in entries], len(value_files(data))) == ([VALUE] * 3, 2)


def test_a_snapshot_carries_whole_values(data, in_memory):
    """The receiver gives them files of its own, and frees those of the state that it replaces."""
    with closing(store_in(data)) as sender, closing(store_in(in_memory / "to")) as receiver:
        for store, value in (sender, VALUE), (receiver, VALUE[::-1]):
            store.group(GROUP).machine.put(b"key", value)
            store.group(GROUP).stage()
        importer = receiver.group(GROUP).importer(SnapshotMeta(Index(5), Term(1), ConfState()))
        with closing(sender.group(GROUP).export()) as export:
            for chunk in export:
                importer.add(chunk)
            assert importer.finish(export.digest)
        receiver.files.sweep()
        assert receiver.group(GROUP).machine.get(b"key") == VALUE
        assert len(value_files(in_memory / "to")) == 1


@pytest.mark.rocksdb
@pytest.mark.parametrize("number", [WRITTEN, NEWEST])
def test_a_conversion_keeps_the_format_and_the_values(data, each_engine, number):
    """Before the upgrade is finished, it writes no files."""
    with closing(store_in(data, number)) as store:
        append(store, VALUE)
    other = "sqlite" if each_engine == "rocksdb" else "rocksdb"
    with closing(asyncio.run(open_folder(str(data), None, lambda _: None, other))) as store:
        assert (store.engine, store.identity().format) == (other, number)
        assert store.group(GROUP).entries(Index(1), Index(2), 0)[0].data == VALUE
    assert len(value_files(data)) == (number == NEWEST)


def test_a_batch_syncs_a_bounded_number_of_files(data, small_files):
    """Its other values stay in the engine."""
    pairs = {b"%d" % number: Random(number).randbytes(300) for number in range(10)}
    with closing(open_newest(data)) as disk:
        write(disk, pairs)
        assert (dict(disk.scan(*ALL)), len(value_files(data))) == (pairs, 3)


def test_a_slow_file_counts_as_a_slow_sync(data, monkeypatch):
    """So a leader on such a disk steps aside."""
    now = [0.0]
    monkeypatch.setattr(files, "sync_data", lambda _: now.append(now[-1] + 3))
    with closing(FolderStore(data, clock=lambda: now[-1])) as store:
        store.use_format(NEWEST)
        append(store, VALUE)
        assert store.sync_seconds == 3


@pytest.mark.parametrize("call", ["sync_data", "sync_folder"])
def test_a_failed_file_stops_the_store_and_leaves_nothing(data, monkeypatch, call):
    """The engine never gets its entry."""

    def fail(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with closing(store_in(data)) as store:
        append(store, VALUE)
        monkeypatch.setattr(files, call, fail)
        with pytest.raises(StorageFailed, match="No space left"):
            append(store, VALUE)
        with pytest.raises(StorageFailed, match="no more writes"):
            append(store, b"small")
    with closing(FolderStore(data)) as store:
        assert (store.group(GROUP).last_index(), len(value_files(data))) == (1, 1)


def test_a_read_without_a_file_descriptor_uses_the_spare_one(disk, monkeypatch):
    """The open fails until one is closed."""
    closed, read, close = [], Path.read_bytes, os.close

    def read_if_free(path):
        if not closed:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return read(path)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", read_if_free)
        patch.setattr(os, "close", lambda number: closed.append(close(number)))
        assert dict(disk.scan(*ALL)) == STATE


def test_without_a_file_descriptor_the_engine_keeps_the_value(disk, data, monkeypatch):
    """The store goes on."""

    def fail(_):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    before = value_files(data)
    write(disk, {b"a": VALUE[3:]}, sync=True)
    with monkeypatch.context() as patch:
        patch.setattr(files, "sync_folder", fail)
        write(disk, {b"a": VALUE[1:], b"b": VALUE[2:]}, sync=True)
    disk.sweep()
    assert (disk.get(b"a"), disk.get(b"b"), value_files(data)) == (VALUE[1:], VALUE[2:], before)


@pytest.mark.long
def test_a_full_disk_loses_nothing_and_deleting_frees_it(tmp_path):
    """The disk is real."""
    mount = ["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", tmp_path]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("needs the right to mount a small disk")
    try:
        stored = {}
        (tmp_path / "ballast").write_bytes(bytes(2_000_000))
        with suppress(StorageFailed), closing(open_newest(tmp_path / "data")) as disk:
            for number in range(100):
                write(disk, pair := {b"%03d" % number: VALUE[number:]}, sync=True)
                stored |= pair
        assert 10 < len(stored) < 100
        (tmp_path / "ballast").unlink()
        with closing(open_newest(tmp_path / "data")) as disk:
            assert dict(disk.scan(b"", b"%03d" % len(stored))) == stored
            write(disk, dict.fromkeys(stored), sync=True)
            disk.sweep()
            assert shutil.disk_usage(tmp_path).free > len(stored) * 390_000
    finally:
        subprocess.run(["umount", "--lazy", tmp_path], check=True)


def test_an_idle_node_frees_files_in_a_thread(disk, data, monkeypatch):
    """It syncs their removal first. A file that a crash has left goes too, and one of another program stays."""
    disk.close()
    for name in ("77", ".DS_Store"):
        (data / files.FOLDER / name).touch()
    threads, delete = set(), files.Files.delete
    monkeypatch.setattr(
        files.Files,
        "delete",
        lambda *call: (threads.add(threading.current_thread()), delete(*call)),
    )

    async def two_ticks(again):
        sweeper = Sweeper(again, again.sync)
        write(again, {b"state": None})
        again.sweep()
        assert len(value_files(data)) == 4
        for _ in range(2):
            sweeper.tick()
            await sweeper._sweep

    with closing(open_newest(data)) as again:
        asyncio.run(two_ticks(again))
    assert [each.name for each in value_files(data)] == [".DS_Store"]
    assert threading.current_thread() not in threads


def write_like_a_group(random, *disks, sync):
    """Write entries, values that contain some of them, and deletions, in any order."""
    parts = [Random(random.randrange(5)).randbytes(400) for _ in range(3)]
    keys = [*map(entry_key, range(4)), b"a", b"b", b"c", b"d"]
    writes = []
    for key in random.choices(keys, k=random.randint(1, 6)):
        payload = b"".join(parts[: 1 if records.is_entry(key) else random.randint(1, 3)])
        value = random.randbytes(random.randrange(12)) + payload
        options = [("put", key, value)] * 4 + [("put", key, b"small"), ("delete", key)]
        writes.append(random.choice([*options, ("delete_range", key, key[:-1] + b"z")]))
    for disk in disks:
        batch = disk.batch()
        for name, *arguments in writes:
            getattr(batch, name)(*arguments)
        disk.write(batch, sync=sync)


@pytest.mark.long
@pytest.mark.parametrize("steps", [40, pytest.param(200, marks=pytest.mark.release)])
def test_a_power_failure_leaves_whole_batches(data, in_memory, small_files, monkeypatch, steps):
    """It may keep the engine's unsynced writes and lose those of the files, or the reverse."""
    random, model = Random(steps), MemoryDisk()
    synced_files, durable_names = set(), set()
    monkeypatch.setattr(files, "sync_data", lambda file: synced_files.add(os.fstat(file).st_ino))
    monkeypatch.setattr(
        files, "sync_folder", lambda path: durable_names.update(map(str, path.iterdir()))
    )

    def check(engine_of, expected):
        image = killed(engine_of, in_memory / "image")
        shutil.rmtree(image / files.FOLDER, ignore_errors=True)
        (image / files.FOLDER).mkdir()
        for each in value_files(data):
            if {
                str(each),
                str(each.parent),
            } <= durable_names and each.stat().st_ino in synced_files:
                shutil.copy(each, image / files.FOLDER)
        with closing(open_disk(str(image))) as again:
            assert [*again.scan(*ALL)] == expected

    with closing(open_newest(data)) as disk:
        write_to_engine = disk.inner.write

        def write_and_fail(batch, *, sync):
            write_to_engine(batch, sync=sync)
            check(data, [*model.scan(*ALL)])

        monkeypatch.setattr(disk.inner, "write", write_and_fail)
        for step in range(steps):
            write_like_a_group(random, model, disk, sync=step % 4 == 0)
            if step % 4 == 0:
                last_sync = killed(data, in_memory / "synced"), [*model.scan(*ALL)]
            disk.sweep()
            if step % 4 == 3:
                check(*last_sync)


@pytest.mark.long
def test_sweeps_race_with_writes_scans_and_views(data, small_files):
    """Every reader finds its files, and in the end only the named ones are left."""
    random, model, done = Random(1), MemoryDisk(), threading.Event()

    def keep_sweeping():
        while not done.wait(0.0002):
            disk.sweep()

    def keep_reading():
        while not done.wait(0.0002):
            disk.get(b"a")
            with closing(disk.view()) as view:
                assert [*view.scan(*ALL)] == [*view.scan(*ALL, reverse=True)][::-1]

    with closing(open_newest(data)) as disk, ThreadPoolExecutor(2) as pool:
        threads, readers = [pool.submit(keep_sweeping), pool.submit(keep_reading)], []
        try:
            for _ in range(400):
                write_like_a_group(random, model, disk, sync=random.random() < 0.5)
                scan = (disk if random.random() < 0.5 else disk.view()).scan(*ALL)
                readers.append(([*model.scan(*ALL)], [*filter(None, [next(scan, None)])], scan))
                if len(readers) > 3:
                    expected, first, rest = readers.pop(random.randrange(4))
                    assert [*first, *rest] == expected
        finally:
            done.set()
        for each in threads:
            each.result()
        del readers, scan, rest
        disk.sync()
        disk.sweep()
        assert {int(each.name) for each in value_files(data)} == named_files(disk)
