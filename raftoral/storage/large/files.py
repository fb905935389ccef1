"""The folder ``db/values``, with one file for each large value, or for each chunk of one. Files are never changed.

The database holds only a *recipe* for such a value, which names each of its files by a number and a digest
(`raftoral.storage.large.recipes`). The number is the file's name, and each read checks the digest.
`raftoral.storage.large.disk` decides what to write, and when a *sweep* deletes unused files.
"""

from __future__ import annotations

import errno
import os
import threading
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftoral.errors import StorageFailed
from raftoral.storage import records
from raftoral.storage.large.recipes import File
from raftoral.system.platforms import sync_data, sync_folder
from raftoral.system.switch_interval import short_switches
from raftoral.values.digests import blake3_digest

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftoral.errors import CorruptionError

FOLDER: Final = "db/values"
"""This is inside the database's folder `db`, so it is as private, and a restore replaces both together."""
_DIGEST_BYTES: Final = 16


def file_for(number: int, content: bytes | memoryview) -> File:
    """Return how a recipe names a file with that content."""
    return File(number, blake3_digest(content)[:_DIGEST_BYTES])


class Files:
    """The files of the store in ``path``. Each method raises `StorageFailed` on a disk error."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._folder = Path(path, FOLDER).absolute()
        self._is_folder_synced = False
        """Whether this process has made sure that the folder exists, and that its name survives a crash."""
        self._spare: int | None = None
        """A file descriptor in reserve. If the process has no other left, `_read` closes this one to open its file."""
        self._spare_lock = threading.Lock()
        self._keep_spare()

    def numbers(self) -> set[int]:
        """Return the files that exist. Those of other programs, such as ``.DS_Store``, are left alone."""
        try:
            names = os.listdir(self._folder)  # noqa: PTH208
        except FileNotFoundError:
            return set()
        except OSError as error:
            raise self._failure("read", error) from error
        return {int(name) for name in names if name.isascii() and name.isdigit()}

    def size(self) -> int:
        """Return the bytes of all files."""
        size = 0
        for number in self.numbers():
            with suppress(OSError):  # A sweep has just deleted it.
                size += (self._folder / str(number)).stat().st_size
        return size

    def read(self, file: File, key: bytes) -> bytes:
        """Return a file's content. Raises `CorruptionError`, which describes ``key``, if it is missing or damaged."""
        # Opening and reading the file release the GIL, which a busy thread would then keep for 5 ms each time.
        # `short_switches` shortens that interval.
        with short_switches:
            try:
                content = self._read(self._folder / str(file.number))
            except FileNotFoundError:
                raise self.damage(file.number, key, "missing") from None
            except OSError as error:
                raise self._failure("read", error) from error
            if file_for(file.number, content) != file:
                raise self.damage(file.number, key, "corrupt")
        return content

    def _read(self, path: Path) -> bytes:
        """Return a file's content, even if the process has no file descriptor left but the spare one."""
        # The spare descriptor may be gone: when this method last closed it, another thread may have taken its place.
        # Try to reserve a new one.
        if self._spare is None:
            with self._spare_lock:
                self._keep_spare()
        try:
            return path.read_bytes()
        except OSError as error:
            if error.errno != errno.EMFILE:
                raise
        # The application has used up the process's file descriptors. A failed read could stop the node.
        with self._spare_lock:
            self._release_spare()
            try:
                return path.read_bytes()
            finally:
                self._keep_spare()

    def _keep_spare(self) -> None:
        """Reserve a file descriptor for reading, if one is free."""
        if self._spare is None:
            with suppress(OSError):
                self._spare = os.open(os.devnull, os.O_RDONLY)

    def _release_spare(self) -> None:
        spare, self._spare = self._spare, None
        if spare is not None:
            os.close(spare)

    def close(self) -> None:
        """Release the reserved descriptor."""
        with self._spare_lock:
            self._release_spare()

    def damage(self, number: int, key: bytes, state: str) -> CorruptionError:
        """Note that a file of ``key`` is missing or corrupt, and return the error."""
        problem = (
            f"the file {FOLDER}/{number} of a large value ({records.describe(key)}) is {state}"
        )
        return records.corruption_error(self._path, problem)

    def write(self, contents: Mapping[File, memoryview]) -> bool:
        """Create files, and make them and their names durable. Return False if no file descriptor is free."""
        paths = {self._folder / str(file.number): each for file, each in contents.items()}
        try:
            if not self._is_folder_synced:
                self._folder.mkdir(mode=0o700, exist_ok=True)
                sync_folder(self._folder.parent)
                self._is_folder_synced = True
            for path, content in paths.items():
                _write_synced(path, content)
            # On macOS, this also flushes the files from the drive's cache.
            sync_folder(self._folder)
        except OSError as error:
            # No recipe names these files yet. Remove them, since on a full disk the next start needs their space.
            for path in paths:
                with suppress(OSError):
                    path.unlink()
            if error.errno in (errno.EMFILE, errno.ENFILE):
                return False
            raise self._failure("write to", error) from error
        return True

    def delete(self, number: int) -> None:
        """Delete a file. A power failure before `sync` may bring it back."""
        try:
            (self._folder / str(number)).unlink(missing_ok=True)
        except OSError as error:
            raise self._failure("delete a file in", error) from error

    def sync(self) -> None:
        """Make the deletions durable."""
        try:
            # The folder does not exist before the first large value.
            with suppress(FileNotFoundError):
                sync_folder(self._folder)
        except OSError as error:
            raise self._failure("sync", error) from error

    def _failure(self, verb: str, error: OSError) -> StorageFailed:
        return StorageFailed(f"cannot {verb} {Path(self._path, FOLDER)}: {error.strerror}")


def _write_synced(path: Path, content: memoryview) -> None:
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        # One call may write only some of the bytes.
        while content:
            content = content[os.write(file, content) :]
        sync_data(file)
    finally:
        os.close(file)
