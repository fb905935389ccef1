"""The first keys of the ranges that a machine scans again and again, in memory.

RocksDB keeps a deleted key as a tombstone until a compaction, and a scan steps over each one. Queues, mailboxes,
outboxes and the indexes of live runs are emptied at the end at which they are read, so each scan would cost as
much as all that has passed through. A `Front` knows every key of its range up to an edge, and the disk is read
only behind that edge.

This is a cache: it is neither stored nor replicated, and a scan yields the same pairs without it.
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
"""A group has so many fronts of so many keys. Larger values are read from the disk."""

SCANS_BEFORE: Final = 2
"""How often a range is scanned without a front: most ranges of a run are read once or twice."""
COUNTED_MAX: Final = 512
SHORT_PREFIX: Final = 10
"""Scans of such prefixes, the indexes of a whole group, are counted apart, so that runs do not displace them."""


class Stored(Protocol):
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
    """All keys with ``low <= key < high``. One bound is an end of the range, and the other is the edge."""

    __slots__ = ("high", "keys", "low", "reverse", "uses", "values", "writes")

    def __init__(self, end: bytes, *, reverse: bool) -> None:
        self.low = self.high = end
        self.reverse = reverse
        self.keys: list[bytes] = []
        self.values: dict[bytes, bytes | None] = {}
        """None stands for a large value."""
        self.uses = 0
        self.writes = 0
        """Counts the writes to the range, so that a paused scan does not add what is outdated."""

    def write(self, key: bytes, value: bytes | None) -> None:
        """Follow a write to the range; None is a deletion."""
        self.writes += 1
        if not self.low <= key < self.high:
            return
        if value is None:
            if key in self.values:
                del self.values[key], self.keys[bisect_left(self.keys, key)]
            return
        self._put(key, value)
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
    """The fronts of one machine. Every write to its stored keys has to pass `write`."""

    def __init__(self) -> None:
        self._fronts: dict[tuple[bytes, bool], Front] = {}
        self._shapes: dict[bytes, set[tuple[int, bool]]] = {}
        """The lengths and directions of the fronts' prefixes, by their first byte."""
        self._scans: tuple[dict[bytes, int], dict[bytes, int]] = ({}, {})

    def clear(self) -> None:
        """Drop all fronts, because the stored keys were replaced."""
        self._keep([])

    def write(self, writes: Mapping[bytes, bytes | None]) -> None:
        """Follow the writes of a batch."""
        if not (shapes := self._shapes):
            return
        for key, value in writes.items():
            for length, reverse in shapes.get(key[:1], ()):
                if (front := self._fronts.get((key[:length], reverse))) is not None:
                    front.write(key, value)

    def scan(
        self, stored: Stored, prefix: bytes, start: bytes, *, reverse: bool
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs under ``prefix``; see `raftoral.kv.Reader.scan`."""
        low, high = prefix, prefix_end(prefix)
        front = self._fronts.get((prefix, reverse))
        # The whole machine, which has no end, gets no front: a backup needs the keys of one moment.
        if front is None and not start and high is not None and self._is_frequent(prefix):
            front = self._add(prefix, Front(high if reverse else low, reverse=reverse))
        if start and reverse:
            high = start + b"\0" if high is None else min(high, start + b"\0")
        elif start:
            low = max(low, start)
        if front is None or high is None:
            return stored.between(low, high, reverse=reverse)
        front.uses += 1
        return _through(front, stored, low, high)

    def _is_frequent(self, prefix: bytes) -> bool:
        scans = self._scans[len(prefix) > SHORT_PREFIX]
        if len(scans) >= COUNTED_MAX:
            scans.clear()
        scans[prefix] = count = scans.get(prefix, 0) + 1
        return count > SCANS_BEFORE

    def _add(self, prefix: bytes, front: Front) -> Front:
        if len(self._fronts) >= FRONTS_MAX:
            by_use = sorted(self._fronts, key=lambda name: -self._fronts[name].uses)
            self._keep(by_use[: FRONTS_MAX // 2])
        self._enter(prefix, front)
        return front

    def _keep(self, names: list[tuple[bytes, bool]]) -> None:
        before, self._fronts, self._shapes = self._fronts, {}, {}
        for name in names:
            front = before.pop(name)
            front.uses //= 2
            self._enter(name[0], front)
        for front in before.values():
            front.writes += 1  # A paused scan does not trust it any more.

    def _enter(self, prefix: bytes, front: Front) -> None:
        self._fronts[prefix, front.reverse] = front
        self._shapes.setdefault(prefix[:1], set()).add((len(prefix), front.reverse))


def _through(
    front: Front, stored: Stored, low: bytes, high: bytes
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the pairs with low <= key < high: those of the front, then those behind its edge, which extend it."""
    reverse, writes = front.reverse, front.writes
    keys = front.keys[bisect_left(front.keys, low) : bisect_left(front.keys, high)]
    if reverse:
        high = min(high, front.low)
    else:
        low = max(low, front.high)
    for key in reversed(keys) if reverse else keys:
        value = front.values[key] if front.writes == writes else None
        if value is not None or (value := stored.get(key)) is not None:
            yield key, value
    if low >= high:
        return

    def is_at(edge: bytes) -> bool:
        return front.writes == writes and edge == (front.low if reverse else front.high)

    edge = high if reverse else low
    for key, value in stored.between(low, high, reverse=reverse):
        if len(front.keys) < KEYS_MAX and is_at(edge):
            front.extend(key, value)
        edge = key if reverse else key + b"\0"
        yield key, value
    if is_at(edge):
        front.low, front.high = min(front.low, low), max(front.high, high)
