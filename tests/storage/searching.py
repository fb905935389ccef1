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
    """Return all files below a folder, with SQLite's rows decompressed. The folder may be in use."""
    while True:
        with suppress(FileNotFoundError):  # A compaction has replaced it.
            files = {each: each.read_bytes() for each in folder.rglob("*") if each.is_file()}
            break
    for path in [each for each in files if each.name == SQLITE_FILE]:
        log = files.pop(path.with_name(f"{SQLITE_FILE}-wal"), b"")
        files[path] = _decompressed(files[path], log)
    return b"".join(files.values())


def _decompressed(database, log):
    """Return the content of each Zstandard frame in the pages, and what else the pages have.

    A frame joins parts of different texts, so a search of its own bytes would find texts that were never stored.
    """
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
    rows, rest = [], [bytearray(page) for _, page in pages]
    for index, (_, page) in enumerate(pages):
        for found in re.finditer(re.escape(b"\x28\xb5\x2f\xfd"), page):
            spans = [*_spans(pages, versions, index, found.start())]
            decompressor = zstd.ZstdDecompressor()
            with suppress(zstd.ZstdError):
                rows.append(decompressor.decompress(b"".join(pages[i][1][s] for i, s in spans)))
            for i, span in spans if decompressor.eof else ():
                rest[i][span] = bytes(len(rest[i][span]))
    return b"".join([*rest, *rows])


def _spans(pages, versions, index, start):
    """Yield the page and the slice of each part of the frame that starts there."""
    page = pages[index][1]
    length = min(int.from_bytes(page[start - 4 : start]), len(pages) * PAGE_BYTES)
    end, following = _first_part(page, start, length)
    yield index, slice(start, end)
    left = length - (end - start)
    while left > 0 and following in versions:
        # One transaction has written the whole row, so its pages are close to each other.
        nearest = min(versions[following], key=lambda each: abs(each - index))
        yield nearest, slice(4, 4 + left)
        left, following = left - (PAGE_BYTES - 4), int.from_bytes(pages[nearest][1][:4])


def _first_part(page, start, length):
    """Return where a frame ends in its first page, and the number of its next page."""
    if start == 4 + 8:  # A block starts an overflow page.
        return min(start + length, PAGE_BYTES), int.from_bytes(page[:4])
    header = 2 + -(-(2 * (length + 8) + 12).bit_length() // 7) + 8
    if header + length <= _LOCAL_MAX:
        return start + length, 0
    local = LEAF_BYTES + (header + length - LEAF_BYTES) % (PAGE_BYTES - 4)
    end = start + (local if local <= _LOCAL_MAX else LEAF_BYTES) - header
    return end, int.from_bytes(page[end : end + 4])
