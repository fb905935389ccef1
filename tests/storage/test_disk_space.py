"""How much room disks need, and which groups of nodes have it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from raftoral.errors import StorageFailed
from raftoral.storage.disk_space import (
    GIB,
    MIB,
    DiskSpace,
    Level,
    disk_space_of,
    format_size,
    group_level,
)

if TYPE_CHECKING:
    from pathlib import Path

A, FILLING, FULL, LAST = Level


@pytest.mark.parametrize(
    ("size", "filling", "full", "last"),
    [
        (32 * MIB, 16 * MIB, 8 * MIB, 2 * MIB),
        (1 * GIB, 128 * MIB, 64 * MIB, 16 * MIB),
        (10 * GIB, 1 * GIB, GIB // 2, GIB // 8),
        (100 * GIB, 10 * GIB, 1 * GIB, GIB // 4),
        (10_000 * GIB, 10 * GIB, 1 * GIB, GIB // 4),
    ],
)
def test_small_disks_keep_a_share_free_and_large_ones_so_many_bytes(
    size: int, filling: int, full: int, last: int
) -> None:
    """At each limit the disk is still at the better level, and one byte below it at the worse one."""
    at = [DiskSpace(free, size).level for free in (size, filling, full, last, 0)]
    assert at == [A, A, FILLING, FULL, LAST]
    assert [DiskSpace(free - 1, size).level for free in (filling, full, last)] == [
        FILLING,
        FULL,
        LAST,
    ]


@pytest.mark.parametrize(
    ("voters", "answering", "level"),
    [
        (1, [A], A),
        (1, [LAST], LAST),
        (2, [A, FULL], FULL),
        (3, [LAST, A, A], A),
        (3, [FULL, A, LAST], FULL),
        (3, [A, FULL], FULL),
        (3, [A], None),
        (5, [A, LAST, LAST, A, FILLING], FILLING),
        (5, [A, LAST, LAST, A], LAST),
        (0, [], None),
    ],
)
def test_a_group_has_the_room_of_its_best_majority(
    voters: int, answering: list[Level], level: Level | None
) -> None:
    """One full disk of three takes no room from the group, two do; without a majority disks do not matter."""
    assert group_level(voters, answering) is level


def test_the_room_of_a_folder_is_that_of_its_disk(tmp_path: Path) -> None:
    """A node without a disk has room always; a folder that is gone is a failure, not a full disk."""
    room = disk_space_of(str(tmp_path))
    assert 0 < room.free <= room.size
    assert DiskSpace().level is A
    assert (format_size(812_345_678), format_size(1_540_000_000)) == ("812 MB", "1.5 GB")
    with pytest.raises(StorageFailed, match="cannot read the free disk space"):
        disk_space_of(str(tmp_path / "gone"))
