"""Preallocate RocksDB's write-ahead logs, and truncate damaged ones before RocksDB opens them.

Preallocation: a sync that extends a file also waits for the file system's journal. With three processes on one
disk (ext4), a synced write took 237 us to a growing log, 185 us to a preallocated one, and 167 us to one that was
also zero-filled, which writes everything twice. So the current log is extended once, to roughly its final size.
RocksDB tracks the end of the log itself and is unaffected.

Truncation: RocksDB 9.8 (rocksdict 0.3.29) mishandles two kinds of damage.

- It hangs while opening a log in which a record other than the first has a recycled-log type and another log's
  number. One flipped bit turns the usual type into such a type, and so does one torn tail in fifty. We never
  recycle logs, so such a record is always damaged.
- It treats an all-zero header as unused space and skips to the next block. If a crash preserved a later
  preallocated block but not an earlier one, recovery would continue past the gap.

Each log is truncated before the first such record, which is where point-in-time recovery must stop. Only record
headers are examined. `Folder`, which records the last synced write, then reveals whether any such write was lost.

Source: RocksDB's wiki, "Write Ahead Log File Format".
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

PREALLOCATED_BYTES: Final = 5 * 1024 * 1024
"""The preallocated size of a log: a little more than the memtable that it protects."""
CHECK_INTERVAL_BYTES: Final = 64 * 1024
"""Bytes written between checks for whether RocksDB has started a new log."""

_BLOCK: Final = 32 * 1024
_HEADER: Final = 7
"""Checksum (4), length (2, little endian), type (1)."""

_RECYCLED: Final = frozenset({5, 6, 7, 8, 11})
"""The record types that RocksDB uses only in recycled (reused) log files."""


class Preallocator:
    """Preallocates the write-ahead log that RocksDB is currently writing."""

    def __init__(self, database: Path) -> None:
        self._database = database
        self._newest: Path | None = None
        self._bytes_since_check = 0

    def record_write(self, size: int) -> None:
        """Record that ``size`` bytes were written. Call this in the writing thread."""
        self._bytes_since_check += size
        if self._bytes_since_check >= CHECK_INTERVAL_BYTES:
            self._bytes_since_check = 0
            self._preallocate()

    def _preallocate(self) -> None:
        # Ignore errors: preallocation only saves time. A full disk is reported by the write that hits it, and
        # with too many open files even listing the folder fails.
        with suppress(OSError):
            newest = max(self._database.glob("*.log"), key=_number, default=None)
            if newest is None or newest == self._newest or not hasattr(os, "posix_fallocate"):
                return
            self._newest = newest
            with newest.open("r+b") as log:
                os.posix_fallocate(log.fileno(), 0, PREALLOCATED_BYTES)


def _number(log: Path) -> int:
    return int(log.stem)


def truncate_logs(database: Path) -> None:
    """Truncate each log in the folder ``database`` at the point where recovery must stop."""
    for log in sorted(database.glob("*.log")):
        data = log.read_bytes()
        end = recoverable_length(data)
        if end < len(data):
            os.truncate(log, end)


def recoverable_length(data: bytes) -> int:
    """Return the offset of the first recycled-type or all-zero header, or else the length of ``data``.

    After a corrupt length this misreads payload as headers. That is harmless, because recovery stops before there.
    """
    offset = 0
    while offset + _HEADER <= len(data):
        left = _BLOCK - offset % _BLOCK
        if left < _HEADER:
            offset += left  # the rest of the block is too short for a header
            continue
        if data[offset + 6] in _RECYCLED or not any(data[offset : offset + _HEADER]):
            return offset
        offset += _HEADER + int.from_bytes(data[offset + 4 : offset + 6], "little")
    return len(data)
