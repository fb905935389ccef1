"""Writes regular backups to a folder, which several nodes may share.

The base class, `BackupSeries`, names the backups and deletes old ones. For each backup,
`raftoral.runtime.backup.regular` calls `start`, then `write` for each chunk, then `finish`, and in any case `discard`.

A crash or a full disk must not leave half a file that looks like the newest backup. So a file ends in ``.partial``
until it has been synced, read back and checked. A growing partial file also shows the other nodes that a backup is
being written.

A node's data may be on the same disk, so backups must not fill it. `start` deletes old backups to make room, and
`write` fails rather than use the disk's last free space (`_room`).
"""

from __future__ import annotations

import errno
import math
import os
import time
from contextlib import suppress
from pathlib import Path
from shutil import disk_usage
from typing import TYPE_CHECKING, Final

from raftoral.runtime.backup.series import BackupSeries, check, files_in, sizes_of, time_of
from raftoral.storage.disk_space import GIB, MIB
from raftoral.system.git_ignore import ignore_in_repository
from raftoral.system.platforms import sync_file, sync_folder

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import BinaryIO

    from raftoral.runtime.backup.series import Place

GROWING_S: Final = 30.0
"""For how long after its last write another node's partial file counts as growing."""
ABANDONED_S: Final = 3600.0
"""How long after its last write another node's partial file is deleted."""

SYNC_BYTES: Final = 16 * MIB
"""A file is synced after each block of this size, so that no single sync takes so long that it looks like a hang."""


class BackupFolder(BackupSeries):
    """Writes the backups of one node to a folder."""

    path: Path

    def __init__(self, path: Path, cluster: str, node: int) -> None:
        super().__init__(cluster, node)
        self.path = path
        self._partial: tuple[Path, BinaryIO] | None = None
        """The file that is being written, and its open handle."""

    def is_being_written(self) -> bool:
        """Return whether another node is writing a backup of this cluster."""
        # `_has_own_id` says whether a file's name has this node's id and cluster. `abs` keeps a file with a date in the
        # future, from a wrong clock, from counting as growing until then.
        return any(
            not self._has_own_id(each) and abs(time.time() - status.st_mtime) < GROWING_S
            for each, status in files_in(self.path, f".{self._cluster}.partial").items()
        )

    def shares_disk_with(self, data: str) -> bool:
        """Return whether the folder is on the file system of the folder ``data``."""
        return self.path.stat().st_dev == Path(data).stat().st_dev

    def start(self) -> None:
        """Open a new file, after deleting what a crash has left, and the oldest backups if that makes room."""
        for each, status in files_in(self.path, ".partial").items():
            # This node writes one file at a time, so any with its id is left from a crash. `time_of` is 0 for a name
            # that no node has written, and such a file is not ours to delete.
            is_abandoned = self._has_own_id(each) or status.st_mtime < time.time() - ABANDONED_S
            if is_abandoned and time_of(each):
                self._delete_now(each)
        # `_files` lists this cluster's finished backups.
        backups = sizes_of(self._files())
        # ``older`` and ``last`` are sizes in bytes. Without any backup, ``last`` is 0.
        *older, last = [*backups.values()] or [0]
        # The new backup will be about as large as the last. If it would not fit even without all older ones, fail
        # before deleting any. The last one always stays.
        self._check_room(last - sum(older))
        for each in [*backups][:-1]:
            # Delete the oldest ones until there is room for twice the expected size.
            if self._room() < 2 * last:
                self._delete_now(each)
        # If the folder is inside a Git repository, keep the backups from being committed.
        ignore_in_repository(self.path, "*.backup", "*.partial")
        path = self.path / self._new_name(".partial")
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        self._partial = path, os.fdopen(descriptor, "wb")

    def write(self, part: bytes) -> None:
        """Append to the new file."""
        assert self._partial is not None
        _, file = self._partial
        self._check_room(len(part))
        blocks_before = file.tell() // SYNC_BYTES
        file.write(part)
        if file.tell() // SYNC_BYTES > blocks_before:
            file.flush()
            sync_file(file.fileno())

    def finish(self, on_progress: Callable[[], None]) -> None:
        """Sync the new file, read all of it, and only then give it its name."""
        assert self._partial is not None
        path, file = self._partial
        with file:
            file.flush()
            sync_file(file.fileno())
        check(path, on_progress)
        backup = path.replace(path.with_suffix(".backup"))
        try:
            sync_folder(self.path)
        except OSError as error:
            # Some file systems cannot sync a folder.
            if error.errno not in (
                errno.EINVAL,
                errno.ENOTSUP,
            ):
                raise
        # The base class's `delete_old` thins out the backups only up to this name, so that a newer one that nobody has
        # checked yet cannot displace a good one.
        self._checked = backup.name

    def discard(self) -> None:
        """Remove the new file, unless it is finished."""
        if self._partial is not None:
            (path, file), self._partial = self._partial, None
            with suppress(OSError):
                file.close()
            self._delete_now(path)

    def _delete_now(self, file: Place) -> None:
        """Delete a file. If that fails, the base class's `delete_old` tries again later, and reports the error."""
        try:
            file.unlink(missing_ok=True)
        except OSError:
            self._unwanted.add(file)

    def _room(self) -> float:
        """Return how many bytes a backup may still use: the free space, less a reserve.

        A node's data may be on this disk too. The reserve is larger than the one below which a node stops accepting
        work.
        """
        disk = disk_usage(self.path)
        # Some mounts of object stores report no size.
        return disk.free - min(disk.total // 3, 2 * GIB) if disk.total else math.inf

    def _check_room(self, size: int) -> None:
        if self._room() < size:
            raise OSError(errno.ENOSPC, "its disk has no room for another backup")
