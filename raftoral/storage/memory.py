"""An in-memory `Disk`, for tests, the simulator, and nodes without a data folder.

A `MemoryDisk` outlives the store on it, as a real disk outlives a process. It gives only the guarantees that
`Disk` specifies: `crash` keeps every synced batch and a prefix of the unsynced ones. It is deterministic: the
caller chooses how many unsynced batches survive and which write fails.
"""

from __future__ import annotations

import sys
from time import perf_counter
from typing import TYPE_CHECKING, Final

from raftoral.errors import StorageFailed
from raftoral.kv import MemoryKeyValue
from raftoral.storage.base import NodeStore

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftoral.storage.disk import Batch

_PUT: Final = 0
_DELETE: Final = 1
_DELETE_RANGE: Final = 2


class MemoryBatch:
    """Writes in the order in which they were added."""

    def __init__(self) -> None:
        self.steps: list[tuple[int, bytes, bytes]] = []
        """Each is (_PUT, key, value), (_DELETE, key, b"") or (_DELETE_RANGE, low, high)."""

    def put(self, key: bytes, value: bytes) -> None:
        """Set ``key``."""
        self.steps.append((_PUT, key, value))

    def delete(self, key: bytes) -> None:
        """Remove ``key``."""
        self.steps.append((_DELETE, key, b""))

    def delete_range(self, low: bytes, high: bytes) -> None:
        """Remove every key with low <= key < high."""
        self.steps.append((_DELETE_RANGE, low, high))


class MemoryView:
    """Ordered keys in memory."""

    def __init__(self, pairs: MemoryKeyValue) -> None:
        self.pairs = pairs
        """The stored pairs, synced or not. Tests and the simulator may corrupt them."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of ``key``, or None."""
        return self.pairs.get(key)

    def scan(
        self, low: bytes, high: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs with low <= key < high in key order, or backwards."""
        # Copy the pairs, since a scan must not see the writes that follow its start.
        return iter(list(self.pairs.between(low, high, reverse=reverse)))

    def close(self) -> None:
        """Do nothing; the data stays in memory."""


class MemoryDisk(MemoryView):
    """A simulated disk. Keep a reference to it to open a new store after `crash`."""

    path: str | None = None
    engine = "memory"
    large_bytes = sys.maxsize
    """No value is large enough to be kept in a file of its own."""

    def __init__(self) -> None:
        super().__init__(MemoryKeyValue())
        self._undo: list[list[tuple[bytes, bytes | None]]] = []
        """For each unsynced batch, oldest first, the previous values of the keys that it wrote."""
        self._failing: str | None = None
        """The message of the failure that `fail` has requested. It begins after `_writes_left` more writes."""
        self._writes_left = 0

    @property
    def unsynced(self) -> int:
        """The number of batches that a crash may lose."""
        return len(self._undo)

    def crash(self, keep: int = 0) -> None:
        """Simulate a crash that loses all unsynced batches but the oldest ``keep``. Open a new store afterwards."""
        assert 0 <= keep <= self.unsynced, (keep, self.unsynced)
        while len(self._undo) > keep:
            for key, value in reversed(self._undo.pop()):
                self._replace(key, value)
        self._undo.clear()
        self._failing = None

    def fail(self, reason: str, *, after: int = 0) -> None:
        """Make every write and sync fail with ``reason``, once ``after`` more have succeeded."""
        self._failing, self._writes_left = reason, after

    def use_format(self, number: int) -> None:
        """Do nothing: this disk stores the data of every release's format alike."""

    def batch(self) -> MemoryBatch:
        """Return an empty batch."""
        return MemoryBatch()

    def write(self, batch: Batch, *, sync: bool) -> None:
        """Apply ``batch``. Until it is synced, keep the old values so that `crash` can undo it."""
        assert isinstance(batch, MemoryBatch)
        self._may_fail()
        undo: list[tuple[bytes, bytes | None]] = []
        for step, key, value in batch.steps:
            if step == _DELETE_RANGE:
                # In this kind of step, `key` and `value` are the two bounds.
                for deleted_key, _ in self.scan(key, value):
                    undo.append((deleted_key, self.pairs.get(deleted_key)))
                    self.pairs.delete(deleted_key)
            else:
                undo.append((key, self.pairs.get(key)))
                self._replace(key, value if step == _PUT else None)
        self._undo.append(undo)
        if sync:
            self._undo.clear()

    def sync(self) -> None:
        """Make all earlier writes survive a crash."""
        self._may_fail()
        self._undo.clear()

    def is_behind(self) -> bool:
        """Return False: there is no background work."""
        return False

    def has_outdated_views(self) -> bool:
        """Return False: there are no files."""
        return False

    def compact(self, keys: tuple[bytes, bytes] | None = None) -> int:
        """Do nothing: deleted values are gone at once, and there are no files."""
        return 0

    def view(self) -> MemoryView:
        """Return a copy of the current state."""
        return MemoryView(MemoryKeyValue(self.pairs.items()))

    def _replace(self, key: bytes, value: bytes | None) -> None:
        """Set ``key``, or delete it if ``value`` is None."""
        if value is None:
            self.pairs.delete(key)
        else:
            self.pairs.put(key, value)

    def _may_fail(self) -> None:
        """Raise `StorageFailed` if the failure requested with `fail` is due; otherwise count down to it."""
        if self._failing is None:
            return
        if self._writes_left == 0:
            raise StorageFailed(self._failing)
        self._writes_left -= 1


class MemoryNodeStore(NodeStore):
    """A store on the given `MemoryDisk`, or on a new one."""

    def __init__(
        self, disk: MemoryDisk | None = None, *, clock: Callable[[], float] = perf_counter
    ) -> None:
        super().__init__(MemoryDisk() if disk is None else disk, clock=clock)
