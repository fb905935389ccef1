"""The helpers of `test_log_switch.py` that other tests use too."""

import shutil

from raftoral.storage.opening import open_disk
from tests.storage.disks import killed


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
        disk.inner._preallocator.record_write = lambda _size: None
        (old,) = data.glob("db/*.log")
        for number in range(4):
            write(disk, number, sync=number == 0)
            self.ends.append(old.stat().st_size)
        killed(data, self.unflushed)
        disk.inner._db.flush()
        write(disk, 4, sync=sync_last)
        new = max(data.glob("db/*.log"))
        self.old = old.relative_to(data)
        shutil.copy(new, self.unflushed / "db")
        shutil.copy(data / "synced", self.unflushed)
        killed(data, self.flushed)
        shutil.copy(self.unflushed / self.old, self.flushed / "db")
        disk.close()
