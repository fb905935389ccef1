"""The backups in a folder or below a bucket's prefix: their names, whose turn it is, and which of them stay.

They are the only state of `raftoral.runtime.backup.regular`. A backup is ``auto-TIME-NODE.CLUSTER.backup``. Older ones
are deleted only if they have this cluster's name, and never the last. Nodes may share the place. Every call may block.
"""

from __future__ import annotations

import math
import re
import time
from abc import ABC, abstractmethod
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError
from raftoral.storage.backup import BackupReader

if TYPE_CHECKING:
    import os
    from collections.abc import Callable
    from pathlib import Path

    from raftoral.runtime.backup.bucket import BucketPath, Status

    Place = Path | BucketPath

KEPT: Final = 7
"""So many of the newest backups stay, and the last one of as many hours and days."""

FUTURE_S: Final = 300.0
"""A date that is further ahead is ignored: its file neither delays the next backup nor displaces an older one."""

_TIME: Final = "%Y%m%d-%H%M%S"
_NAME: Final = re.compile(r"auto-(\d{8}-\d{6})-\d+\..+")


def newest_backups(folder: Place) -> dict[str, Place]:
    """Return the newest backup of each cluster in a folder, from any node. The newest of all comes first."""
    files = files_in(folder, ".backup")
    newest: dict[str, Place] = {}
    origins = {file: _origin_of(file) for file in files}

    def taken_at(file: Place) -> float:
        _, at = origins[file]
        return at if 0 < at < time.time() + FUTURE_S else files[file].st_mtime

    for file in sorted(files, key=taken_at, reverse=True):
        newest.setdefault(origins[file][0], file)
    return newest


def _origin_of(backup: Place) -> tuple[str, float]:
    """Return the cluster of a backup and when it was taken, by its name or its header; empty and 0 if neither says."""
    if at := time_of(backup):
        return backup.name.split(".")[1], at
    with suppress(OSError, RaftoralError), backup.open("rb") as file:
        head = BackupReader(file, str(backup)).head
        return head.cluster, head.at / 1000
    return "", 0


def has_regular_backup(folder: Place) -> bool:
    """Return whether the setting ``backups`` has written a backup to a folder."""
    return any(time_of(each) for each in files_in(folder, ".backup"))


def outdated(backups: list[Place]) -> set[Place]:
    """Return the backups to delete, given all of them from oldest to newest."""
    kept = set(backups[-KEPT:])
    for period in ("auto-YYYYMMDD-HH", "auto-YYYYMMDD"):
        last = {each.name[: len(period)]: each for each in backups}
        kept.update([*last.values()][-KEPT:])
    return set(backups) - kept


def check(backup: Place, on_progress: Callable[[], None]) -> None:
    """Read all of a backup. Raises `RaftoralError` if it is damaged."""
    with backup.open("rb") as written:
        for _, chunks in BackupReader(written, str(backup)).groups():
            for _ in chunks:
                on_progress()


class BackupSeries(ABC):
    """Writes the backups of one node, one at a time."""

    path: Place

    def __init__(self, cluster: str, node: int) -> None:
        self._cluster, self._node = cluster, node

    def age_s(self) -> float:
        """Return the age of this cluster's newest backup."""
        return time.time() - max(map(time_of, self._sizes()), default=-math.inf)

    def is_being_written(self) -> bool:
        """Return whether another node is known to be writing a backup of this cluster."""
        return False

    def shares_disk_with(self, data: str) -> bool:
        """Return whether the backups are on the file system of the folder ``data``."""
        return False

    @abstractmethod
    def start(self) -> None:
        """Start a new backup."""

    @abstractmethod
    def write(self, part: bytes) -> None:
        """Append to the new backup."""

    @abstractmethod
    def finish(self, on_progress: Callable[[], None]) -> None:
        """Store the new backup, read all of it, and only then delete older ones."""

    @abstractmethod
    def discard(self) -> None:
        """Remove the new backup, unless it is finished."""

    def retry_deletions(self, on_progress: Callable[[], None]) -> None:  # noqa: B027
        """Repeat the deletions that have failed. By default, they wait for the next backup."""

    def _new_name(self, ending: str) -> str:
        now = datetime.fromtimestamp(time.time(), UTC)
        return f"auto-{now:{_TIME}}-{self._node}.{self._cluster}{ending}"

    def _sizes(self) -> dict[Place, int]:
        """Return the sizes of this cluster's backups, oldest first."""
        files, latest = files_in(self.path, f".{self._cluster}.backup"), time.time() + FUTURE_S
        oldest_first = sorted(files, key=lambda each: each.name)
        return {each: files[each].st_size for each in oldest_first if 0 < time_of(each) < latest}

    def _delete_outdated(self, on_progress: Callable[[], None]) -> None:
        for each in outdated([*self._sizes()]):
            on_progress()
            each.unlink(missing_ok=True)


def files_in(folder: Place, ending: str) -> dict[Place, os.stat_result | Status]:
    """Return the files whose names have this ending. Another node may remove one meanwhile."""
    found: dict[Place, os.stat_result | Status] = {}
    for each in folder.iterdir():
        if each.name.endswith(ending):
            with suppress(FileNotFoundError):
                found[each] = each.stat()
    return found


def time_of(file: Place) -> float:
    """Return the time in the name of a file that a node has written, and 0 for any other."""
    if found := _NAME.fullmatch(file.name):
        with suppress(ValueError):
            return datetime.strptime(found[1], _TIME).replace(tzinfo=UTC).timestamp()
    return 0
