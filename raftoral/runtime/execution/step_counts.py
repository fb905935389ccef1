"""Where runs stand, and how many of a node's own runs stand at each step.

The count begins when it is first asked for. From then on only runs that something has happened to are looked at again.
"""

from __future__ import annotations

from itertools import islice
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.replay import waits as w
from raftoral.replay.describe import last_key

if TYPE_CHECKING:
    from raftoral.ids import Position, RunId
    from raftoral.replay.interpreter import Replay

SPOTS_MAX: Final = 20


class PendingStep(NamedTuple):
    """A step that a run waits for since the event at ``position``. It has no time, so runs that sleep can share it."""

    path: str
    kind: str
    name: str
    line: int
    position: Position


def spots_of(replay: Replay | None) -> tuple[PendingStep, ...]:
    """Return the first steps that a replay waits for, the oldest first; updates come last, since they are always open."""
    if replay is None:
        return ()
    found = [
        PendingStep(path, *kind_of(wait), *replay.asked_at(path))
        for path, wait in islice(replay.waits.items(), SPOTS_MAX)
    ]
    return tuple(sorted(found, key=lambda each: each.kind == "update"))


def kind_of(wait: w.Wait) -> tuple[str, str]:
    """Return what kind of step a wait is, and the name of its activity, signal, update or workflow; else its key."""
    match wait:
        case w.ComputeWait():
            return "compute", wait.effect.call.activity
        case w.SignalWait():
            return "signal", wait.effect.name
        case w.UpdateWait():
            return "update", wait.effect.name
        case w.ChildWait():
            return "call", wait.effect.name
        case w.TimerWait():
            return "sleep", last_key(wait.path)
        case w.NoteWait():
            return w.note_kind(wait.effect), last_key(wait.path)
        case _:
            return "callback", last_key(wait.path)


class StepCountKey(NamedTuple):
    """What runs are counted by. ``need`` is ``waits`` or ``failing`` if a person may have to look at the step ``name``."""

    workflow: str
    version: int
    step: str = ""
    line: int = 0
    need: str = ""
    name: str = ""
    error: str = ""


class StepCounts:
    """The runs of one group that this node owns, by where they stand."""

    def __init__(self) -> None:
        self.stale: set[RunId] = set()
        """Runs that may stand elsewhere now."""
        self.stands: dict[StepCountKey, dict[RunId, int]] = {}
        """Since when each run stands there."""
        self._unsorted: set[StepCountKey] = set()
        self._among: dict[RunId, dict[RunId, int]] = {}

    def put(self, run_id: RunId, stand: StepCountKey, since: int) -> None:
        """Count a run that is not counted."""
        self._among[run_id] = among = self.stands.setdefault(stand, {})
        if among and since < next(iter(among.values())):
            self._unsorted.add(stand)
        among[run_id] = since

    def sort(self) -> None:
        """Have the oldest runs of each step first. New ones come last anyway; those of a lost owner do not."""
        while self._unsorted:
            among = self.stands[self._unsorted.pop()]
            ordered = sorted(among.items(), key=itemgetter(1))
            among.clear()
            among.update(ordered)

    def drop(self, run_id: RunId) -> None:
        """Count a run no longer, if it is counted."""
        self.stale.discard(run_id)
        if (among := self._among.pop(run_id, None)) is not None:
            del among[run_id]
