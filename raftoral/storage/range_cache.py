"""An in-memory cache of the first keys of frequently scanned key ranges.

RocksDB keeps a deleted key as a tombstone until a compaction, and a scan steps over each one. Queue-like ranges are
emptied from the end at which they are read, so each scan would cost time proportional to everything that has ever
passed through.

A *range* is all keys with one prefix. Its *front* is the cached part: every key from the end at which scans start up
to a moving boundary, the *edge*. The disk is read only beyond the edge. Short prefixes are indexes of a whole Raft
group; long ones belong to a single workflow run.

    keys of the range    k3 k4 k7 | k8 k9 ...      A scan yields k3, k4 and k7 from memory, and so never
                         front   edge              meets the tombstones of k1, k2, k5 and k6.

The cache is neither stored nor replicated, and a scan yields the same pairs without it.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING, Final, Protocol

from raftoral.kv import prefix_end

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

FRONTS_MAX: Final = 64
KEYS_MAX: Final = 128
VALUE_BYTES_MAX: Final = 64
"""Limits on fronts per group, keys per front, and the size of a cached value. Larger values are read from disk."""

SCANS_BEFORE_CACHING: Final = 2
"""Scans of a range before it is given a front. Most ranges of a run are read only once or twice."""
COUNTED_PREFIXES_MAX: Final = 512
"""When the scans of this many prefixes have been counted, the counts start again, which bounds their memory."""
SHORT_PREFIX: Final = 10
"""Prefixes up to this length are group-wide indexes. Their scans are counted separately from those of runs.

Otherwise the many prefixes of runs would keep resetting the counts of the indexes.
"""


class StoredKeys(Protocol):
    """The keys on the disk."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of ``key``, or None."""
        ...

    def between(
        self, low: bytes, high: bytes | None, *, reverse: bool
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs with low <= key < high; None as ``high`` means to the end."""
        ...


class Front:
    """The cached part of a range: all its keys with ``low <= key < high``.

    A front starts empty at ``end``, the end of the range where scans begin. The other bound is the edge: ``high``
    for forward scans, ``low`` for ``reverse`` ones.
    """

    __slots__ = ("high", "keys", "low", "reverse", "uses", "values", "writes")

    def __init__(self, end: bytes, *, reverse: bool) -> None:
        self.low = self.high = end
        self.reverse = reverse
        self.keys: list[bytes] = []
        self.values: dict[bytes, bytes | None] = {}
        """The cached values. None marks a value that is too large to cache."""
        self.uses = 0
        """The number of recent scans. The least used fronts are evicted first."""
        self.writes = 0
        """Counts the writes to the range, so that a suspended scan does not cache stale data."""

    def write(self, key: bytes, value: bytes | None) -> None:
        """Apply a write to the range. A value of None is a deletion."""
        self.writes += 1
        # A key beyond the edge is not cached.
        if not self.low <= key < self.high:
            return
        if value is None:
            if key in self.values:
                del self.values[key], self.keys[bisect_left(self.keys, key)]
            return
        self._put(key, value)
        # The front is full, so drop the key nearest to the edge, and move the edge back. `key + b"\0"` is the smallest
        # key after `key`.
        if len(self.keys) > KEYS_MAX:
            last = self.keys.pop(0 if self.reverse else -1)
            del self.values[last]
            if self.reverse:
                self.low = last + b"\0"
            else:
                self.high = last

    def extend(self, key: bytes, value: bytes) -> None:
        """Move the edge past the next key of the range."""
        self._put(key, value)
        self.low, self.high = min(self.low, key), max(self.high, key + b"\0")

    def _put(self, key: bytes, value: bytes) -> None:
        if key not in self.values:
            self.keys.insert(bisect_left(self.keys, key), key)
        self.values[key] = value if len(value) <= VALUE_BYTES_MAX else None


class RangeCache:
    """The fronts of one state machine. Every write to its stored keys must be passed to `write`."""

    def __init__(self) -> None:
        self._fronts: dict[tuple[bytes, bool], Front] = {}
        """By (prefix, whether the scans are in reverse)."""
        self._prefix_shapes: dict[bytes, set[tuple[int, bool]]] = {}
        """The lengths and directions of the fronts' prefixes, by their first byte.

        With these, `write` finds the fronts of a key by a few look-ups, instead of testing each front.
        """
        self._scans: tuple[dict[bytes, int], dict[bytes, int]] = ({}, {})
        """Scan counts of uncached prefixes: one dict for short prefixes, and one for long ones."""

    def clear(self) -> None:
        """Drop all fronts, because the stored keys were replaced."""
        self._retain([])

    def write(self, writes: Mapping[bytes, bytes | None]) -> None:
        """Update the fronts with the writes of a batch."""
        if not (shapes := self._prefix_shapes):
            return
        for key, value in writes.items():
            for length, reverse in shapes.get(key[:1], ()):
                if (front := self._fronts.get((key[:length], reverse))) is not None:
                    front.write(key, value)

    def scan(
        self, stored: StoredKeys, prefix: bytes, start: bytes, *, reverse: bool
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs whose key starts with ``prefix``, from the key ``start`` on if that is not empty."""
        low, high = prefix, prefix_end(prefix)
        front = self._fronts.get((prefix, reverse))
        # A range gets a front after a few scans that have no ``start``. A range without an upper bound, such as the
        # whole state machine, gets none.
        if front is None and not start and high is not None and self._count_scan(prefix):
            front = self._add(prefix, Front(high if reverse else low, reverse=reverse))
        # ``start`` is inclusive, but ``high`` is exclusive.
        if start and reverse:
            high = start + b"\0" if high is None else min(high, start + b"\0")
        elif start:
            low = max(low, start)
        if front is None or high is None:
            return stored.between(low, high, reverse=reverse)
        front.uses += 1
        return _scan_with_front(front, stored, low, high)

    def _count_scan(self, prefix: bytes) -> bool:
        """Count a scan of ``prefix``, and return whether it is now scanned often enough to be cached."""
        # False selects the first dict, and True the second.
        scans = self._scans[len(prefix) > SHORT_PREFIX]
        if len(scans) >= COUNTED_PREFIXES_MAX:
            scans.clear()
        scans[prefix] = count = scans.get(prefix, 0) + 1
        return count > SCANS_BEFORE_CACHING

    def _add(self, prefix: bytes, front: Front) -> Front:
        """Register and return a new front, first evicting the less used half if the cache is full."""
        if len(self._fronts) >= FRONTS_MAX:
            by_use = sorted(self._fronts, key=lambda name: -self._fronts[name].uses)
            self._retain(by_use[: FRONTS_MAX // 2])
        self._register(prefix, front)
        return front

    def _retain(self, names: list[tuple[bytes, bool]]) -> None:
        """Keep only the fronts in ``names``, each a (prefix, reverse), and halve their use counts to age them."""
        before, self._fronts, self._prefix_shapes = self._fronts, {}, {}
        for name in names:
            front = before.pop(name)
            front.uses //= 2
            prefix, _ = name
            self._register(prefix, front)
        for front in before.values():
            front.writes += 1  # Invalidate the front for suspended scans.

    def _register(self, prefix: bytes, front: Front) -> None:
        self._fronts[prefix, front.reverse] = front
        self._prefix_shapes.setdefault(prefix[:1], set()).add((len(prefix), front.reverse))


def _scan_with_front(
    front: Front, stored: StoredKeys, low: bytes, high: bytes
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the pairs with low <= key < high: first from the front, then from disk, extending the front."""
    reverse, writes = front.reverse, front.writes
    # Copy the cached keys, since the range may be written while this generator is suspended. Then narrow (low, high) to
    # what lies beyond the edge.
    keys = front.keys[bisect_left(front.keys, low) : bisect_left(front.keys, high)]
    if reverse:
        high = min(high, front.low)
    else:
        low = max(low, front.high)
    for key in reversed(keys) if reverse else keys:
        # Read the disk if the range was written meanwhile, or if the value was too large to cache.
        value = front.values[key] if front.writes == writes else None
        if value is not None or (value := stored.get(key)) is not None:
            yield key, value
    if low >= high:
        return

    def is_at(edge: bytes) -> bool:
        """Return whether the front may be extended from ``edge``.

        It must end exactly there, or it would claim keys that this scan has not seen. And the range must not have been
        written since the scan started, or the scan's pairs may be outdated.
        """
        return front.writes == writes and edge == (front.low if reverse else front.high)

    edge = high if reverse else low
    for key, value in stored.between(low, high, reverse=reverse):
        if len(front.keys) < KEYS_MAX and is_at(edge):
            front.extend(key, value)
        edge = key if reverse else key + b"\0"
        yield key, value
    # The disk has no more keys up to the scan's bound. Record that, so that later scans skip those tombstones too.
    if is_at(edge):
        front.low, front.high = min(front.low, low), max(front.high, high)
