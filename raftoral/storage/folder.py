"""The folder of a store: who uses it, and how far it was synced.

Owns two small files beside the database. `lock` is held by one process, and says which it is and where it
listens. `synced` holds the number of the last synced write, apart from the database: a database that comes
back with fewer writes than that has lost something it had promised to keep. Never touches the database.

The rule `synced` keeps: it is written after a sync, so it never claims too much; it is written to
one of two places in turn, so a torn write leaves the other one; and it is synced itself once a
second and not every time, so it costs no latency. After a power failure it may thus be a second
late and notice that much less; after a mere crash of the process it is exact.

It is written through a memory map: a `pwrite` after each sync took a third as long as the sync
itself with three processes on one disk, because both wait for the file system's journal.

Source: Alagappan et al., "Protocol-Aware Recovery" (FAST 2018), section 3.3, on telling a torn
write from a damaged one by an identifier stored elsewhere.
"""

from __future__ import annotations

import errno
import logging
import mmap
import os
from copy import copy
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING, Final
from zlib import crc32

from raftoral.at_fork import close_in_forks
from raftoral.errors import StorageFailed, UsageError
from raftoral.storage.records import corruption
from raftoral.system import (
    HAS_FDATASYNC,
    lock_file,
    require_unix,
    sync_data,
    sync_file,
    sync_folder,
)

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger(__name__)

MARK_SYNC_SECONDS: Final = 1.0

MIGRATING: Final = "migrating"
"""The subfolder of a migration in progress; see `raftoral.storage.legacy`."""

_CLAIM_BYTES: Final = 1_000
_SLOT_BYTES: Final = 12
_PLACES: Final = (0, 4096)
_MARK_BYTES: Final = _PLACES[-1] + _SLOT_BYTES
_DISK_ERRORS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO})


class FolderInUse(UsageError):
    """Another process uses the folder: ``process`` is its pid, ``note`` what it says of itself."""

    process = ""
    note = ""

    @classmethod
    def by(cls, path: str, process: str, note: str) -> FolderInUse:
        """Return the error for a folder."""
        error = cls(
            f"the folder {path} is in use by process {process or '(unknown)'}; "
            "stop that process, or give this node a folder of its own"
        )
        error.process, error.note = process, note
        return error


class Claim:
    """The right to use a data folder, which one process has until `close`, or until it ends."""

    def __init__(self, path: str, note: str = "", command: str = "") -> None:
        """Claim the folder at ``path``; if only its last part is missing, it is made, for its owner alone.

        ``note`` is a line that others can read, ``command`` the management command that this process runs, if any.
        Raises `FolderInUse` if another process has the folder, and `UsageError` or `StorageFailed` if it cannot
        be used.
        """
        require_unix("a data folder")
        holder = f"{os.getpid()} ({command})" if command else os.getpid()
        try:
            Path(path).mkdir(mode=0o700, exist_ok=True)
            self._file: int | None = os.open(Path(path) / "lock", os.O_RDWR | os.O_CREAT, 0o600)
            try:
                lock_file(self._file)
                close_in_forks(self._file)
                os.ftruncate(self._file, 0)
                os.pwrite(self._file, f"{holder}\n{note}\n".encode(), 0)
            except BlockingIOError:
                said = os.pread(self._file, _CLAIM_BYTES, 0).decode("utf-8", "replace")
                process, _, rest = said.partition("\n")
                self.close()
                raise FolderInUse.by(path, process, rest.strip()) from None
            except BaseException:
                self.close()
                raise
        except OSError as error:
            raise _refusal(path, error) from error

    def copy(self) -> Claim:
        """Return a second handle to the same lock, which is released when both are closed."""
        assert self._file is not None, "a closed claim holds nothing"
        other = copy(self)
        file = other._file = os.dup(self._file)  # noqa: SLF001
        close_in_forks(file)
        return other

    def close(self) -> None:
        """Let others have the folder."""
        if self._file is not None:
            os.close(self._file)
            self._file = None


def last_command(path: str) -> str:
    """Return the ``command`` of the latest `Claim` to a folder, held or not; empty if it had none."""
    try:
        holder = (Path(path) / "lock").read_text("utf-8", "replace").partition("\n")[0]
    except OSError:
        return ""
    return holder.partition(" ")[2][1:-1]


class Folder:
    """A folder claimed for this process until `close`."""

    def __init__(
        self, path: str, claim: Claim | None = None, *, clock: Callable[[], float] = monotonic
    ) -> None:
        """Open the folder at ``path`` with the ``claim`` to it; None claims it now, see `Claim`.

        Raises `CorruptionError` if its mark is gone.
        """
        self.path = path
        self.database = str(Path(path) / "db")
        self._clock = clock
        self._mark_due = clock() + MARK_SYNC_SECONDS
        self._turn = 0
        self._claim = claim or Claim(path)
        try:
            self._mark = self._open_mark()
            self._hide()
        except BaseException as error:
            self._claim.close()
            if isinstance(error, OSError):
                raise _refusal(path, error) from error
            raise
        if not HAS_FDATASYNC:
            log.info(
                "on this system, %s survives a crash of the node but not a power failure", path
            )
        self.synced = self._read_mark()
        """The number of the last write that is known to be synced; 0 for a new folder."""
        self._map = mmap.mmap(self._mark, _MARK_BYTES)

    def mark(self, number: int) -> None:
        """Note that the write ``number`` and all before it are synced; `StorageFailed`."""
        data = number.to_bytes(8, "big")
        self._turn ^= 1
        try:
            place = _PLACES[self._turn]
            self._map[place : place + _SLOT_BYTES] = data + crc32(data).to_bytes(4, "big")
            now = self._clock()
            if now >= self._mark_due:
                sync_data(self._mark)
                self._mark_due = now + MARK_SYNC_SECONDS
        except OSError as error:
            raise StorageFailed(f"cannot write to {self.path}: {error.strerror}") from error
        self.synced = number

    def close(self) -> None:
        """Let go of the folder."""
        self._map.close()
        os.close(self._mark)
        self._claim.close()

    def _open_mark(self) -> int:
        """Open the mark; make it, synced, before there is a database that could need it."""
        path = Path(self.path) / "synced"
        if path.exists():
            return os.open(path, os.O_RDWR)
        if Path(self.database).exists():
            raise corruption(self.path, "the file `synced` is missing beside the database")
        # Under another name until it is whole: a crash half-way must not look like damage.
        draft = path.with_suffix(".new")
        mark = os.open(draft, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
        data = bytes(8)
        for place in _PLACES:
            os.pwrite(mark, data + crc32(data).to_bytes(4, "big"), place)
        sync_file(mark)
        draft.rename(path)
        for folder in (self.path, Path(self.path).parent):
            sync_folder(folder)
        return mark

    def _hide(self) -> None:
        """Keep other users out of the database, whose files RocksDB makes readable for all.

        The folder around it may have been there before and hold other things, so it stays as it is.
        """
        database = Path(self.database)
        database.mkdir(mode=0o700, exist_ok=True)
        if database.stat().st_mode & 0o077:
            try:
                database.chmod(0o700)
            except PermissionError:
                log.warning("other users may read %s, and it belongs to one of them", database)

    def _read_mark(self) -> int:
        numbers: list[int] = []
        whole = os.fstat(self._mark).st_size >= _MARK_BYTES
        for place in _PLACES if whole else ():
            data = os.pread(self._mark, _SLOT_BYTES, place)
            if len(data) == _SLOT_BYTES and crc32(data[:8]).to_bytes(4, "big") == data[8:]:
                numbers.append(int.from_bytes(data[:8], "big"))
        if numbers:
            return max(numbers)
        os.close(self._mark)
        self._claim.close()
        raise corruption(self.path, "the file `synced` is not what was written")


def _refusal(path: str, error: OSError) -> UsageError | StorageFailed:
    if error.errno in _DISK_ERRORS:
        return StorageFailed(f"cannot write to {path}: {error.strerror}")
    return UsageError(
        f"cannot keep data in {path}: {error.strerror} ({error.filename}); "
        "give a folder that this process may write to, in a folder that exists"
    )
