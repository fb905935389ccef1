"""The folder of the setting ``backups``. Its files are the only state of `raftoral.runtime.backup.regular`.

A backup is ``auto-TIME-NODE.CLUSTER.backup``, and ends in ``.partial`` until it has been checked. Older ones are
deleted only if they have this cluster's name, and never the last. Nodes may share the folder. Every method may block.
"""

from __future__ import annotations

import errno
import math
import os
import re
import time
from contextlib import suppress
from datetime import UTC, datetime
from shutil import disk_usage
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError
from raftoral.storage.backup import BackupReader
from raftoral.storage.disk_space import GIB, MIB
from raftoral.system import sync_file, sync_folder

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path
    from typing import BinaryIO

KEPT: Final = 7
"""So many of the newest backups stay, and the last one of as many hours and days."""

FUTURE_S: Final = 300.0
"""A file that is dated further ahead neither delays the next backup nor displaces an older one."""

GROWING_S: Final = 30.0
ABANDONED_S: Final = 3600.0
"""For how long after its last write another node's partial file counts as growing, and when it is deleted."""

SYNC_BYTES: Final = 16 * MIB
"""A file is synced in such pieces, so that no single sync looks like a hang."""

_TIME: Final = "%Y%m%d-%H%M%S"
_NAME: Final = re.compile(r"auto-(\d{8}-\d{6})-\d+\..+")


def newest_backups(folder: Path) -> dict[str, Path]:
    """Return the newest backup of each cluster in a folder, from any node. The newest of all comes first."""
    files = _files(folder, ".backup")
    newest: dict[str, Path] = {}
    for file in sorted(files, key=lambda each: -(_time_of(each) or files[each].st_mtime)):
        newest.setdefault(_cluster_of(file), file)
    return newest


def _cluster_of(backup: Path) -> str:
    """Return the cluster of a backup; empty if that cannot be read."""
    if _time_of(backup):
        return backup.name.split(".")[1]
    with suppress(OSError, RaftoralError), backup.open("rb") as file:
        return BackupReader(file, str(backup)).head.cluster
    return ""


def has_regular_backup(folder: Path) -> bool:
    """Return whether the setting ``backups`` has written a backup to a folder."""
    return any(_time_of(each) for each in _files(folder, ".backup"))


def outdated(backups: list[Path]) -> set[Path]:
    """Return the backups to delete, given all of them from oldest to newest."""
    kept = set(backups[-KEPT:])
    for period in ("auto-YYYYMMDD-HH", "auto-YYYYMMDD"):
        last = {each.name[: len(period)]: each for each in backups}
        kept.update([*last.values()][-KEPT:])
    return set(backups) - kept


class BackupFolder:
    """Writes the backups of one node, one at a time."""

    def __init__(self, path: Path, cluster: str, node: int) -> None:
        self.path = path
        self._cluster, self._node = cluster, node
        self._partial: tuple[Path, BinaryIO] | None = None

    def age_s(self) -> float:
        """Return the age of this cluster's newest backup."""
        return time.time() - max(map(_time_of, self._sizes()), default=-math.inf)

    def is_being_written(self) -> bool:
        """Return whether another node is writing a backup of this cluster."""
        return any(
            not self._is_own(each) and abs(time.time() - status.st_mtime) < GROWING_S
            for each, status in _files(self.path, f".{self._cluster}.partial").items()
        )

    def start(self) -> None:
        """Open a new file, after deleting what a crash has left, and the oldest backups if that makes room."""
        for each, status in _files(self.path, ".partial").items():
            is_abandoned = self._is_own(each) or status.st_mtime < time.time() - ABANDONED_S
            if is_abandoned and _time_of(each):
                each.unlink(missing_ok=True)
        backups = self._sizes()
        *older, last = [*backups.values()] or [0]
        self._check_room(last - sum(older))
        for each in [*backups][:-1]:
            if self._room() < 2 * last:
                each.unlink(missing_ok=True)
        now = datetime.fromtimestamp(time.time(), UTC)
        path = self.path / f"auto-{now:{_TIME}}-{self._node}.{self._cluster}.partial"
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        self._partial = path, os.fdopen(descriptor, "wb")

    def write(self, part: bytes) -> None:
        """Append to the new file."""
        assert self._partial is not None
        _, file = self._partial
        self._check_room(len(part))
        pieces = file.tell() // SYNC_BYTES
        file.write(part)
        if file.tell() // SYNC_BYTES > pieces:
            file.flush()
            sync_file(file.fileno())

    def finish(self, on_progress: Callable[[], None]) -> None:
        """Sync the new file, read all of it, give it its name, and only then delete older ones."""
        assert self._partial is not None
        path, file = self._partial
        with file:
            file.flush()
            sync_file(file.fileno())
        with path.open("rb") as written:
            for _, chunks in BackupReader(written, str(path)).groups():
                for _ in chunks:
                    on_progress()
        path.replace(path.with_suffix(".backup"))
        try:
            sync_folder(self.path)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # Some cannot sync a folder.
                raise
        for each in outdated([*self._sizes()]):
            each.unlink(missing_ok=True)

    def discard(self) -> None:
        """Remove the new file, unless it is finished."""
        if self._partial is not None:
            (path, file), self._partial = self._partial, None
            with suppress(OSError):
                file.close()
            with suppress(OSError):
                path.unlink()

    def _is_own(self, partial: Path) -> bool:
        return partial.name.endswith(f"-{self._node}.{self._cluster}.partial")

    def _sizes(self) -> dict[Path, int]:
        """Return the sizes of this cluster's backups, oldest first."""
        files, latest = _files(self.path, f".{self._cluster}.backup"), time.time() + FUTURE_S
        return {each: files[each].st_size for each in sorted(files) if 0 < _time_of(each) < latest}

    def _room(self) -> float:
        """Return the free bytes beyond a reserve that exceeds a node's, since its data may be on this disk."""
        disk = disk_usage(self.path)
        # Some mounts of object stores report no size.
        return disk.free - min(disk.total // 3, 2 * GIB) if disk.total else math.inf

    def _check_room(self, size: int) -> None:
        if self._room() < size:
            raise OSError(errno.ENOSPC, "its disk has no room for another backup")


def _files(folder: Path, ending: str) -> dict[Path, os.stat_result]:
    """Return the files whose names have this ending. Another node may remove one meanwhile."""
    found = {}
    for each in folder.iterdir():
        if each.name.endswith(ending):
            with suppress(FileNotFoundError):
                found[each] = each.stat()
    return found


def _time_of(file: Path) -> float:
    """Return the time in the name of a file that a node has written, and 0 for any other."""
    if found := _NAME.fullmatch(file.name):
        with suppress(ValueError):
            return datetime.strptime(found[1], _TIME).replace(tzinfo=UTC).timestamp()
    return 0
