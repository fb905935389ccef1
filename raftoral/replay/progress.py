"""Count the items of each `ForEach` that a run is executing.

The counts are read from the replay when a view needs them. So they cost nothing per step, are stored nowhere, and are
equal on all members that have applied the same events.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.replay.effects.branches import CANCELLED
from raftoral.replay.joins import Join

if TYPE_CHECKING:
    from raftoral.replay.scheduler import Scheduler

GROUPS_MAX: Final = 20
"""The maximum number of groups that are reported for one run."""


class Progress(NamedTuple):
    """The items of the `ForEach` at ``path``, by state; see `raftoral.interface.views.ProgressView`."""

    path: str
    total: int
    done: int
    failed: int
    running: int
    cancelled: int


def progress_of(replay: Scheduler | None) -> tuple[Progress, ...]:
    """Return the progress of a replay's open `ForEach` groups, outermost first."""
    if replay is None or not isinstance(replay.root.blocked, Join):
        return ()
    found: list[Progress] = []
    joins = deque([replay.root.blocked])
    while joins and len(found) < GROUPS_MAX:
        join = joins.popleft()
        if join.plan.listed:
            found.append(_count_items(join))
        joins += (each.blocked for each in join.branches.values() if isinstance(each.blocked, Join))
    return tuple(found)


def _count_items(join: Join) -> Progress:
    unsuccessful = len(join.outcomes) - join.done
    cancelled = (
        sum(each.status == CANCELLED for each in join.outcomes.values()) if unsuccessful else 0
    )
    failed = unsuccessful - cancelled
    return Progress(join.path, join.size, join.done, failed, join.running, cancelled)
