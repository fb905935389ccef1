"""Lets tests search a data folder for a value, although SQLite's rows are compressed.

It reads the pages of the files instead of asking SQLite, so it also finds the rows that were deleted but not erased.

Source: SQLite's "Database File Format", sections 1.6, 1.7 and 4.1.
"""

import re
from collections import defaultdict
from compression import zstd
from contextlib import suppress
from pathlib import Path

from raftoral.storage.engine import SQLITE_FILE
from raftoral.storage.sqlite.rows import LEAF_BYTES, PAGE_BYTES

_LOCAL_MAX = PAGE_BYTES - 35
_LOG_HEADER, _FRAME_HEADER = 32, 24


def contents(folder: Path) -> bytes:
    """Return all files below a folder, and their decompressed rows. The folder may be in use."""
    while True:
        try:
            files = {each: each.read_bytes() for each in folder.rglob("*") if each.is_file()}
        except FileNotFoundError:
            continue  # A compaction has replaced it.
        rows = [
            row
            for path, data in files.items()
            if path.name == SQLITE_FILE
            for row in _rows(data, files.get(path.with_name(f"{SQLITE_FILE}-wal"), b""))
        ]
        return b"".join([*files.values(), *rows])


def _rows(database, log):
    """Yield what each Zstandard frame in the pages still gives."""
    pages = [
        (1 + at // PAGE_BYTES, database[at : at + PAGE_BYTES])
        for at in range(0, len(database), PAGE_BYTES)
    ]
    for at in range(_LOG_HEADER, len(log), _FRAME_HEADER + PAGE_BYTES):
        start = at + _FRAME_HEADER
        pages.append((int.from_bytes(log[at : at + 4]), log[start : start + PAGE_BYTES]))
    versions = defaultdict(list)
    for index, (number, _) in enumerate(pages):
        versions[number].append(index)
    for index, (_, page) in enumerate(pages):
        for found in re.finditer(re.escape(b"\x28\xb5\x2f\xfd"), page):
            length = int.from_bytes(page[found.start() - 4 : found.start()])
            frame, following = _first_part(page, found.start(), length)
            while len(frame) < min(length, len(pages) * PAGE_BYTES) and following in versions:
                # One transaction has written the whole row, so its pages are close to each other.
                nearest = min(versions[following], key=lambda each: abs(each - index))
                frame += pages[nearest][1][4:]
                following = int.from_bytes(pages[nearest][1][:4])
            with suppress(zstd.ZstdError):
                yield zstd.ZstdDecompressor().decompress(frame[:length])


def _first_part(page, start, length):
    """Return the part of a frame that is in its first page, and the number of its next page."""
    if start == 4 + 8:  # A block starts an overflow page.
        return page[start:], int.from_bytes(page[:4])
    header = 2 + -(-(2 * (length + 8) + 12).bit_length() // 7) + 8
    if header + length <= _LOCAL_MAX:
        return page[start : start + length], 0
    local = LEAF_BYTES + (header + length - LEAF_BYTES) % (PAGE_BYTES - 4)
    end = start + (local if local <= _LOCAL_MAX else LEAF_BYTES) - header
    return page[start:end], int.from_bytes(page[end : end + 4])
