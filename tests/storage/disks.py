"""Helpers for the tests of real disks."""

from contextlib import suppress
from pathlib import Path
from shutil import Error as CopyError
from shutil import copytree, rmtree

import pytest

from raftoral.formats import NEWEST
from raftoral.storage.large import recipes
from raftoral.storage.large.files import FOLDER
from raftoral.storage.opening import open_disk
from raftoral.storage.records import ALL_KEYS
from raftoral.storage.sqlite import blocks, disk, tables

ENGINES = ["sqlite", pytest.param("rocksdb", marks=pytest.mark.rocksdb)]
ALL = (b"", blocks.END)


def open_newest(folder):
    """Open a disk that writes files of large values, and compressed rows."""
    opened = open_disk(str(folder))
    opened.use_format(NEWEST)
    return opened


def value_files(folder):
    """Return the files of a folder's large values."""
    return sorted(Path(folder, FOLDER).glob("*"))


def named_files(opened):
    """Return the numbers of the files that a disk's recipes name, without trusting its own count."""
    stored = (value for _, value in opened.inner.scan(*ALL_KEYS) if value.startswith(opened._mark))
    parts = (part for value in stored for part in recipes.decode(value.removeprefix(opened._mark)))
    return {each.number for each in parts if isinstance(each, recipes.File)}


def write(to, pairs, *, sync=False):
    """Write one batch. A value of None deletes."""
    batch = to.batch()
    for key, value in pairs.items():
        batch.delete(key) if value is None else batch.put(key, value)
    to.write(batch, sync=sync)


def shrink_limits(patch):
    """Make a few KB of pairs reach every limit of the SQLite engine."""
    patch(blocks, "BLOCK_BYTES", 200)
    patch(blocks, "CACHE_BYTES", 3000)
    patch(blocks, "STEP_BLOCKS", 8)
    patch(blocks, "STEP_BYTES", 3000)
    patch(tables, "STEP_BOUNDS", 5)
    patch(blocks, "ISOLATED_BYTES", 300)
    patch(disk, "CHANGED_BLOCKS", 20)
    patch(disk, "JOURNAL_BYTES", 8000)
    patch(disk, "SPARE_PAGES", 20)


def killed(path: Path, copy: Path) -> Path:
    """Return a copy of the folder as a killed process leaves it: all files as of one moment.

    The database goes on in the background while its folder is copied. Soon after it opened, for one,
    it deletes the manifest that it began with. So a copy counts if nothing changed around it.
    """
    for _ in range(1_000):
        rmtree(copy, ignore_errors=True)
        with suppress(CopyError, FileNotFoundError):
            before = files(path)
            copytree(path, copy)
            if files(path) == before:
                return copy
    raise AssertionError(f"{path} never stops changing")


def files(path: Path) -> set[tuple[str, int, int, int]]:
    """Return every file below ``path`` with what tells one state of it from another."""
    found = ((file, file.stat()) for file in path.rglob("*"))
    return {(str(file), stat.st_ino, stat.st_size, stat.st_mtime_ns) for file, stat in found}
