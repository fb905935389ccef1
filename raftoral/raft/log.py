"""The Raft log: stored entries followed by an unstable tail in memory.

`RaftLog` tracks the `committed`, `applied` and `stable` indexes. It never writes: the host stores the entries of
each `Ready` and reports back through `stored_to`. Recent entries stay in memory after they are stored and
applied, so that sending them to a follower needs no disk read.

The *host* is the code that does this member's I/O, and a `Ready` is one batch of work for it. An entry is *stable*
once the host has reported it stored, and *offered* once it has been handed out in a `Ready`.

An entry passes these indexes in turn, although it may be committed before it is stable here::

    last        it is appended in memory
    offered     it is in a `Ready`, for the host to store
    stable      the host has stored it
    committed   a majority has stored it
    applying    it is in a `Ready`, for the host to apply
    applied     the state machine has applied it

The entries that are *in flight* are those between ``applied`` and ``applying``. Their size is counted only with
``stored_only``, the mode for a host that takes the next `Ready` before it has finished the previous one.

*Compacted* entries are those that were deleted from the start of the log, because a snapshot covers them.

Invariant: a committed entry is never replaced.

Source: Raft paper, sections 5.3 and 5.4; thesis section 10.2.1.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from raftoral.errors import CorruptionError
from raftoral.ids import Index, Term
from raftoral.raft.messages import Entry, EntryKind

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftoral.raft.messages import ConfState, HardState, Snapshot

ENTRY_OVERHEAD_BYTES: Final = 16
"""Bytes that each entry counts towards size limits, in addition to its data."""


class LogsDisagree(CorruptionError):
    """This node or its leader has lost committed entries. The runtime adds what to do."""


class OlderCopy(LogsDisagree):
    """This node has lost entries that it had acknowledged."""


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
    the local disk. This matters only if the host takes a `Ready` while it still stores the previous one.

    ``offered`` and ``applying`` are like `stable` and `applied`, but include the entries of `Ready` batches that
    are still being processed.
    """

    __slots__ = (
        "_apply_paused",
        "_entries",
        "_entries_bytes",
        "_entries_first",
        "_kept_bytes_max",
        "_reader",
        "_stored_only",
        "applied",
        "applying",
        "applying_bytes",
        "committed",
        "last",
        "offered",
        "pending_snapshot",
        "snapshot_offered",
        "stable",
    )

    def __init__(
        self, reader: LogReader, applied: Index, kept_bytes_max: int, *, stored_only: bool = False
    ) -> None:
        self._reader = reader
        self._stored_only = stored_only
        # Compacted entries are in a snapshot, and so count as applied.
        self.applied: Index = Index(max(applied, reader.first_index() - 1))
        self.applying: Index = self.applied
        self.applying_bytes = 0
        """With ``stored_only``, the size of the entries that were handed out for applying and are not applied yet."""
        self._apply_paused = False
        """Whether the entry after `applying` is too large to be applied along with those in flight."""
        self.committed: Index = self.applied
        self.last: Index = reader.last_index()
        self.stable: Index = self.last
        self.offered: Index = self.last
        self.pending_snapshot: Snapshot | None = None
        """A snapshot from the leader that has replaced the log, until the host reports it installed."""
        self.snapshot_offered = False
        """Whether a `Ready` has handed the `pending_snapshot` to the host."""
        # The entries from `_entries_first` to `last`, in order. Those after `stable` exist only here.
        self._entries: list[Entry] = []
        self._entries_first: Index = Index(self.last + 1)
        self._entries_bytes = 0
        self._kept_bytes_max = kept_bytes_max
        if self.applied > self.last:
            raise CorruptionError(
                f"the state machine has applied entry {self.applied}, but the log ends at {self.last}"
            )

    # -------------------------------------------------------------- reading
    def first_index(self) -> Index:
        """Return the first index that has not been compacted."""
        if self.pending_snapshot is not None:
            return Index(self.pending_snapshot.meta.index + 1)
        return self._reader.first_index()

    def term(self, index: Index) -> Term:
        """Return the term at ``index``. Raises `CompactedError` or `MissingError` outside the log."""
        if self._entries_first <= index <= self.last:
            return self._entries[index - self._entries_first].term
        if index > self.last:
            raise MissingError(index)
        # The stored log is about to be replaced by the snapshot, so its terms no longer count.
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
        return self._entries[-1].term if self._entries else self.term(self.last)

    def matches(self, index: Index, term: Term) -> bool:
        """Whether the entry at ``index`` is known and has this term."""
        try:
            return self.term(index) == term
        except LookupError:
            return False

    def is_up_to_date(self, index: Index, term: Term) -> bool:
        """Whether a log ending at (index, term) is at least as up to date as this one (5.4.1)."""
        local_term = self.last_term
        return term > local_term or (term == local_term and index >= self.last)

    def find_conflict_by_term(self, index: Index, term: Term) -> tuple[Index, Term]:
        """Return the last index up to ``index`` whose term is at most ``term``, and that index's term.

        After a rejected append, this finds where two logs may still match. The other log has ``term`` at ``index``, and
        terms never decrease along a log. So none of our entries with a higher term can match it. If ours has the terms
        1 1 4 4 and the other has term 2 at index 4, the result is index 2 with term 1.

        The returned term is 0 if the index was compacted.
        """
        while index > 0:
            try:
                local_term = self.term(index)
            except LookupError:
                return index, Term(0)
            if local_term <= term:
                return index, local_term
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
        if low >= self._entries_first:
            offset = low - self._entries_first
            # A fast path: one entry needs no check of its size.
            if high == low + 1:
                return (self._entries[offset],)
            return _limit_size(self._entries[offset : high - self._entries_first], bytes_max)
        if low < self.first_index():
            raise CompactedError(low)
        # The range starts before the entries in memory, so read its first part from the disk.
        stored = self._reader.entries(low, Index(min(high, self._entries_first)), bytes_max)
        # Either the size limit has ended that part early, or the range does not reach the entries in memory.
        if low + len(stored) < self._entries_first or high <= self._entries_first:
            return stored
        return _limit_size((*stored, *self._entries[: high - self._entries_first]), bytes_max)

    def unstable(self) -> tuple[Entry, ...]:
        """Return the entries that are neither stored nor being written."""
        # `_entries[0]` has the index `_entries_first`, so this starts at the entry after `offered`.
        return tuple(self._entries[self.offered + 1 - self._entries_first :])

    def appliable(self, bytes_max: int) -> Index:
        """Return the last index that may be applied now, or `applying` if there is nothing to apply.

        Applying pauses while a snapshot is pending, and while the entries in flight reach ``bytes_max`` or the
        next entry would exceed it.
        """
        if self.pending_snapshot is not None or self._apply_paused:
            return self.applying
        # The entries in flight have used up the limit.
        if 0 < bytes_max <= self.applying_bytes:
            return self.applying
        return max(self._apply_limit(), self.applying)

    def _apply_limit(self) -> Index:
        """Return the last index that may be applied, ignoring size limits."""
        return min(self.committed, self.stable) if self._stored_only else self.committed

    def next_committed(self, bytes_max: int) -> Sequence[Entry]:
        """Return the next entries to apply, up to `appliable` and ``bytes_max``, at least one."""
        if self.committed == self.applying:
            return ()
        high = Index(self.appliable(bytes_max) + 1)
        # The entries in flight count against the limit.
        return self.slice(Index(self.applying + 1), high, bytes_max - self.applying_bytes)

    def has_unapplied_conf_change(self) -> bool:
        """Whether the log has a committed membership change that is not applied yet."""
        low, high = Index(self.applied + 1), Index(self.committed + 1)
        while low < high:
            # Read 1 MiB at a time, so that a long backlog is not loaded at once.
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
        self._entries.append(entry)
        self._entries_bytes += len(entry.data) + ENTRY_OVERHEAD_BYTES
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
        # The entries overlap this log. Skip those that it has, or a late copy of an earlier append would cut off the
        # entries that have followed.
        if prev_index < self.last:
            entries = self._skip_matching(entries)
        if entries:
            self._replace_from(entries)
        # Our entries after `last_new` were not compared with the leader's, so they may not be the committed ones.
        if commit > self.committed:
            self.commit_to(Index(min(commit, last_new)))
        return last_new

    def commit_to(self, index: Index) -> None:
        """Advance `committed` to ``index``. A lower index is ignored."""
        if index <= self.committed:
            return
        if index > self.last:
            raise OlderCopy(
                f"entry {index} is committed, but this log ends at {self.last}: entries that this node had "
                "acknowledged are gone from its disk, which may be an older copy"
            )
        self.committed = index

    def restore(self, snapshot: Snapshot) -> None:
        """Discard all entries in favour of ``snapshot``, which stays pending until it is installed."""
        index = snapshot.meta.index
        self.pending_snapshot, self.snapshot_offered = snapshot, False
        self._entries, self._entries_bytes, self._entries_first = [], 0, Index(index + 1)
        # `applied` and `applying` follow only in `snapshot_installed`.
        self.committed = self.last = self.stable = self.offered = index

    @property
    def storage_is_ahead(self) -> bool:
        """Whether the storage already holds a snapshot that is newer than the applied index.

        That happens because a streamed snapshot is written to the storage before its message reaches this member.
        """
        return self._reader.first_index() - 1 > self.applied

    # -------------------------------------------------------------- feedback from the host
    def mark_offered(self, committed: Sequence[Entry]) -> None:
        """Record that a `Ready` now holds all unstable entries, and ``committed`` for applying."""
        self.offered = self.last
        self.snapshot_offered = self.pending_snapshot is not None
        if committed:
            self.applying = committed[-1].index
            if self._stored_only:
                self.applying_bytes += _size(committed)
                # If more entries could be applied, the size limit has left them out. They wait for `applied_to`.
                self._apply_paused = self.applying < self._apply_limit()

    def stored_to(self, index: Index, term: Term) -> None:
        """Mark the entries up to ``index`` as stable, unless they have been replaced since."""
        # While the host was storing, a new leader may have replaced the entry at `index`. Its term then differs, and
        # the replacement is not stored yet.
        if index > self.stable and self.matches(index, term):
            self.stable = index
            self.offered = max(self.offered, index)

    def snapshot_installed(self, index: Index) -> None:
        """Record that the snapshot at ``index`` is on disk and in the state machine."""
        pending = self.pending_snapshot
        # A newer snapshot may have arrived during the installation. That one stays pending.
        if pending is not None and pending.meta.index == index:
            self.pending_snapshot, self.snapshot_offered = None, False
        self.applied = max(self.applied, index)
        self.applying = max(self.applying, index)

    def applied_to(self, index: Index, size: int = 0) -> None:
        """Advance the applied index to ``index`` and evict old entries from memory.

        ``size`` is the size in bytes of the newly applied entries.
        """
        assert self.applied <= index <= self.committed, (self.applied, index, self.committed)
        self.applied = index
        self._apply_paused = False
        # `applying` is ahead while the host is still applying a later `Ready`.
        if index < self.applying:
            self.applying_bytes = max(0, self.applying_bytes - size)
        else:
            self.applying, self.applying_bytes = index, 0
        if self._entries_bytes <= self._kept_bytes_max:
            return
        # An entry may leave memory once it is both applied and stored.
        evictable = min(index, self.stable) + 1 - self._entries_first
        count = 0
        # Evict an extra eighth, so that most calls have nothing to evict.
        while count < evictable and 8 * self._entries_bytes > 7 * self._kept_bytes_max:
            self._entries_bytes -= len(self._entries[count].data) + ENTRY_OVERHEAD_BYTES
            count += 1
        if count:
            del self._entries[:count]
            self._entries_first = Index(self._entries_first + count)

    def _skip_matching(self, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
        """Return ``entries`` from the first one that the log does not already hold."""
        for offset, entry in enumerate(entries):
            if not self.matches(entry.index, entry.term):
                return entries[offset:]
        return ()

    def _replace_from(self, entries: tuple[Entry, ...]) -> None:
        """Append ``entries``, first discarding any existing entries at or after their first index."""
        index = entries[0].index
        if index <= self.last:
            self._truncate(index)
        self._entries += entries
        self._entries_bytes += _size(entries)
        self.last = entries[-1].index

    def _truncate(self, index: Index) -> None:
        """Discard the entries from ``index`` onwards."""
        if index <= self.committed:
            raise CorruptionError(f"the leader tried to replace entry {index}, which is committed")
        # The cut is before the entries in memory, so all of them go. The stored entries from `index` on are ignored
        # from here on, and are overwritten when the host stores their replacements.
        if index < self._entries_first:
            self._entries, self._entries_bytes, self._entries_first = [], 0, index
        else:
            offset = index - self._entries_first
            self._entries_bytes -= _size(self._entries[offset:])
            del self._entries[offset:]
        self.stable = Index(min(self.stable, index - 1))
        self.offered = Index(min(self.offered, index - 1))


def _limit_size(entries: Iterable[Entry], bytes_max: int) -> tuple[Entry, ...]:
    """Return the longest prefix of ``entries`` within ``bytes_max``, but at least one entry."""
    selected: list[Entry] = []
    remaining = bytes_max
    for entry in entries:
        remaining -= len(entry.data) + ENTRY_OVERHEAD_BYTES
        if remaining < 0 and selected:
            break
        selected.append(entry)
    return tuple(selected)


def _size(entries: Sequence[Entry]) -> int:
    """Return the bytes that ``entries`` count towards size limits."""
    size = 0
    for entry in entries:
        size += len(entry.data) + ENTRY_OVERHEAD_BYTES
    return size
