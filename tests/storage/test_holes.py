"""A folder that lacks synced writes is refused with its files intact, and a closed disk keeps nothing open."""

import os
import shutil
from random import Random

import pytest

from raftoral.errors import CorruptionError, StorageFailed
from raftoral.storage import opening, wal
from tests.storage.disks import killed
from tests.storage.log_switch import Switch, stored, write
from tests.waiting import until

pytestmark = pytest.mark.rocksdb


@pytest.fixture
def folder(request):
    """Return a folder in which syncs are free."""
    return request.getfixturevalue("in_memory")


def open_disk(path):
    """Open a disk whose logs stay small."""
    disk = opening.open_disk(str(path)).inner
    disk._preallocator.record_write = lambda _size: None
    return disk


def image_with_tables(folder, last):
    """Return a killed folder with 0 in a recovered table, 1 and 2 in flushed ones, and 3 as ``last`` says."""
    disk = open_disk(folder / "first")
    write(disk, 0, sync=True)
    data = killed(folder / "first", folder / "data")
    disk.close()
    disk = open_disk(data)
    for number in (1, 2):
        write(disk, number, sync=True)
        disk._db.flush()
    if last != "absent":
        write(disk, 3, sync=last == "synced")
    until(lambda: len([*data.glob("db/*.log")]) == 1)
    image = killed(data, folder / "image")
    disk.close()
    return image


def assert_refused_untouched(path):
    """Open a damaged folder."""
    patterns = ("db/*.sst", "db/*.log", "db/MANIFEST*", "db/CURRENT")
    before = {file: file.read_bytes() for each in patterns for file in path.glob(each)}
    with pytest.raises(CorruptionError):
        stored(path)
    assert {file: file.read_bytes() for file in before} == before


@pytest.mark.sampled
@pytest.mark.parametrize("last", ["synced", "unsynced", "absent"])
@pytest.mark.parametrize("damage", ["length", "cut", "zeros"])
def test_a_manifest_that_hides_a_table_is_refused(folder, last, damage):
    """Only its last record, which adds no table, may be lost."""
    image = image_with_tables(folder, last)
    manifest = max(image.glob("db/MANIFEST*"))
    intact = manifest.read_bytes()
    starts = [start for start, _, _ in wal._headers(intact)]
    for start in starts:
        rest = {
            "length": intact[start : start + 5] + b"\x20" + intact[start + 6 :],
            "cut": b"",
            "zeros": bytes(len(intact) - start),
        }
        manifest.write_bytes(intact[:start] + rest[damage])
        if start != starts[-1]:
            assert_refused_untouched(image)
    assert stored(image) == [*range(3 if last == "absent" else 4)]


def test_a_missing_first_log_is_refused(folder):
    """The second one reaches the sync mark."""
    switch = Switch(folder, sync_last=True)
    (switch.unflushed / switch.old).unlink()
    assert_refused_untouched(switch.unflushed)


@pytest.mark.parametrize("offset", [100, 32 * 1024], ids=["payload", "header"])
def test_a_damaged_log_is_kept(folder, offset):
    """The writes after the damage are still in it."""
    image = image_with_tables(folder, "synced")
    with max(image.glob("db/*.log")).open("r+b") as log:
        log.seek(offset)
        log.write(bytes(7))
    assert_refused_untouched(image)


def test_a_manifest_that_is_torn_in_a_flush_is_accepted(folder):
    """The old log still has the writes of that table."""
    switch = Switch(folder, sync_last=True)
    manifest = max(switch.flushed.glob("db/MANIFEST*"))
    os.truncate(manifest, (switch.unflushed / "db" / manifest.name).stat().st_size + 20)
    assert stored(switch.flushed) == [*range(5)]


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_no_killed_folder_is_refused(folder, seed):
    """It has all writes, after any order of deletions, flushes, compactions, restarts and torn tails."""
    random, path, expected = Random(seed), folder / "data", {}
    disk = open_disk(path)
    for step in range(60):
        batch, key = disk.batch(), bytes([random.randrange(3)])
        match random.choice(["put", "delete", "range", "flush", "compact", "close", "kill"]):
            case "put":
                expected[key] = b"%d" % step
                batch.put(key, expected[key])
            case "delete":
                expected.pop(key, None)
                batch.delete(key)
            case "range":
                expected.pop(key, None)
                batch.delete_range(key, key + b"\0")
            case "flush":
                disk._db.flush(False)
            case "compact":
                disk._db.compact_range(None, None)
            case "close":
                disk.close()
                disk = open_disk(path)
            case _:
                image = killed(path, folder / str(step))
                disk.close()
                shutil.rmtree(path)
                with max(image.glob("db/*.log")).open("ab") as log:
                    log.write(random.choice([b"", b"crc!\x0c\x00\x01" + random.randbytes(12)]))
                disk = open_disk(path := image)
        if not batch.is_empty() or random.random() < 0.2:
            disk.write(batch, sync=random.random() < 0.7)
        assert dict(disk.scan(b"", b"\xff")) == expected
    disk.close()


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("of_view", [False, True])
def test_no_scan_keeps_a_closed_disk_open(folder, of_view, reverse):
    """One is suspended, and a traceback holds another. The first does not pretend to have reached the end."""
    disk = open_disk(folder)
    write(disk, 1)
    write(disk, 2)
    source = disk.view() if of_view else disk
    suspended, failed = (source.scan(b"0", b":", reverse=reverse) for _ in range(2))
    assert next(suspended) == next(failed)
    with pytest.raises(StorageFailed) as kept:
        failed.throw(OSError("IO error"))
    disk.close()
    assert stored(folder) == [1, 2], kept
    with pytest.raises(StorageFailed, match="closed while it was read"):
        next(suspended)
