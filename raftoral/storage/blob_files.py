"""The limits and the check of RocksDB's blob files, which hold one large value each.

No compaction copies such a value, and no read of a neighbouring key decompresses it. The compaction that drops its key
deletes the file, so erasure needs none of the engine's garbage collection. Releases that write no blob files still read
and delete them.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from raftoral.storage.disk_space import GIB

VALUE_BYTES_MIN: Final = 128 * 1024
FILES_MAX: Final = 10_000
"""Each flush and compaction takes longer with every file. Beyond this many, large values go into the tables."""
CHECK_INTERVAL_BYTES: Final = 1024 * 1024


def may_add(files: int, size: int, disk_size: int, *, is_adding: bool) -> bool:
    """Return whether a database whose blob ``files`` take ``size`` bytes should write more of them.

    Their size is limited since only the growth of tables causes compactions, so deleted values can stay for long.
    """
    usage = max(files / FILES_MAX, size / max(disk_size // 10, GIB))
    return usage < (1.0 if is_adding else 0.9)


def size_in(database: str) -> int:
    """Return the bytes of all blob files in a folder."""
    size = 0
    with os.scandir(database) as entries:
        for entry in entries:
            if entry.name.endswith(".blob"):
                with suppress(FileNotFoundError):  # The engine has just deleted it.
                    size += entry.stat().st_size
    return size
