"""Counts the keys that name each file, and decides when a file may be deleted. It does no I/O.

A large value lies in files, and its key in the database has only a *recipe*, which names those files by their numbers
(`raftoral.storage.large.disk`). A log entry and a run's history may name the same file.

A backup may still read a value that was deleted an hour ago, and a power failure may undo an unsynced deletion.
So a file that has lost its last key is only *unused*. It is deleted once neither can happen.

A *change* is a batch that adds or removes a recipe. Changes are numbered from 1, in each process.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from itertools import chain
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

_SINGLY_REMOVED_MAX: Final = 500
"""For more keys, building the sorted list again is faster."""


class Uses:
    """The files of one store. Only one thread may call `change`."""

    def __init__(self, files_of: dict[bytes, list[int]], stored: Collection[int]) -> None:
        """``files_of`` has the files that each key names, and ``stored`` those that exist."""
        self.files_of = files_of
        self._keys = sorted(files_of)
        """The same keys in order, for `keys_between`."""
        self._counts = Counter(chain.from_iterable(files_of.values()))
        """For each file, how often the keys name it."""
        self.missing = sorted(self._counts.keys() - stored)
        """The files that were named but absent at the start."""
        self.next_number = 1 + max(chain(stored, self._counts), default=0)
        """The number for the next new file. It is above those of missing files too, which recipes still name."""
        self.changes = 1
        """The number of the last change. Change 1 stands for the writes of earlier processes, which may be unsynced."""
        self.unused = {number: self.changes for number in stored if number not in self._counts}
        """For each file that no key names, the number of the change that has removed its last key."""

    def keys_between(self, low: bytes, high: bytes) -> list[bytes]:
        """Return the keys with low <= key < high that name a file."""
        return self._keys[bisect_left(self._keys, low) : bisect_left(self._keys, high)]

    def change(self, removed: Collection[bytes], added: Mapping[bytes, list[int]]) -> None:
        """Record a written batch. A key that gets another recipe is in both arguments."""
        released = [number for key in removed for number in self.files_of.pop(key)]
        if len(removed) > _SINGLY_REMOVED_MAX:
            self._keys = [key for key in self._keys if key in self.files_of]
        else:
            for key in removed:
                del self._keys[bisect_left(self._keys, key)]
        for key, numbers in added.items():
            self.files_of[key] = numbers
            insort(self._keys, key)
            self._counts.update(numbers)
        self.changes += 1
        # Count down only now, so that a file which one key releases and another names in this batch stays in use.
        for number in released:
            self._counts[number] -= 1
            if not self._counts[number]:
                del self._counts[number]
                self.unused[number] = self.changes

    def deletable(self, synced: int, readers: Collection[tuple[int, float]]) -> list[int]:
        """Return the unused files that neither a reader nor a restart can need.

        ``synced`` is the last durable change. Each reader, such as a backup, is a pair (seen, end). It sees the changes
        up to ``seen``, so it cannot need a file that those have released. Nor can it need the files numbered ``end`` or
        higher, which were created after it started.
        """
        return [
            number
            # Iterate over a copy, since another thread may call `change` meanwhile.
            for number, change in self.unused.copy().items()
            if change <= synced and all(seen >= change or number >= end for seen, end in readers)
        ]
