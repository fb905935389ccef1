"""The stored log of one group. Only unwritten entries and the last entry are kept in memory.

`StoredLog` tracks which entries exist and which still have to be written, and never returns a corrupt entry. The
caller decides what to append or compact, and when to write.

Appending and compacting change only memory, and `StoredLog.collect` later brings the disk up to date. Suppose that the
disk has the entries 1 to 9. Then the log is compacted up to 3, and a new leader replaces 8 and 9 with one entry::

    entries on disk      1 2 3 4 5 6 7 8 9      _stored_first = 1, _stored = 9
    entries of the log         4 5 6 7 8        base = 3, last = 8, _unwritten = 8

`collect` then deletes 1 to 3, writes the new 8, and deletes 9. An entry's key is the log's prefix and its index.

An `Entry` has a term, an index, a kind and data. `records.seal_entry` encodes one with a checksum, and
`records.unseal_entry` verifies and decodes it. Nothing is encrypted here.

Source: Raft paper, sections 5 and 7.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING

from raftoral.ids import Index, Term
from raftoral.raft.log import ENTRY_OVERHEAD_BYTES, CompactedError, MissingError
from raftoral.raft.messages import NUMBER_MAX, Entry
from raftoral.storage import records

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftoral.ids import GroupId
    from raftoral.storage.disk import Batch, Disk


class StoredLog:
    """The entries of one group, from ``base + 1`` to ``last``."""

    base: Index
    """The index of the last compacted entry. Its term is kept in `base_term`."""
    base_term: Term
    last: Index
    """The index of the last entry, or `base` if the log is empty."""

    _recent: list[Entry]
    """The newest entries, from `_recent_first` to `last`. Older entries are only on disk."""
    _recent_first: Index
    _stored_first: Index
    """The disk holds the entries from `_stored_first` to `_stored`. Those before `_unwritten` are up to date."""
    _stored: Index
    _unwritten: Index
    """The first entry that the next `collect` must write."""

    def __init__(self, disk: Disk, group: GroupId) -> None:
        self.prefix = records.group_prefix(group) + records.LOG
        self._disk = disk
        self._group = group
        self.reset(Index(0), Term(0))

    def reset(self, base: Index, base_term: Term) -> None:
        """Reset to an empty log after ``base``. The caller must delete any entries on disk."""
        self.base, self.base_term = base, base_term
        self._recent = []
        self._recent_first = Index(base + 1)
        self.last = base
        self._stored_first = Index(base + 1)
        self._stored = base
        self._unwritten = Index(base + 1)

    def load(self, base: Index, base_term: Term) -> None:
        """Read and verify every entry after ``base``, keeping the last one in memory."""
        self.reset(base, base_term)
        for entry in self._stored_entries(self.first, NUMBER_MAX):
            self._recent = [entry]
            self._recent_first = self.last = self._stored = entry.index
        self._unwritten = Index(self.last + 1)

    # -------------------------------------------------------------- reading
    @property
    def first(self) -> Index:
        """The first index that has not been compacted, even if the log is empty."""
        return Index(self.base + 1)

    def term(self, index: Index) -> Term:
        """Return the term of the entry at ``index``, from the base to the last.

        Raises `CompactedError` below that and `MissingError` above.
        """
        if index >= self._recent_first and index <= self.last:
            return self._recent[index - self._recent_first].term
        if index == self.base:
            return self.base_term
        if index < self.base:
            raise CompactedError(f"entry {index} is compacted, the first is {self.base + 1}")
        if index > self.last:
            raise MissingError(f"entry {index} is not there, the last is {self.last}")
        key = self.prefix + index.to_bytes(8, "big")
        data = self._disk.get(key)
        if data is None:
            records.raise_damaged(key, self._disk.path)
        return records.unseal_entry(key, data, self._disk.path).term

    def entries(self, low: Index, high: Index, bytes_max: int) -> Sequence[Entry]:
        """Return the entries in [low, high), limited to ``bytes_max`` but at least one.

        An entry's size is that of its data plus `ENTRY_OVERHEAD_BYTES`. Raises `CompactedError` if ``low`` is
        before the first index, and `MissingError` if ``high - 1`` is after the last.
        """
        if low <= self.base:
            raise CompactedError(f"entry {low} is compacted, the first is {self.base + 1}")
        if high > self.last + 1:
            raise MissingError(f"entry {high - 1} is not there, the last is {self.last}")
        first = self._recent_first
        if low >= first:
            return _limit_size(self._recent[low - first : high - first], bytes_max)
        older = self._stored_entries(low, min(high, first))
        newer = self._recent[: max(high - first, 0)]
        return _limit_size(chain(older, newer), bytes_max)

    def _stored_entries(self, low: int, high: int) -> Iterator[Entry]:
        """Yield the entries in [low, high) from disk. Raises `CorruptionError` if one is damaged or missing.

        A ``high`` of `NUMBER_MAX` reads to the end of the log, wherever that is.
        """
        path = self._disk.path
        start, end = self.prefix + low.to_bytes(8, "big"), self.prefix + high.to_bytes(8, "big")
        expected = low
        for key, data in self._disk.scan(start, end):
            entry = records.unseal_entry(key, data, path)
            if entry.index != expected:
                break
            yield entry
            expected += 1
        else:
            # The scan had no gap. Unless it was open-ended, it must also have reached ``high``.
            if high == NUMBER_MAX or expected == high:
                return
        raise records.corruption_error(
            path, f"group {self._group}, log entry {expected} is missing"
        )

    # -------------------------------------------------------------- changing
    def append(self, entries: Sequence[Entry]) -> None:
        """Append the contiguous, non-empty ``entries``, replacing any at or after the first one's index."""
        first = entries[0].index
        assert first <= self.last + 1, (first, self.last)
        if first <= self.last:
            self._truncate(first)
        self._recent += entries
        self.last = entries[-1].index
        assert self.last == self._recent_first + len(self._recent) - 1, "entries leave a gap"

    def compact(self, index: Index) -> None:
        """Drop the entries up to and including ``index``, which must be in the log. Its term is kept."""
        # Terms never decrease along a log. So if the last entry has the term of the old base, then so has the entry at
        # ``index``. That saves reading a possibly large entry from disk only for its term.
        if self.term(self.last) != self.base_term:
            self.base_term = self.term(index)
        self.base = index
        if index >= self._recent_first:
            self._evict(index + 1 - self._recent_first)
        self._unwritten = max(self._unwritten, Index(index + 1))

    def _truncate(self, first: Index) -> None:
        """Drop the entries from ``first`` onwards. The next `collect` deletes them from disk."""
        if first < self._recent_first:
            self._recent_first = first
        del self._recent[first - self._recent_first :]
        self._unwritten = min(self._unwritten, first)

    def _evict(self, count: int) -> None:
        """Drop the oldest ``count`` entries from memory."""
        del self._recent[:count]
        self._recent_first = Index(self._recent_first + count)

    # -------------------------------------------------------------- writing
    def collect(self, batch: Batch) -> None:
        """Add to ``batch`` the writes and deletions that bring the disk up to date with this log."""
        prefix, put = self.prefix, batch.put
        # Delete the compacted entries, unless the disk has no entries at all.
        if self._stored_first <= self.base:
            if self._stored_first <= self._stored:
                end = min(self.base, self._stored) + 1
                batch.delete_range(
                    prefix + self._stored_first.to_bytes(8, "big"), prefix + end.to_bytes(8, "big")
                )
            self._stored_first = Index(self.base + 1)
        for entry in self._recent[self._unwritten - self._recent_first :]:
            key = prefix + entry.index.to_bytes(8, "big")
            # The disk checks a large value by a digest of its own, so that entry's checksum leaves out the data.
            is_large = len(entry.data) >= self._disk.large_bytes
            put(key, (records.seal_large_entry if is_large else records.seal_entry)(key, entry))
        # Delete the entries that were truncated, and that no new ones have overwritten.
        if self.last < self._stored:
            batch.delete_range(
                prefix + (self.last + 1).to_bytes(8, "big"),
                prefix + (self._stored + 1).to_bytes(8, "big"),
            )
        self._stored = self.last
        self._unwritten = Index(self.last + 1)
        # Keep the last entry in memory: every append reads its term.
        if len(self._recent) > 1:
            self._recent, self._recent_first = self._recent[-1:], self.last


def _limit_size(entries: Iterable[Entry], bytes_max: int) -> list[Entry]:
    """Return the longest prefix of ``entries`` within ``bytes_max``, but at least one entry."""
    prefix: list[Entry] = []
    size = 0
    for entry in entries:
        size += len(entry.data) + ENTRY_OVERHEAD_BYTES
        if size > bytes_max and prefix:
            break
        prefix.append(entry)
    return prefix
