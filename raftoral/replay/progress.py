"""Count the items of each `ForEach` that a run is executing.

`ForEach` runs one branch for each item of a list. For a run that sends 500 mails, an operator wants to see that 320 are
done, 2 have failed and 10 are running. The `Join` of the group, on which the parent branch is blocked, knows that.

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
    # `root` is the workflow's own branch, and `blocked` is what a branch waits for.
    if replay is None or not isinstance(replay.root.blocked, Join):
        return ()
    found: list[Progress] = []
    joins = deque([replay.root.blocked])
    while joins and len(found) < GROUPS_MAX:
        join = joins.popleft()
        # `listed` marks a `ForEach`. Other groups, such as races, are not reported, but may have one inside them.
        if join.plan.listed:
            found.append(_count_items(join))
        joins += (each.blocked for each in join.branches.values() if isinstance(each.blocked, Join))
    return tuple(found)


def _count_items(join: Join) -> Progress:
    # `outcomes` has the ended items, and `done` counts the successful ones among them.
    unsuccessful = len(join.outcomes) - join.done
    # Fast path: if all ended items have succeeded, their outcomes need no scan.
    cancelled = (
        sum(each.status == CANCELLED for each in join.outcomes.values()) if unsuccessful else 0
    )
    failed = unsuccessful - cancelled
    return Progress(join.path, join.size, join.done, failed, join.running, cancelled)
