"""The longest wait and the priority of an attempt that the throttle delays."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING

from raftoral.replay.effects.queues import PRIORITY
from raftoral.replay.waits import timer_due

if TYPE_CHECKING:
    from raftoral.machines.records.runs import Run
    from raftoral.owner.core import RunOwner
    from raftoral.replay.effects.queues import Place
    from raftoral.replay.waits import ComputeWait


def remaining_s(owner: RunOwner, wait: ComputeWait) -> float:
    """Return the time until the step's deadline, a timer that it races against, or its run's time limit."""
    now, run = owner.now(), owner.run
    dues: list[int | None] = [wait.due]
    if run.cancels_at:
        dues.append(run.cancels_at - run.clock_offset)
    if owner.replay is not None:
        rivals = owner.replay.rival_timers(wait.path)
        dues += [each.due or timer_due(each.effect, now) for each in rivals]
    return min(((due - now) / 1_000 for due in dues if due is not None), default=inf)


def priority(run: Run, place: Place | None) -> tuple[int, int, bool]:
    """Rank an attempt by the priorities of its step and its run, and then by whether an ancestor has a time limit.

    Lower ones go first. A run does not know when its ancestor's limit ends.
    """
    of_step = PRIORITY if place is None else place.priority
    of_run = run.queue[3] if run.queue else PRIORITY
    return of_step, of_run, not run.reports_waits
