"""Finds the members that respond to their leader but do not catch up, and so could not stand in for another.

Node 3 responds to every heartbeat, but its link is too slow for the group's writes. It counts as alive, so an operator
believes that node 2 can be restarted. Then the group cannot commit until node 3 has caught up.

A distance in entries would not show this, since a healthy member of a busy group is always a little behind. So the
leader compares what each member has now with what was committed `LAG_S` ago. `raftoral doctor` warns if the voters that
do not lag are too few to lose another one.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.groups.group import GroupView
    from raftoral.ids import GroupId, Index, NodeId, Term

LAG_S: Final = 20
"""A member lags if it has responded for this long, and still lacks an entry that was committed this long ago."""


class LagWatch:
    """Compares the members' logs with their leader's earlier commit indexes.

    It counts checks rather than seconds, so a pause of this process makes no member lag.
    """

    def __init__(self, interval_s: float) -> None:
        """`check` is called about every ``interval_s`` seconds."""
        # n checks span n - 1 intervals. One more is added, since each check may come a little early.
        self._checks = round(LAG_S / interval_s) + 2
        self._commits: dict[tuple[GroupId, Term, NodeId], deque[Index]] = {}
        """For each member, the leader's commit index at each of the latest checks, oldest first. A member starts anew
        in each term, and whenever it fails to respond.
        """

    def check(
        self, led: Iterable[GroupView], responds: Callable[[NodeId], bool]
    ) -> list[list[int]]:
        """Return ``[group, node]`` for each member that lags in the groups that this node leads."""
        before, self._commits, lagging = self._commits, {}, list[list[int]]()
        for view in led:
            # `view.match` maps each member to the last log index that it is known to have.
            for node in filter(responds, view.match):
                key = view.group, view.term, node
                commits = self._commits[key] = before.get(key) or deque(maxlen=self._checks)
                commits.append(view.commit)
                # Once `commits` is full, its first item is the commit index of at least `LAG_S` ago.
                if len(commits) == self._checks and view.match[node] < commits[0]:
                    lagging.append([view.group, node])
        return sorted(lagging)
