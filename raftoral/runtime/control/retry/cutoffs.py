"""Finds out whether a run failed at a *cut-off*: a fixed time, at which a retry would fail again at once.

Two workflows race a signal against a timer, and raise an error if the timer wins:

    Sleep(one hour)         a time limit: a retry starts it again, and the run waits for another hour
    SleepUntil(May 1st)     a cut-off: that date has still passed, so a retry is futile

Both leave the same kinds of event in the history. Only a replay shows which effect the code has yielded. So
`may_be_cutoff` first checks the events, and only then does a node with the code replay the run for `is_cutoff`.
`raftoral.runtime.control.retry.retry_and_fork` refuses the futile retry.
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
    """Return whether only timers caused a run's end, and no later result could beat them in a retry.

    ``cut.causes`` has the positions of the events that caused the end.
    """
    if not cut.causes or not all(isinstance(events[at], TimerFired) for at in cut.causes):
        return False
    # A step that succeeded after the first timer may win the race next time. That does not apply to clean-up steps,
    # such as those in a `finally` block, which ran only because of the error.
    later, cleanup = events[min(cut.causes) :], cleanup_steps(events)
    return not any(
        isinstance(each, StepEnd) and each.ok and each.path not in cleanup for each in later
    )


def is_cutoff(reader: Reader, run_id: RunId, replay: Replay, timers: Sequence[str]) -> bool:
    """Return whether the ``timers`` with these paths would fire at once in a retry, and decide the run as before.

    ``replay`` has stopped just before the first of them fired.
    """
    # What the code waits for at each of these paths.
    waits = [replay.waits.get(path) for path in timers]
    sleeps = [each for each in waits if isinstance(each, TimerWait)]
    # A retry starts two kinds of timers again, so neither is a cut-off: the timeout of a step, whose wait is no
    # `TimerWait`, and a sleep that serves as the time limit of a race.
    if len(sleeps) < len(waits) or any(replay.time_limits(sleeps)):
        return False
    # A message that has arrived since may win this time.
    return not any(
        isinstance(wait, SignalWait | UpdateWait)
        and mailboxes.arrival(reader, run_id, wait) is not None
        for wait in replay.waits.values()
    )
