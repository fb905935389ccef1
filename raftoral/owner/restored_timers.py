"""Keeps a timer of a restored run from winning against a message that was lost with the cluster.

The rule applies in edition 2, to the timers that were due before the restore. Such a timer does not fire while the run
also waits for a message. The run reads the messages that are sent again, and parks. Each resume fires one timer,
so that a user can repeat timers and messages in their original order.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.ids import Position
from raftoral.machines.records import runs
from raftoral.machines.runs import restored_runs
from raftoral.owner import mailboxes
from raftoral.replay.waits import (
    CallbackWait,
    ChildWait,
    ComputeWait,
    SignalWait,
    TimerWait,
    UpdateWait,
)

if TYPE_CHECKING:
    from collections.abc import Container

    from raftoral.kv import Reader
    from raftoral.machines.records.runs import Run
    from raftoral.replay.interpreter import Replay
    from raftoral.replay.waits import Wait


def check(
    reader: Reader, run: Run, replay: Replay, deferred: Container[str]
) -> tuple[str | None, list[str]]:
    """Return why the run must park now, or None, and the paths of the timers that must not fire.

    ``deferred`` has the previous paths. They still count while another branch is busy with a message.
    """
    if not run.restored or replay.edition < 2:
        return None, []
    until = restored_runs.lost_until(reader) - run.clock_offset
    waits = [
        wait
        for wait in replay.waits.values()
        if not isinstance(wait, CallbackWait) or not wait.abandoned
    ]
    overdue = {
        wait.path: wait.due
        for wait in waits
        if isinstance(wait, TimerWait | SignalWait | CallbackWait)
        and wait.due
        and wait.due <= until
    }
    if not overdue:
        return None, []
    if run.resumed_at > max(until, runs.settled_at(reader, run, Position(run.length - 1))):
        first = min(overdue.values())
        return None, [path for path, due in overdue.items() if due > first]
    is_busy = replay.yielded or any(_has_work(reader, run, wait) for wait in waits)
    if not any(isinstance(wait, SignalWait | UpdateWait | CallbackWait) for wait in waits):
        return None, [path for path in overdue if is_busy and path in deferred]
    is_paused = run.paused is not None and not run.fault
    return None if is_busy or is_paused else restored_runs.TIMER_REASON, [*overdue]


def _has_work(reader: Reader, run: Run, wait: Wait) -> bool:
    """Return whether the owner has something to do for a wait, other than to fire its timer."""
    if isinstance(wait, SignalWait | UpdateWait):
        return mailboxes.arrival(reader, run.id, wait) is not None
    if isinstance(wait, ComputeWait):
        return not wait.is_held
    return not isinstance(wait, TimerWait | CallbackWait | ChildWait)
