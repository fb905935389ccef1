"""Finds the run whose workflow code ends this node's process, for example by exhausting its memory.

Every member of a group replays every run, so one such run would end all nodes, again at each start. A node therefore
keeps a file in its data folder, and removes it when it stops cleanly. A process that finds the file knows that the last
one crashed, and from then on notes in it which run it is replaying. The file is mapped into memory, so a note
survives the process and needs no system call.

A *suspect* is a run that was noted when a process ended. A run that was noted in `CRASHES_MAX` crashes in a row is no
longer replayed, and its owner parks it.
"""

from __future__ import annotations

import logging
import mmap
import os
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.owner.stalls import CRASH_REASON

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.machines.records.runs import Run

log = logging.getLogger("raftoral.executor")

FILE: Final = "replaying"
CRASHES_MAX: Final = 2
SUSPECTS_MAX: Final = 14
HEAVY_S: Final = 0.05
"""A replay that takes this much CPU time stays noted for `SURVIVED_S`, because a process may be killed a bit later."""
SURVIVED_S: Final = 3.0
"""A suspect is cleared once the process has survived its replay by this long."""

_SLOT_BYTES: Final = 4_200
"""Enough for the longest run id. The slots hold the current replay, the last heavy one, and then the suspects."""
_CURRENT, _HEAVY, _SUSPECTS = range(3)
_SLOTS: Final = _SUSPECTS + SUSPECTS_MAX


class _Note(NamedTuple):
    """A run in a slot. ``state`` changes when the run is resumed, restarts or gets other code."""

    crashes: int
    state: str
    run_id: str


def _state_of(run: Run) -> str:
    return f"{run.generation}:{run.resumed_at}:{run.meaning_hash[:12]}"


class ReplayCrashes:
    """The notes of one process in a data folder. Call all methods on the node's loop."""

    def __init__(self, folder: str) -> None:
        """Read the last process's notes, and start new ones. Raises `OSError` if the file cannot be written."""
        self._path = Path(folder) / FILE
        self.has_crashed = self._path.exists()
        """Whether the last process did not stop cleanly. Only then must replays be noted."""
        self._suspects = _read_suspects(self._path.read_bytes()) if self.has_crashed else {}
        self._survived_at: dict[str, float] = {}
        self._heavy_at: float | None = None
        file = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            # Allocate the blocks now: on a full disk, writing to the map would end the process.
            os.pwrite(file, bytes(_SLOTS * _SLOT_BYTES), 0)
            if os.fstat(file).st_size < _SLOTS * _SLOT_BYTES:
                raise OSError(f"no space for {self._path}")
            self._map = mmap.mmap(file, _SLOTS * _SLOT_BYTES)
        finally:
            os.close(file)
        self._store_suspects()

    def refusal(self, run: Run, *, is_owner: bool) -> str:
        """Return why this node must not replay a run, or an empty string. The owner tries again after a change."""
        note = self._suspects.get(run.id)
        if (
            note is None
            or note.crashes < CRASHES_MAX
            or (is_owner and note.state != _state_of(run))
        ):
            return ""
        return f"{CRASH_REASON}it was running in the last {note.crashes} crashes of one node"

    @contextmanager
    def noting(self, run: Run) -> Iterator[None]:
        """Note a run while its workflow code is running."""
        note, started_at = _Note(0, _state_of(run), run.id), time.thread_time()
        self._write(_CURRENT, note)
        try:
            yield
        finally:
            if time.thread_time() - started_at >= HEAVY_S:
                self._write(_HEAVY, note)
                self._heavy_at = time.monotonic()
            self._write(_CURRENT, None)

    def replayed(self, run_id: str) -> None:
        """Record that a run's whole history was replayed."""
        if run_id in self._suspects:
            self._survived_at.setdefault(run_id, time.monotonic())

    def tick(self, now: float) -> None:
        """Drop the notes about replays that the process has survived. ``now`` is the monotonic time."""
        if self._heavy_at is not None and now - self._heavy_at > SURVIVED_S:
            self._heavy_at = None
            self._write(_HEAVY, None)
        for run_id in [each for each, at in self._survived_at.items() if now - at > SURVIVED_S]:
            del self._survived_at[run_id], self._suspects[run_id]
            self._store_suspects()

    def close(self) -> None:
        """Remove the file, because this process has not crashed."""
        self._map.close()
        with suppress(OSError):
            self._path.unlink()

    def _store_suspects(self) -> None:
        notes = [*self._suspects.values()]
        for number in range(SUSPECTS_MAX):
            self._write(_SUSPECTS + number, notes[number] if number < len(notes) else None)

    def _write(self, slot: int, note: _Note | None) -> None:
        data = b"\n" if note is None else f"{note.crashes} {note.state} {note.run_id}\n".encode()
        self._map[slot * _SLOT_BYTES : slot * _SLOT_BYTES + len(data)] = data


def _read_suspects(data: bytes) -> dict[str, _Note]:
    """Return the suspects in the file of a crashed process, counting that crash."""
    current, heavy, *earlier = (
        _read_note(data[at * _SLOT_BYTES :][:_SLOT_BYTES]) for at in range(_SLOTS)
    )
    suspects = {each.run_id: each for each in earlier if each is not None}
    if (last := current or heavy) is None:  # That crash had another cause.
        return {run_id: each for run_id, each in suspects.items() if each.crashes >= CRASHES_MAX}
    before = suspects.pop(last.run_id, last)
    suspects[last.run_id] = last._replace(crashes=before.crashes + 1)
    log.error(
        "the last process of this node ended while it ran the workflow code of run %s",
        last.run_id,
        extra={"run": last.run_id},
    )
    return dict([*suspects.items()][-SUSPECTS_MAX:])


def _read_note(slot: bytes) -> _Note | None:
    """Decode a slot; None if it is empty, or was damaged by a power failure."""
    try:
        crashes, state, run_id = slot[: slot.index(b"\n")].decode().split(" ", 2)
        return _Note(int(crashes), state, run_id)
    except ValueError:
        return None
