"""The ledger of the drill, and what it proves.

Clients, activities and the operator append lines of words to one file. Each line is one write, so their order is the
order in which things happened, across all processes.

    acknowledged RUN          a client's start has returned
    paused RUN, resuming RUN  a pause has returned; a resume is about to be sent
    begin RUN PID             an activity begins, in this process
    end RUN PID, cut RUN PID  it returns; it is cancelled
    stopping PID, exited PID  the operator sends SIGTERM; the process is gone
    backup, restore           the last backup begins; the restored cluster starts
"""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

ONCE = ("pay", "approved")
"""The kinds of runs whose step is `at_most_once`."""

LIMITS = {"queued": 2, "throttled": 3}
"""How many steps may be under way: `queued` runs wait in a queue, and so does the step of `throttled` ones."""


def kind_of(run: str) -> str:
    """Return the first part of a run's id, which says what the run does."""
    return run.partition("-")[0]


class Ledger:
    """The file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def write(self, *words: object) -> None:
        """Append a line."""
        os.write(self._file, " ".join(map(str, words)).encode() + b"\n")

    def read(self) -> Audit:
        """Return what all lines so far show."""
        return audit(self.path.read_text().split("\n")[:-1])

    def close(self) -> None:
        """Close the file."""
        os.close(self._file)


@dataclass
class Audit:
    """What a ledger shows. The last three lists have a sentence for each violation."""

    acknowledged: set[str] = field(default_factory=set)
    backed_up: set[str] = field(default_factory=set)
    """The runs that were acknowledged before the last backup began."""
    since_restore: set[str] = field(default_factory=set)
    held: set[str] = field(default_factory=set)
    """The runs that a client has paused at some time."""
    done: set[str] = field(default_factory=set)
    """The runs whose step has returned."""
    begun: Counter[str] = field(default_factory=Counter)
    peak: Counter[str] = field(default_factory=Counter)
    """The most steps of each kind that were under way together."""
    repeated_after_stop: int = 0
    repeated: list[str] = field(default_factory=list)
    over_limit: list[str] = field(default_factory=list)
    moved: list[str] = field(default_factory=list)


def audit(lines: Iterable[str]) -> Audit:
    """Return what these lines of a ledger show."""
    auditor = _Auditor()
    for line in lines:
        what, *words = line.split()
        getattr(auditor, what)(*words)
    return auditor.found


class _Auditor:
    """A method for each kind of line."""

    def __init__(self) -> None:
        self.found = Audit()
        self._paused: set[str] = set()
        self._under_way: dict[str, set[tuple[str, str]]] = {kind: set() for kind in LIMITS}
        self._last: dict[str, str] = {}
        """The process of each run's last attempt, unless that ended before the process was stopped."""
        self._stopped: set[str] = set()
        self._begun_here: set[str] = set()
        """The runs whose step has begun in this cluster."""

    def acknowledged(self, run: str) -> None:
        self.found.acknowledged.add(run)
        self.found.since_restore.add(run)

    def paused(self, run: str) -> None:
        self._paused.add(run)
        self.found.held.add(run)

    def resuming(self, run: str) -> None:
        self._paused.discard(run)

    def begin(self, run: str, process: str) -> None:
        found, kind = self.found, kind_of(run)
        if run in self._paused:
            found.moved.append(f"{run} began a step while it was paused")
        if kind in ONCE and found.begun[run]:
            found.repeated.append(f"the at_most_once step of {run} began twice")
        elif run in self._begun_here:
            if self._last.get(run) in self._stopped:
                found.repeated_after_stop += 1
            else:
                found.repeated.append(f"the step of {run} began again, and no stop had cut it off")
        found.begun[run] += 1
        self._begun_here.add(run)
        self._last[run] = process
        if kind in LIMITS:
            self._under_way[kind].add((run, process))
            count = len(self._under_way[kind])
            found.peak[kind] = max(found.peak[kind], count)
            if count > LIMITS[kind]:
                found.over_limit.append(f"{run} began as number {count} of {LIMITS[kind]}")

    def end(self, run: str, process: str) -> None:
        self.found.done.add(run)
        self.cut(run, process)

    def cut(self, run: str, process: str) -> None:
        self._under_way.get(kind_of(run), set()).discard((run, process))
        if process not in self._stopped and self._last.get(run) == process:
            del self._last[run]

    def stopping(self, process: str) -> None:
        self._stopped.add(process)

    def exited(self, process: str) -> None:
        for steps in self._under_way.values():
            steps -= {step for step in steps if step[1] == process}

    def backup(self) -> None:
        self.found.backed_up = {*self.found.acknowledged}

    def restore(self) -> None:
        self._begun_here.clear()
        self.found.since_restore.clear()
