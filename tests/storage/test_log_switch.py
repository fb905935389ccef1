"""A power failure while RocksDB switches to a new write-ahead log leaves a prefix of the writes."""

import os
import shutil

import pytest

from raftoral.errors import CorruptionError
from raftoral.storage.opening import open_disk
from tests.storage.disks import killed

pytestmark = pytest.mark.rocksdb


def write(disk, number, *, sync=False):
    """Write one batch of two writes, which spans blocks of the log."""
    batch = disk.batch()
    batch.put(b"%d" % number, bytes([number]) * 40_000)
    batch.delete_range(b"x", b"y")
    disk.write(batch, sync=sync)


def stored(path):
    """Return the numbers of the batches that a folder opens with."""
    disk = open_disk(str(path))
    try:
        return [int(key) for key, _ in disk.scan(b"0", b":")]
    finally:
        disk.close()


class Switch:
    """Two images of a folder with the writes 0 to 3 in an old log, of which 0 is synced, and 4 in a new one.

    In ``unflushed`` both logs are needed. In ``flushed`` a table has the old log's writes, but its file remains.
    """

    def __init__(self, folder, *, sync_last=False):
        data, self.unflushed, self.flushed = (
            folder / "data",
            folder / "unflushed",
            folder / "flushed",
        )
        disk, self.ends = open_disk(str(data)), []
        disk._preallocator.record_write = lambda _size: None
        (old,) = data.glob("db/*.log")
        for number in range(4):
            write(disk, number, sync=number == 0)
            self.ends.append(old.stat().st_size)
        killed(data, self.unflushed)
        disk._db.flush()
        write(disk, 4, sync=sync_last)
        new = max(data.glob("db/*.log"))
        self.old = old.relative_to(data)
        shutil.copy(new, self.unflushed / "db")
        shutil.copy(data / "synced", self.unflushed)
        killed(data, self.flushed)
        shutil.copy(self.unflushed / self.old, self.flushed / "db")
        disk.close()


@pytest.mark.long
@pytest.mark.parametrize("tail", [0, 1_000_000], ids=["cut", "preallocated"])
@pytest.mark.parametrize("kept", [1, 2, 3, 4])
def test_a_new_log_counts_only_if_the_old_one_is_whole(tmp_path, kept, tail):
    """The folder then takes further writes, and opens again with them."""
    switch = Switch(tmp_path)
    os.truncate(switch.unflushed / switch.old, switch.ends[kept - 1])
    os.truncate(switch.unflushed / switch.old, switch.ends[kept - 1] + tail)
    expected = [*range(5 if kept == 4 else kept)]
    assert stored(switch.unflushed) == expected
    disk = open_disk(str(switch.unflushed))
    write(disk, 9, sync=True)
    disk.close()
    assert stored(switch.unflushed) == [*expected, 9]


def test_garbage_after_a_whole_old_log_is_no_gap(tmp_path):
    """It may look like another batch."""
    switch = Switch(tmp_path, sync_last=True)
    with (switch.unflushed / switch.old).open("ab") as log:
        log.write(b"crc!\x0c\x00\x01" + b"\xa5" * 12)
    assert stored(switch.unflushed) == [*range(5)]


@pytest.mark.parametrize("kept", [0, 1])
def test_a_log_whose_writes_are_in_a_table_may_be_incomplete(tmp_path, kept):
    """The writes after it are kept."""
    switch = Switch(tmp_path, sync_last=True)
    os.truncate(switch.flushed / switch.old, kept * switch.ends[0])
    assert stored(switch.flushed) == [*range(5)]


@pytest.mark.parametrize("kept", [0, 1])
def test_a_gap_in_synced_writes_is_refused_and_nothing_is_erased(tmp_path, kept):
    """That is damage, since a sync covers both logs."""
    switch = Switch(tmp_path, sync_last=True)
    os.truncate(switch.unflushed / switch.old, kept * switch.ends[0])
    logs = {log: log.read_bytes() for log in switch.unflushed.glob("db/*.log")}
    with pytest.raises(CorruptionError, match="synced writes before number 9 are missing"):
        stored(switch.unflushed)
    assert {log: log.read_bytes() for log in logs} == logs
