"""RocksDB's blob files, in which releases 0.9 to 2.0 have stored one large value each.

No new ones are written. The engine still reads them, and the compaction that drops a key deletes its file.
Comparing their size with what the engine expects shows whether a file is missing, or still awaits its deletion.
"""

from __future__ import annotations

import os
from contextlib import suppress


def size_in(database: str) -> int:
    """Return the bytes of all blob files in a folder."""
    size = 0
    with os.scandir(database) as entries:
        for entry in entries:
            if entry.name.endswith(".blob"):
                with suppress(FileNotFoundError):  # The engine has just deleted it.
                    size += entry.stat().st_size
    return size
