"""Measure free disk space, and define the thresholds at which a node restricts its writes.

RocksDB writes before it frees anything: a log, a table every few MB, and a second copy of whatever it compacts. A
node must therefore stop accepting work long before its disk is full. On a disk of 100 GiB, the levels are:

    AMPLE     10 GiB or more are free
    FILLING   less than 10 GiB
    FULL      less than 1 GiB, the *reserve*
    LAST      less than 256 MiB, a quarter of the reserve
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from enum import IntEnum
from shutil import disk_usage
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.errors import StorageFailed

if TYPE_CHECKING:
    from collections.abc import Sequence

MIB: Final = 1024 * 1024
GIB: Final = 1024 * MIB


def free_space_advice(now: int) -> str:
    """Return advice on freeing space, for a message. Its command deletes the runs that ended over a day ago.

    ``now`` is in milliseconds since 1970.
    """
    day_ago = datetime.fromtimestamp(now // 1_000, UTC) - timedelta(days=1)
    return (
        f"Delete ended runs, for example with `raftoral bulk delete --where 'ended < {day_ago:%Y-%m-%dT%H}:00Z'`, "
        "or free other space on the disk"
    )


class Level(IntEnum):
    """How short of space a disk is, from best to worst."""

    AMPLE = 0
    FILLING = 1
    """An operator should free some space."""
    FULL = 2
    """Groups that depend on the node accept no new work. Work in progress continues."""
    LAST = 3
    """Only enough for a clean shutdown is left: the node stops, or else its groups stop writing."""


class DiskSpace(NamedTuple):
    """The free and total bytes of a disk. Both are 0 for a node without a disk."""

    free: int = 0
    size: int = 0

    @property
    def reserve(self) -> int:
        """The bytes that must be free for new work.

        It is 5% of the disk, but at least 64 MiB and at most 1 GiB. A quarter of the disk is always enough.
        """
        return min(max(self.size // 20, 64 * MIB), GIB, self.size // 4)

    @property
    def level(self) -> Level:
        """How short of space the disk is."""
        if not self.size:
            return Level.AMPLE
        needed = self.reserve
        if self.free < needed // 4:
            return Level.LAST
        if self.free < needed:
            return Level.FULL
        # Warn below a tenth of the disk or 10 GiB, whichever is less, but at the latest at twice the reserve.
        warn_below = max(2 * needed, min(self.size // 10, 10 * GIB))
        return Level.FILLING if self.free < warn_below else Level.AMPLE

    def fits(self, size: int) -> bool:
        """Return whether a command of ``size`` bytes leaves room to flush the write buffers, and to delete runs.

        A disk that accepts new work accepts any command.
        """
        # Stay 8 MiB above the level LAST. The command counts twice, for its log entry and for the state.
        return self.free >= min(self.reserve // 4 + 8 * MIB + 2 * size, self.reserve)


def disk_space_of(path: str) -> DiskSpace:
    """Return the space on the disk that holds ``path``. Raises `StorageFailed` if it cannot be read."""
    try:
        usage = disk_usage(path)
    except OSError as error:
        raise StorageFailed(
            f"cannot read the free disk space of {path}: {error.strerror}"
        ) from error
    return DiskSpace(usage.free, usage.total)


def group_level(voters: int, reachable: Sequence[Level]) -> Level | None:
    """Return a Raft group's level: that of the fullest disk among the majority with the most space.

    ``reachable`` holds the levels of the reachable voters, out of ``voters`` in total. Returns None if they are not
    a majority.

    A group can commit while a majority can write. So one FULL disk beside two AMPLE ones gives AMPLE.
    """
    majority = voters // 2 + 1
    return sorted(reachable)[majority - 1] if len(reachable) >= majority else None


def format_size(size: int) -> str:
    """Format a size in bytes for display, such as ``812 MB`` or ``1.5 GB``."""
    return f"{size / 1e9:.1f} GB" if size >= 1e9 else f"{size // 1_000_000} MB"
