"""Finds out whether a run failed at a *cut-off*: a sleep that keeps its end, so that a retry would fail at once.

A history does not distinguish it from a time limit, which a retry starts again. Only a replay does.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines.retry.steps import cleanup_steps
from raftoral.owner import mailboxes
from raftoral.replay.history import StepEnd, TimerFired
from raftoral.replay.waits import SignalWait, TimerWait, UpdateWait

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.ids import RunId
    from raftoral.kv import Reader
    from raftoral.machines.retry.truncation import Cut
    from raftoral.replay.history import Event
    from raftoral.replay.interpreter import Replay


def may_be_cutoff(events: Sequence[Event], cut: Cut) -> bool:
    """Return whether only timers caused a run's end, and no later result could beat them in a retry."""
    if not cut.causes or not all(isinstance(events[at], TimerFired) for at in cut.causes):
        return False
    later, cleanup = events[min(cut.causes) :], cleanup_steps(events)
    return not any(
        isinstance(each, StepEnd) and each.ok and each.path not in cleanup for each in later
    )


def is_cutoff(reader: Reader, run_id: RunId, replay: Replay, timers: Sequence[str]) -> bool:
    """Return whether the ``timers`` would end a retried run's waits at once. ``replay`` ends before the first."""
    waits = [replay.waits.get(path) for path in timers]
    sleeps = [each for each in waits if isinstance(each, TimerWait)]
    if len(sleeps) < len(waits) or any(replay.time_limits(sleeps)):
        return False
    return not any(
        isinstance(wait, SignalWait | UpdateWait)
        and mailboxes.arrival(reader, run_id, wait) is not None
        for wait in replay.waits.values()
    )
