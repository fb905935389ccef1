"""Tracks the requests of one node to its groups that keep failing, so that `raftoral doctor` can report them.

Over a lossy link, a group can have a leader and seem healthy, while every write times out. One failure means little,
since any election causes some. So a failure is reported only as part of a *streak*: failures of one kind in one group,
without a success, for at least `REPORT_AFTER_S`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from raftoral.ids import GroupId

REPORT_AFTER_S: Final = 8.0
GAP_S: Final = 20.0
"""A streak ends with a success, or after this long without a failure. It is longer than a request's timeout."""


class Streak(NamedTuple):
    """Consecutive failures from the time ``first`` to ``last``. ``message`` is that of the last error."""

    first: float
    last: float
    message: str


class FailingRequests:
    """The streaks of failed reads and of failed writes, by group."""

    def __init__(self) -> None:
        self.streaks: dict[tuple[GroupId, str], Streak] = {}
        """The caller removes a streak when a request succeeds."""

    def add(self, group: GroupId, kind: str, message: str, now: float) -> None:
        """Record that ``kind``, which is ``reads`` or ``writes``, failed at the monotonic time ``now``."""
        streak = self.streaks.get((group, kind))
        first = streak.first if streak is not None and now - streak.last < GAP_S else now
        self.streaks[group, kind] = Streak(first, now, message)

    def forget_until(self, time: float) -> None:
        """Remove the streaks that have had no failure after ``time``."""
        self.streaks = {key: each for key, each in self.streaks.items() if each.last > time}

    def describe(self, now: float) -> str:
        """Describe the first streak that has lasted long enough; empty if there is none."""
        for (group, kind), streak in sorted(self.streaks.items()):
            if streak.last - streak.first >= REPORT_AFTER_S and now - streak.last < GAP_S:
                return f"{kind} of group {group} keep failing: {streak.message}"
        return ""
