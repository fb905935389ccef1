"""What a run says about how long an attempt may wait in the throttle, and whom it may pass there."""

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


def priority(run: Run, place: Place | None) -> tuple[int, int]:
    """Return the priorities of a step and of its run in their queues. Lower ones go first."""
    return PRIORITY if place is None else place.priority, run.queue[3] if run.queue else PRIORITY
