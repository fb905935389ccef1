"""Finds the run whose workflow code ends this node's process, for example by exhausting its memory.

When a node dies, another takes its runs over and replays them. So one such run would end all nodes in turn, again at
each start. A node therefore keeps a file in its data folder, and removes it when it stops cleanly. A process that finds
the file knows that the last one crashed, and from then on notes in it which run it is replaying. The file is mapped
into memory, so a note survives the process and needs no system call.

A *suspect* is a run that was noted when a process ended. A run that was noted in `CRASHES_MAX` crashes in a row is no
longer replayed, and is *parked*: it stops until an operator acts.

Two other things are noted in the same way:

- A *call* of application code outside a replay, such as a validator of a request. It is noted by a description. After
  `CRASHES_MAX` crashes, calls with that description are refused for the first `REFUSED_S` of the new process.
- A *job*. Code that is too slow for the event loop is aborted there, and started again in a thread. Several jobs can
  run during a crash, and nothing shows which was the cause, so all of them become suspects.
"""

from __future__ import annotations

import mmap
import os
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.owner.stalls import CRASH_REASON
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.machines.records.runs import Run

log = OwnLogger("raftoral.executor")

FILE: Final = "replaying"
CRASHES_MAX: Final = 2
SUSPECTS_MAX: Final = 14
JOBS_MAX: Final = 3
"""The number of jobs that a node runs at a time."""
REFUSED_S: Final = 600.0
HEAVY_S: Final = 0.05
"""A replay that takes this much CPU time is *heavy*. It stays noted for `SURVIVED_S` after its end, because a process
that has used too much memory may be killed a little later."""
SURVIVED_S: Final = 3.0
"""A suspect is cleared once the process has survived its replay by this long."""

_SLOT_BYTES: Final = 4_200
"""The file has slots of this size, which is enough for the longest run id. In order, they hold the current replay, the
last heavy one, the suspects and the jobs. Each has one line, such as ``1 0:0:3fa9c2d41b07 order-1``; see `_Note`."""
_CURRENT, _HEAVY, _SUSPECTS = range(3)
_JOBS: Final = _SUSPECTS + SUSPECTS_MAX
_SLOTS: Final = _JOBS + JOBS_MAX
_CALL: Final = "call"
"""The state in the note of a call, which has a description in place of the run id."""


class _Note(NamedTuple):
    """A run in a slot, with the number of ``crashes`` in which it was noted.

    ``state`` changes when the run is resumed, starts a new history or gets other code.
    """

    crashes: int
    state: str
    run_id: str


def _note_of(subject: Run | str) -> _Note:
    """Return a new note for a run, or for the description of a call."""
    if not isinstance(subject, str):
        return _Note(crashes=0, state=_state_of(subject), run_id=subject.id)
    # The description has names from a request, which may not have been checked yet. It must be one line, and leave room
    # in the slot for the other fields.
    description = subject.encode("unicode_escape").decode()[: _SLOT_BYTES - 100]
    return _Note(crashes=0, state=_CALL, run_id=description)


def _state_of(run: Run) -> str:
    """Return the number of the run's history, the time when it was last resumed, and the hash of its code."""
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
        """For each suspect that this process has replayed, when that was done."""
        self._heavy_at: float | None = None
        """When the slot of the heavy replay was written, unless it is empty."""
        self._opened_at = time.monotonic()
        self._free_job_slots = [*range(_JOBS, _SLOTS)]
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
        """Return why this node must not replay a run, or an empty string.

        The node that executes the run (``is_owner``) tries again after the run's state has changed, since an operator
        may have removed the cause.
        """
        note = self._suspects.get(run.id)
        if note is None or note.crashes < CRASHES_MAX:
            return ""
        if is_owner and note.state != _state_of(run):
            return ""
        return f"{CRASH_REASON}it was running in the last {note.crashes} crashes of one node"

    def refuses_call(self, description: str) -> bool:
        """Return whether a call would probably end this process."""
        note = self._suspects.get(_note_of(description).run_id)
        is_recent = time.monotonic() - self._opened_at < REFUSED_S
        return note is not None and note.crashes >= CRASHES_MAX and is_recent

    @contextmanager
    def noting(self, subject: Run | str, *, is_job: bool = False) -> Iterator[None]:
        """Note a run while its workflow code is running, or the description of a call during that call."""
        # The clock decides whether the code was heavy. A job runs in another thread, so this thread's CPU time would
        # not show it.
        clock = time.monotonic if is_job else time.thread_time
        note, started_at = _note_of(subject), clock()
        slot = self._free_job_slots.pop() if is_job else _CURRENT
        self._write(slot, note)
        # This code was first tried on the loop, and aborted for being slow. The process has survived only the part
        # before the abort, so a suspect must not be cleared for that.
        if is_job:
            self._survived_at.pop(note.run_id, None)
        try:
            yield
        finally:
            if clock() - started_at >= HEAVY_S:
                self._write(_HEAVY, note)
                self._heavy_at = time.monotonic()
            self._write(slot, None)
            if is_job:
                self._free_job_slots.append(slot)
            # A call is one block, so it has been survived in full. A replay may take many blocks, and its caller
            # reports the end with `replayed`.
            if note.state == _CALL:
                self.replayed(note.run_id)

    def replayed(self, run_id: str) -> None:
        """Record that a run's whole history was replayed. If it is a suspect, `tick` clears it a little later."""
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
        if self._map.closed:  # A cancelled job ends after the node has stopped.
            return
        data = b"\n" if note is None else f"{note.crashes} {note.state} {note.run_id}\n".encode()
        self._map[slot * _SLOT_BYTES : slot * _SLOT_BYTES + len(data)] = data


def _read_suspects(data: bytes) -> dict[str, _Note]:
    """Return the suspects in the file of a crashed process, counting that crash."""
    notes = [_read_note(data[at * _SLOT_BYTES :][:_SLOT_BYTES]) for at in range(_SLOTS)]
    suspects = {each.run_id: each for each in notes[_SUSPECTS:_JOBS] if each is not None}
    # What was running at the crash: the current replay or else the last heavy one, and all jobs.
    last_notes = notes[_CURRENT] or notes[_HEAVY], *notes[_JOBS:]
    running = {each.run_id: each for each in last_notes if each is not None}
    # Nothing was noted, so the crash had another cause. Crashes count only in a row, so clear the suspects that have
    # not reached the limit.
    if not running:
        return {run_id: each for run_id, each in suspects.items() if each.crashes >= CRASHES_MAX}
    for name, last in running.items():
        # A new suspect starts from the 0 crashes in its note. A known one is removed and added again, which moves it to
        # the end, among the most recent.
        earlier = suspects.pop(name, last)
        suspects[name] = last._replace(crashes=earlier.crashes + 1)
        log.error(
            "the last process of this node ended while it ran the %s",
            name if last.state == _CALL else f"workflow code of run {name}",
            extra={} if last.state == _CALL else {"run": name},
        )
    # Keep the most recent ones.
    return dict([*suspects.items()][-SUSPECTS_MAX:])


def _read_note(slot: bytes) -> _Note | None:
    """Decode a slot; None if it is empty, or was damaged by a power failure."""
    try:
        crashes, state, run_id = slot[: slot.index(b"\n")].decode().split(" ", 2)
        return _Note(int(crashes), state, run_id)
    except ValueError:
        return None
