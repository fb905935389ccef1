"""The Raft log: stored entries followed by an unstable tail in memory.

`RaftLog` tracks the `committed`, `applied` and `stable` indexes. It never writes: the host stores the entries of
each `Ready` and reports back through `stored_to`. Recent entries stay in memory after they are stored and
applied, so that sending them to a follower needs no disk read.

Invariant: a committed entry is never replaced.

Source: Raft paper, sections 5.3 and 5.4; thesis section 10.2.1.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from raftoral.errors import CorruptionError
from raftoral.ids import Index, Term
from raftoral.raft.messages import NUMBER_MAX, Entry, EntryKind

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftoral.raft.messages import ConfState, HardState, Snapshot

NO_LIMIT: Final = NUMBER_MAX
ENTRY_OVERHEAD_BYTES: Final = 16
"""Bytes that each entry counts towards size limits, in addition to its data."""


class CompactedError(LookupError):
    """The entry was compacted into a snapshot."""


class MissingError(LookupError):
    """The index is past the end of the log."""


class SnapshotNotReadyError(LookupError):
    """The snapshot is temporarily unavailable; retry later."""


class LogReader(Protocol):
    """Read access to one group's stored log. Appended entries must be readable immediately."""

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the stored hard state, and the configuration as of the applied index."""
        ...

    def first_index(self) -> Index:
        """Return the first index that has not been compacted, even if the log is empty."""
        ...

    def last_index(self) -> Index:
        """Return the last index, or ``first_index() - 1`` if the log is empty."""
        ...

    def term(self, index: Index) -> Term:
        """Return the term of the entry at ``index``, from ``first_index - 1`` to the last.

        Raises `CompactedError` below that and `MissingError` above.
        """
        ...

    def entries(self, low: Index, high: Index, bytes_max: int) -> Sequence[Entry]:
        """Return the entries in [low, high), limited to ``bytes_max`` of data but at least one.

        Raises `CompactedError` if ``low`` is before the first index, and `MissingError` if ``high - 1`` is after
        the last.
        """
        ...

    def snapshot(self) -> Snapshot:
        """Return the newest snapshot, with or without its data. May raise `SnapshotNotReadyError`."""
        ...


class RaftLog:
    """The complete log of one group: a reader for the stored part, plus the tail in memory.

    ``applied`` is the last index that the state machine has applied. ``kept_bytes_max`` limits the size of the
    stored and applied entries that stay in memory. With ``stored_only``, an entry is not applied until it is on
    the local disk; this matters only if `Ready` batches are pipelined.

    ``handed`` and ``applying`` are like `stable` and `applied`, but include the entries of `Ready` batches that
    are still being processed.
    """

    __slots__ = (
        "_kept",
        "_kept_bytes",
        "_kept_bytes_max",
        "_kept_first",
        "_reader",
        "_stored_only",
        "_waits",
        "applied",
        "applying",
        "applying_bytes",
        "committed",
        "handed",
        "last",
        "pending_snapshot",
        "snapshot_handed",
        "stable",
    )

    def __init__(
        self, reader: LogReader, applied: Index, kept_bytes_max: int, *, stored_only: bool = False
    ) -> None:
        self._reader = reader
        self._stored_only = stored_only
        self.applied: Index = Index(max(applied, reader.first_index() - 1))
        self.applying: Index = self.applied
        self.applying_bytes = 0
        self._waits = False
        """Whether the entry after `applying` is too large to be applied along with those in flight."""
        self.committed: Index = self.applied
        self.last: Index = reader.last_index()
        self.stable: Index = self.last
        self.handed: Index = self.last
        self.pending_snapshot: Snapshot | None = None
        self.snapshot_handed = False
        # The entries from _kept_first to `last`, in order. Those after `stable` exist only here.
        self._kept: list[Entry] = []
        self._kept_first: Index = Index(self.last + 1)
        self._kept_bytes = 0
        self._kept_bytes_max = kept_bytes_max
        if self.applied > self.last:
            raise CorruptionError(
                f"the state machine has applied entry {self.applied}, the log ends at {self.last}"
            )

    # -------------------------------------------------------------- reading
    def first_index(self) -> Index:
        """Return the first index that has not been compacted."""
        if self.pending_snapshot is not None:
            return Index(self.pending_snapshot.meta.index + 1)
        return self._reader.first_index()

    def term(self, index: Index) -> Term:
        """Return the term at ``index``. Raises `CompactedError` or `MissingError` outside the log."""
        if self._kept_first <= index <= self.last:
            return self._kept[index - self._kept_first].term
        if index > self.last:
            raise MissingError(index)
        if self.pending_snapshot is not None:
            meta = self.pending_snapshot.meta
            if index == meta.index:
                return meta.term
            raise CompactedError(index)
        return self._reader.term(index)

    def term_or_zero(self, index: Index) -> Term:
        """Return the term at ``index``, or 0 where it is not known."""
        try:
            return self.term(index)
        except LookupError:
            return Term(0)

    @property
    def last_term(self) -> Term:
        """The term of the last entry, or of the snapshot if the log is empty."""
        return self._kept[-1].term if self._kept else self.term(self.last)

    def matches(self, index: Index, term: Term) -> bool:
        """Whether the entry at ``index`` is known and has this term."""
        try:
            return self.term(index) == term
        except LookupError:
            return False

    def is_up_to_date(self, index: Index, term: Term) -> bool:
        """Whether a log ending at (index, term) is at least as up to date as this one (5.4.1)."""
        own = self.last_term
        return term > own or (term == own and index >= self.last)

    def find_conflict_by_term(self, index: Index, term: Term) -> tuple[Index, Term]:
        """Return the last index up to ``index`` whose term is at most ``term``, and that index's term.

        Logs that differ at an index differ from the first entry of that term onwards, so they cannot match at an
        entry with a higher term. The returned term is 0 if the index was compacted.
        """
        while index > 0:
            try:
                own = self.term(index)
            except LookupError:
                return index, Term(0)
            if own <= term:
                return index, own
            index = Index(index - 1)
        return index, Term(0)

    def slice(self, low: Index, high: Index, bytes_max: int) -> Sequence[Entry]:
        """Return the entries in [low, high), limited to ``bytes_max`` but at least one.

        Raises `CompactedError` or `MissingError` if ``low`` or ``high`` is outside the log.
        """
        if low >= high:
            return ()
        if high > self.last + 1:
            raise MissingError(high - 1)
        if low >= self._kept_first:
            begin = low - self._kept_first
            if high == low + 1:
                return (self._kept[begin],)
            return _cut(self._kept[begin : high - self._kept_first], bytes_max)
        if low < self.first_index():
            raise CompactedError(low)
        stored = self._reader.entries(low, Index(min(high, self._kept_first)), bytes_max)
        if low + len(stored) < self._kept_first or high <= self._kept_first:
            return stored
        return _cut((*stored, *self._kept[: high - self._kept_first]), bytes_max)

    def unstable(self) -> tuple[Entry, ...]:
        """Return the entries that are neither stored nor being written."""
        return tuple(self._kept[self.handed + 1 - self._kept_first :])

    def appliable(self, bytes_max: int) -> Index:
        """Return the last index that may be applied now, or `applying` if there is nothing to apply.

        Applying pauses while a snapshot is pending, and while the entries in flight reach ``bytes_max`` or the
        next entry would exceed it.
        """
        if self.pending_snapshot is not None or self._waits:
            return self.applying
        if 0 < bytes_max <= self.applying_bytes:
            return self.applying
        return max(self._ripe(), self.applying)

    def _ripe(self) -> Index:
        """Return the last index that may be applied, ignoring size limits."""
        return min(self.committed, self.stable) if self._stored_only else self.committed

    def next_committed(self, bytes_max: int) -> Sequence[Entry]:
        """Return the next entries to apply, up to `appliable` and ``bytes_max``, at least one."""
        if self.committed == self.applying:
            return ()
        high = Index(self.appliable(bytes_max) + 1)
        return self.slice(Index(self.applying + 1), high, bytes_max - self.applying_bytes)

    def has_unapplied_conf_change(self) -> bool:
        """Whether the log has a committed membership change that is not applied yet."""
        low, high = Index(self.applied + 1), Index(self.committed + 1)
        while low < high:
            page = self.slice(low, high, 1 << 20)
            if any(entry.kind is EntryKind.CONF for entry in page):
                return True
            low = Index(low + len(page))
        return False

    def snapshot(self) -> Snapshot:
        """Return the snapshot to send to a follower that needs compacted entries."""
        if self.pending_snapshot is not None:
            return self.pending_snapshot
        return self._reader.snapshot()

    # -------------------------------------------------------------- appending
    def append(self, entry: Entry) -> None:
        """Append ``entry`` to the log."""
        self._kept.append(entry)
        self._kept_bytes += len(entry.data) + ENTRY_OVERHEAD_BYTES
        self.last = entry.index

    def maybe_append(
        self, prev_index: Index, prev_term: Term, entries: tuple[Entry, ...], commit: Index
    ) -> Index | None:
        """Append a leader's entries if the log matches at ``prev_index``.

        Entries that are already present are skipped. The first conflicting entry replaces everything from its
        index onwards. The commit index advances to ``commit``, but not past the last of ``entries``.

        Returns the index of the last of ``entries``, or None if the log does not match.
        """
        if not self.matches(prev_index, prev_term):
            return None
        last_new = Index(prev_index + len(entries))
        if prev_index < self.last:
            entries = self._new_part(entries)
        if entries:
            self._replace_from(entries)
        if commit > self.committed:
            self.commit_to(Index(min(commit, last_new)))
        return last_new

    def commit_to(self, index: Index) -> None:
        """Advance `committed` to ``index``. A lower index is ignored."""
        if index <= self.committed:
            return
        if index > self.last:
            raise CorruptionError(
                f"entry {index} is committed, but this log ends at {self.last}: entries that this node "
                "had acknowledged are gone from its disk, as if that were an older copy. Remove the node "
                "from the cluster, and let it join with an empty data folder"
            )
        self.committed = index

    def restore(self, snapshot: Snapshot) -> None:
        """Discard all entries in favour of ``snapshot``, which stays pending until it is installed."""
        index = snapshot.meta.index
        self.pending_snapshot, self.snapshot_handed = snapshot, False
        self._kept, self._kept_bytes, self._kept_first = [], 0, Index(index + 1)
        self.committed = self.last = self.stable = self.handed = index

    @property
    def storage_is_ahead(self) -> bool:
        """Whether the storage already holds a snapshot that is newer than the applied index."""
        return self._reader.first_index() - 1 > self.applied

    # -------------------------------------------------------------- feedback from the host
    def hand_out(self, committed: Sequence[Entry]) -> None:
        """Record that a `Ready` now holds all unstable entries, and ``committed`` for applying."""
        self.handed = self.last
        self.snapshot_handed = self.pending_snapshot is not None
        if committed:
            self.applying = committed[-1].index
            if self._stored_only:
                self.applying_bytes += _size(committed)
                self._waits = self.applying < self._ripe()

    def stored_to(self, index: Index, term: Term) -> None:
        """Mark the entries up to ``index`` as stable, unless they have been replaced since."""
        if index > self.stable and self.matches(index, term):
            self.stable = index
            self.handed = max(self.handed, index)

    def snapshot_installed(self, index: Index) -> None:
        """Record that the snapshot at ``index`` is on disk and in the state machine."""
        pending = self.pending_snapshot
        if pending is not None and pending.meta.index == index:
            self.pending_snapshot, self.snapshot_handed = None, False
        self.applied = max(self.applied, index)
        self.applying = max(self.applying, index)

    def applied_to(self, index: Index, size: int = 0) -> None:
        """Advance the applied index to ``index`` and evict old entries from memory.

        ``size`` is the size in bytes of the newly applied entries.
        """
        assert self.applied <= index <= self.committed, (self.applied, index, self.committed)
        self.applied = index
        self._waits = False
        if index < self.applying:
            self.applying_bytes = max(0, self.applying_bytes - size)
        else:
            self.applying, self.applying_bytes = index, 0
        if self._kept_bytes <= self._kept_bytes_max:
            return
        free = min(index, self.stable) + 1 - self._kept_first
        count = 0
        # Evict an extra eighth, so that most calls have nothing to evict.
        while count < free and 8 * self._kept_bytes > 7 * self._kept_bytes_max:
            self._kept_bytes -= len(self._kept[count].data) + ENTRY_OVERHEAD_BYTES
            count += 1
        if count:
            del self._kept[:count]
            self._kept_first = Index(self._kept_first + count)

    def _new_part(self, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
        for at, entry in enumerate(entries):
            if not self.matches(entry.index, entry.term):
                return entries[at:]
        return ()

    def _replace_from(self, entries: tuple[Entry, ...]) -> None:
        index = entries[0].index
        if index <= self.last:
            self._cut_off(index)
        self._kept += entries
        self._kept_bytes += _size(entries)
        self.last = entries[-1].index

    def _cut_off(self, index: Index) -> None:
        """Discard the entries from ``index`` onwards."""
        if index <= self.committed:
            raise CorruptionError(f"a leader replaces entry {index}, which is committed")
        if index < self._kept_first:
            self._kept, self._kept_bytes, self._kept_first = [], 0, index
        else:
            at = index - self._kept_first
            self._kept_bytes -= _size(self._kept[at:])
            del self._kept[at:]
        self.stable = Index(min(self.stable, index - 1))
        self.handed = Index(min(self.handed, index - 1))


def _cut(entries: Iterable[Entry], bytes_max: int) -> tuple[Entry, ...]:
    """Return the longest prefix of ``entries`` within ``bytes_max``, but at least one entry."""
    taken: list[Entry] = []
    room = bytes_max
    for entry in entries:
        room -= len(entry.data) + ENTRY_OVERHEAD_BYTES
        if room < 0 and taken:
            break
        taken.append(entry)
    return tuple(taken)


def _size(entries: Sequence[Entry]) -> int:
    size = 0
    for entry in entries:
        size += len(entry.data) + ENTRY_OVERHEAD_BYTES
    return size
