"""How much room a disk has left, and from when on a node saves it.

Owns the limits. RocksDB writes before it frees anything: a log, a table for every few MB, and a second copy of
what it compacts. So a node has to stop taking things in long before its disk is full.
"""

from __future__ import annotations

from enum import IntEnum
from shutil import disk_usage
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.errors import StorageFailed

if TYPE_CHECKING:
    from collections.abc import Sequence

MIB: Final = 1024 * 1024
GIB: Final = 1024 * MIB


class Level(IntEnum):
    """How urgent it is, the worst last."""

    AMPLE = 0
    FILLING = 1
    """It is time to free some."""
    FULL = 2
    """Groups that need the node take no new work; running work goes on."""
    LAST = 3
    """What is left is for a clean end: the node makes way, or its groups write no more."""


class DiskSpace(NamedTuple):
    """The bytes that are free on a disk, and all that it has; 0 of 0 for a node without a disk."""

    free: int = 0
    size: int = 0

    @property
    def level(self) -> Level:
        """How urgent it is to free some.

        New work needs a twentieth of the disk, but 64 MiB at least and 1 GiB at most; a quarter of a disk is
        enough in any case.
        """
        if not self.size:
            return Level.AMPLE
        needed = min(max(self.size // 20, 64 * MIB), GIB, self.size // 4)
        if self.free < needed // 4:
            return Level.LAST
        if self.free < needed:
            return Level.FULL
        soon = max(2 * needed, min(self.size // 10, 10 * GIB))
        return Level.FILLING if self.free < soon else Level.AMPLE


def room_of(path: str) -> DiskSpace:
    """Return the room of the disk that holds ``path``; `StorageFailed` if it does not answer."""
    try:
        seen = disk_usage(path)
    except OSError as error:
        raise StorageFailed(f"cannot see how much room {path} has: {error.strerror}") from error
    return DiskSpace(seen.free, seen.total)


def group_level(voters: int, answering: Sequence[Level]) -> Level | None:
    """Return the level of a group: that of the worst disk in its best majority.

    ``answering`` are the levels of those of its ``voters`` that answer; None if they are no majority.
    """
    majority = voters // 2 + 1
    return sorted(answering)[majority - 1] if len(answering) >= majority else None


def in_words(size: int) -> str:
    """Return a number of bytes for people, such as ``812 MB`` or ``1.5 GB``."""
    return f"{size / 1e9:.1f} GB" if size >= 1e9 else f"{size // 1_000_000} MB"
