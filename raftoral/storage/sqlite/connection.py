"""A connection to SQLite that raises this library's errors, and is safe beside `os.fork`.

The application that embeds a node may fork at any time, as `multiprocessing` does. The child inherits the open
connection. If it closed that, even only by exiting, SQLite would delete the write-ahead log that the parent still uses.
So a fork waits for the statements in progress, and the child then abandons each connection without closing it.
"""

from __future__ import annotations

import ctypes
import sqlite3
import threading
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from raftoral.errors import CorruptionError, StorageFailed
from raftoral.storage.disk_space import MIB, disk_space_of
from raftoral.storage.engine import SQLITE_FILE
from raftoral.storage.records import corruption_error
from raftoral.system.platforms import around_fork
from raftoral.system.switch_interval import short_switches

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.storage.folder import Folder

_ERRORS: Final = (sqlite3.Error, UnicodeDecodeError)
"""What a call of sqlite3 may raise. It raises `UnicodeDecodeError` for a message that quotes a damaged schema."""
# Our statements are fixed, so even a generic error or a violated constraint means that the file is damaged.
_DAMAGE: Final = (
    sqlite3.SQLITE_ERROR,
    sqlite3.SQLITE_CONSTRAINT,
    sqlite3.SQLITE_CORRUPT,
    sqlite3.SQLITE_NOTADB,
)

_connecting: Final = threading.RLock()
"""Held while a connection is opened, and during a fork, so that the fork knows every connection."""
_connections: Final[WeakSet[Connection]] = WeakSet()
_locked_for_fork: Final[list[Connection]] = []


class NoSpace(StorageFailed):
    """The disk is full. The transaction was rolled back, and the database is intact."""


class Connection:
    """The database of a data folder, opened in ``mode``: "ro" to read, or "rwc" to write and create."""

    def __init__(self, folder: Folder, mode: str) -> None:
        self.path = folder.path
        self.file = Path(folder.database, SQLITE_FILE).absolute()
        self.lock = threading.RLock()
        """Held for each statement. A caller holds it across statements that belong together."""
        self.is_open = True
        uri = f"{self.file.as_uri()}?mode={mode}"
        with _connecting:
            try:
                # Fail at once if another program has locked the file, and leave transactions to the caller. Any thread
                # may use the connection while it holds `lock`.
                self._db = sqlite3.connect(
                    uri, uri=True, timeout=0, isolation_level=None, check_same_thread=False
                )
            except _ERRORS as error:
                raise self._translate(error) from error
            _connections.add(self)

    def execute(self, statement: str, parameters: Sequence[object] = ()) -> list[Any]:
        """Execute a statement and return its rows. An error rolls the transaction back."""
        # A statement releases the GIL, which a busy thread would then keep for 5 ms. `short_switches` shortens that.
        with self.lock, short_switches:
            self._check_open()
            try:
                return self._db.execute(statement, parameters).fetchall()
            except _ERRORS as error:
                self._roll_back()
                raise self._translate(error) from error

    def script(self, statements: str) -> None:
        """Execute several statements. They may start a transaction, but not continue one.

        Unlike `execute`, this bypasses the cache of prepared statements. A pragma needs that, since it may take effect
        only when it is prepared.
        """
        with self.lock, short_switches:
            self._check_open()
            try:
                self._db.executescript(statements)
            except _ERRORS as error:
                self._roll_back()
                raise self._translate(error) from error

    def close(self) -> None:
        """Close the connection. If it may write, SQLite moves its log into the database."""
        with self.lock:
            if self.is_open:
                self.is_open = False
                self._db.close()

    def abandon(self) -> None:
        """Never use or close the connection. In a fork, closing it would delete the log of the parent."""
        self.is_open = False
        # Leak a reference, so that not even the interpreter's exit finalizes the object.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._db))

    def _check_open(self) -> None:
        if not self.is_open:
            raise StorageFailed(f"the store in {self.path} is closed")

    def _roll_back(self) -> None:
        """End the transaction that an error may have left open. If this fails too, the first error is reported."""
        with suppress(*_ERRORS):
            self._db.rollback()

    def _translate(self, error: Exception) -> CorruptionError | StorageFailed:
        """Return this library's error for one of sqlite3: damage, a foreign lock, a full disk, or another failure."""
        # The low byte of an extended error code is its primary code.
        code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF
        if code in _DAMAGE:
            return corruption_error(self.path, f"SQLite reports: {error}")
        if code == sqlite3.SQLITE_BUSY:
            return StorageFailed(f"another program has opened {self.file}; close it there")
        if code == sqlite3.SQLITE_FULL:
            return NoSpace(f"No space left on device for {self.file}")
        # SQLite reports a full disk as another error if it fails to create a file, or to grow the index of its log.
        with suppress(StorageFailed):
            if disk_space_of(self.path).free < MIB:
                return StorageFailed(
                    f"No space left on device for {self.file} (SQLite reports: {error})"
                )
        return StorageFailed(f"SQLite cannot use {self.file}: {error}")


def _before_fork() -> None:
    """Wait for the statements in progress, so that the child inherits no locked mutex of SQLite."""
    _connecting.acquire()
    for each in [*_connections]:
        each.lock.acquire()
        _locked_for_fork.append(each)


def _after_fork() -> None:
    """Release the locks that `_before_fork` has taken."""
    while _locked_for_fork:
        _locked_for_fork.pop().lock.release()
    _connecting.release()


def _in_fork() -> None:
    """In the child, give up the inherited connections, and release the locks."""
    for each in _locked_for_fork:
        each.abandon()
    _after_fork()


around_fork(_before_fork, _after_fork, _in_fork)
