"""Finds the damaged runs in a single node's copy of a group, and drops them for `raftoral.runtime.backup.recovery`.

A disk has corrupted the history of an order that completed last month, and a single node has no other replica.
Restoring a backup would lose all later work, for the sake of a run that is over. The node cannot skip the damage by
itself, since a state machine must never skip what other replicas would apply. So `raftoral recover` hides the keys of
such a run, and builds a new store from the rest. A run that has not ended is never dropped, nor one that its parent or
schedule could start again.

The store is only read. Every key outside the dropped runs must be readable, so nothing else can go missing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftoral.errors import CorruptionError
from raftoral.ids import RunId
from raftoral.kv import Overlay, prefix_end, scan_bounds
from raftoral.machines import keyspace
from raftoral.machines.records import runs
from raftoral.machines.runs import retention

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.storage.range_cache import StoredKeys


class DamagedRun(NamedTuple):
    """A run with unreadable data.

    ``about`` is its workflow and status. ``obstacle`` says why it cannot be dropped, and is empty if it can.
    """

    id: RunId
    about: str = ""
    obstacle: str = ""

    def __str__(self) -> str:
        text = f"run {self.id} ({self.about})" if self.about else f"run {self.id}"
        return f"{text} is damaged, and {self.obstacle}" if self.obstacle else f"{text} is damaged"


class Salvage:
    """The ``state`` of a Raft group that stores runs, as writes in memory on top of its stored keys."""

    def __init__(self, stored: StoredKeys) -> None:
        self._stored = _Masked(stored)
        # An `Overlay` reads through to the stored keys, and keeps its own writes in memory.
        self.state = Overlay(self._stored)
        self.damaged: list[DamagedRun] = []
        self.has_damage = False
        """Whether any damage was found, even if only in keys that were being deleted anyway."""

    def drop_damaged(self) -> None:
        """List the `damaged` runs, and drop those without an obstacle. Raises `CorruptionError` if damage remains."""
        if self._is_readable(b""):  # The empty prefix covers all keys.
            return
        self.has_damage = True
        # Deleting many keys of a run takes several log entries. Meanwhile `PARTIAL_DELETE` holds the prefix of those
        # keys.
        unfinished = self.state.get(keyspace.PARTIAL_DELETE)
        if unfinished is not None and not self._is_readable(unfinished):
            # The damage is in keys that were being deleted anyway, so hiding them loses nothing.
            self._stored.hide(unfinished)
        # The index of all runs has each id at the end of a key. A key with an empty id shows where the id starts.
        id_offset = len(keyspace.list_key(keyspace.EVERYTHING, 0, ""))
        listed = self.state.scan(keyspace.LISTS + keyspace.EVERYTHING)
        for run_id in [RunId(key[id_offset:].decode()) for key, _ in listed]:
            if not self._is_readable(keyspace.run_prefix(run_id)):
                self.damaged.append(self._drop(run_id))
        # This raises if damage is left: in a run that could not be dropped, or outside all runs.
        self._read(b"")

    def _drop(self, run_id: RunId) -> DamagedRun:
        """Drop one damaged run if that is safe, and describe it either way."""
        try:
            run = runs.find(self.state, run_id)
        except CorruptionError:
            run = None
        if run is None:
            return DamagedRun(run_id, obstacle="its record cannot be read")
        about = f"{run.name}, {run.status}"
        if run.live:
            return DamagedRun(run_id, about, obstacle="it has not ended")
        if run.is_referenced:
            return DamagedRun(run_id, about, obstacle="its parent or schedule could start it again")
        self._stored.hide(keyspace.run_prefix(run_id))
        # The run's own keys are now hidden. Remove it from the indexes too.
        retention.drop_unreadable(self.state, run)
        return DamagedRun(run_id, about)

    def _read(self, prefix: bytes) -> None:
        """Read all stored keys with this prefix, so that any damage among them raises `CorruptionError`."""
        for _ in self._stored.scan(prefix):
            pass

    def _is_readable(self, prefix: bytes) -> bool:
        try:
            self._read(prefix)
        except CorruptionError:
            return False
        return True


class _Masked:
    """A `Reader` of stored keys that skips some prefixes. It does not read those at all, since that would raise."""

    def __init__(self, stored: StoredKeys) -> None:
        self._stored = stored
        self._hidden: tuple[bytes, ...] = ()

    def hide(self, prefix: bytes) -> None:
        self._hidden = tuple(sorted((*self._hidden, prefix)))

    def get(self, key: bytes) -> bytes | None:
        return None if key.startswith(self._hidden) else self._stored.get(key)

    def scan(
        self, prefix: bytes, start: bytes = b"", *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        ranges = [*self._visible(*scan_bounds(prefix, start, reverse=reverse))]
        for low, high in reversed(ranges) if reverse else ranges:
            if high is None or low < high:
                yield from self._stored.between(low, high, reverse=reverse)

    def _visible(self, low: bytes, high: bytes | None) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the pieces of the range from ``low`` to ``high`` that lie between the hidden prefixes.

        Some may be empty. A ``high`` of None means no upper bound.
        """
        for prefix in self._hidden:
            yield low, prefix if high is None else min(prefix, high)
            end = prefix_end(prefix)
            assert end is not None, "the keys of a run start with a letter"
            low = max(low, end)
        yield low, high
