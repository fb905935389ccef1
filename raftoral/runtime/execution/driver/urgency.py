"""Computes how long an attempt may be delayed, and which goes first, for the node's throttle.

That delays attempts whose large results arrive faster than the log stores them; see `activities.throttle`.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, assert_never

from raftoral.replay.effects.queues import PRIORITY
from raftoral.replay.waits import (
    AskWait,
    CallbackWait,
    ChildWait,
    ComputeWait,
    SignalWait,
    TimerWait,
    TokenWait,
    UpdateWait,
    ValueWait,
    VerdictWait,
    due_after,
    timer_due,
)

if TYPE_CHECKING:
    from datetime import timedelta

    from raftoral.ids import Millis
    from raftoral.machines.records.runs import Run
    from raftoral.owner.core import RunOwner
    from raftoral.replay.effects.queues import Place
    from raftoral.replay.waits import Wait
    from raftoral.runtime.execution.activities.attempt import Attempt


def remaining_s(attempt: Attempt) -> float:
    """Return the time until the first timer or time limit of an attempt's run.

    Any of them may lead the code to cancel the step, so it does not matter in which branch it is.
    """
    cached, _ = attempt.token
    owner: RunOwner = cached.core
    now, run = owner.now(), owner.run
    dues: list[int | None] = []
    if run.cancels_at:
        dues.append(run.cancels_at - run.clock_offset)
    if owner.replay is not None:
        dues += [_due_of(wait, now) for wait in owner.replay.active_waits()]
    return min(((due - now) / 1_000 for due in dues if due is not None), default=inf)


def _due_of(wait: Wait, now: Millis) -> Millis | None:
    """Return the earliest time at which a wait may expire. A timer that is not recorded yet starts ``now``."""
    match wait:
        case TimerWait() | SignalWait():
            return wait.due or timer_due(wait.effect, now)
        case ComputeWait():
            return wait.due or _after(wait.effect.options.deadline, now)
        case TokenWait():
            return now if wait.effect.beat else _after(wait.effect.within, now)
        case CallbackWait():
            return now if wait.beat else wait.due  # The replay lacks the last heartbeat.
        case UpdateWait() | ValueWait() | ChildWait() | AskWait() | VerdictWait():
            return None
        case _:
            assert_never(wait)


def _after(limit: timedelta | None, now: Millis) -> Millis | None:
    return None if limit is None else due_after(limit, now)


def priority(run: Run, place: Place | None) -> tuple[int, int, bool]:
    """Rank an attempt by the priorities of its step and its run, and then by whether an ancestor has a time limit.

    Lower ones go first. A run does not know when its ancestor's limit ends.
    """
    of_step = PRIORITY if place is None else place.priority
    of_run = run.queue_priority if run.queue else PRIORITY
    return of_step, of_run, not run.reports_waits
