"""Tells the backups of this process from those of a copy of its node, such as a cloned machine.

A machine is cloned, and both copies run as node 1 of the same cluster, with the same place for backups. Each would take
the other's backups for its own, and a restore might get the state of either. No stored id can tell them apart, since
the clone has all of them. Only a process knows which names it has written itself, and those differ by their times.

So a backup with this node's id is a copy's if its time is after this process's start, and this process did not choose
that time. `raftoral.runtime.backup.regular` then warns. This module uses no clock, disk or network.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

REMEMBERED_MAX: Final = 10_000


class OwnBackups:
    """The times of the backups that have this node's id, and are known to be its own."""

    def __init__(self, started_at: float) -> None:
        self._own_until = started_at
        """Backups up to this time count as this node's own. That includes one that the previous process was still
        uploading, and that appears only later."""
        self._times: set[float] = set()
        """The later times that count as this node's own."""
        self._has_listed = False

    def add(self, now: float) -> float:
        """Return the time for the name of a new backup: a whole second that has not been used."""
        at = float(int(now))
        while at in self._times:
            at += 1
        # Bound the memory: forget the oldest time, and count all up to it as own instead.
        if len(self._times) >= REMEMBERED_MAX:
            oldest = min(self._times)
            self._times.remove(oldest)
            self._own_until = max(self._own_until, oldest)
        self._times.add(at)
        return at

    def find_others(self, listed: Iterable[float]) -> list[float]:
        """Return the times of a copy's backups in a listing, oldest first."""
        others = sorted(at for at in listed if at > self._own_until and at not in self._times)
        if self._has_listed:
            return others
        # What the first listing has counts as its own, since the clock of an earlier process may have been ahead.
        self._times.update(others)
        self._has_listed = True
        return []
