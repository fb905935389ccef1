"""Tells the node's throttle how long it may delay an attempt of an activity, and which attempt to start first.

When an activity's large results arrive faster than the log stores them, `activities.throttle` delays its next attempts.
Suppose that a workflow races such a download against a timer of 10 s. If the throttle delayed the download for that
long, the timer would win only because of the throttle. So an attempt waits for at most a tenth of `remaining_s`, the
time until the first timer of its run. Among the attempts that wait, `priority` decides.

A *wait* is a pending step of a run, such as a timer or an activity's call.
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
    # The code that started the attempt has left a pair in `token`: the node's cache entry for the run, and the path of
    # the step. The entry's `core` is the state machine that executes the run.
    cached, _ = attempt.token
    owner: RunOwner = cached.core
    now, run = owner.now(), owner.run
    dues: list[int | None] = []
    if run.cancels_at:
        # The whole run has a time limit, which ends at `cancels_at` on the clock of the Raft log. `now` is on the run's
        # own clock, which is behind that one by `clock_offset`.
        dues.append(run.cancels_at - run.clock_offset)
    # `replay` holds the run's suspended code, and so knows what it waits for.
    if owner.replay is not None:
        dues += [_due_of(wait, now) for wait in owner.replay.active_waits()]
    return min(((due - now) / 1_000 for due in dues if due is not None), default=inf)


def _due_of(wait: Wait, now: Millis) -> Millis | None:
    """Return the earliest time at which a wait may expire. A timer that is not recorded yet starts ``now``."""
    match wait:
        # `due` is set once the timer is recorded in the history.
        case TimerWait() | SignalWait():
            return wait.due or timer_due(wait.effect, now)
        # A call of an activity, which may have a deadline for all its attempts together.
        case ComputeWait():
            return wait.due or _after(wait.effect.options.deadline, now)
        # A callback is a step that an outside service completes. This one still waits for the token that identifies it.
        # If the service must send heartbeats (`beat`), it may expire at any time, since the replay does not know when
        # the last one came. Otherwise its time limit is `within`.
        case TokenWait():
            return now if wait.effect.beat else _after(wait.effect.within, now)
        # The same callback once it is open.
        case CallbackWait():
            return now if wait.beat else wait.due
        # These take no timeout: the waits for an update, a value such as the time, a child, a reply from another run,
        # and an operator's decision.
        case UpdateWait() | ValueWait() | ChildWait() | AskWait() | VerdictWait():
            return None
        case _:
            assert_never(wait)


def _after(limit: timedelta | None, now: Millis) -> Millis | None:
    return None if limit is None else due_after(limit, now)


def priority(run: Run, place: Place | None) -> tuple[int, int, bool]:
    """Return the sort key of an attempt; lower ones go first. ``place`` has its step's queue and priority, if any.

    Attempts are ranked by the priority of the step, and then by that of the run. If both are equal, a run goes first if
    an ancestor with a time limit waits for it (``reports_waits``). Such a run does not know when that limit ends, so
    `remaining_s` cannot protect it.
    """
    # A step or a run that is in no queue has the default, `PRIORITY`.
    of_step = PRIORITY if place is None else place.priority
    of_run = run.queue_priority if run.queue else PRIORITY
    return of_step, of_run, not run.reports_waits
