"""A leader has its group keep owners and counts, as soon as all nodes run a release that does."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from raftoral.machines import audit
from raftoral.machines.commands import CountRuns, KeepOwners, Many

if TYPE_CHECKING:
    from raftoral.groups.host import Host
    from raftoral.ids import GroupId
    from raftoral.runtime.base.routing import Routing


class CountEnabler:
    """The groups that this node leads and that may not keep them yet."""

    def __init__(self, routing: Routing, host: Host) -> None:
        self._routing = routing
        self._host = host
        self._due: set[GroupId] = set()

    def leads(self, group: GroupId, leads: bool) -> None:
        """This node leads a group, or no longer."""
        (self._due.add if leads else self._due.discard)(group)

    def tick(self) -> None:
        """Propose it. A new group is empty, so it has counted all its runs at once."""
        if not self._due or not self._routing.supports("count"):
            return
        command = Many([KeepOwners().encode(), CountRuns(100).encode()]).encode()
        due, self._due = self._due, set()
        for group in filter(self._routing.is_here, sorted(due)):
            if self._routing.state(group).get(audit.KEEPS_OWNERS) is None:
                again = partial(self._answered, group)
                self._host.submit(group, command, self._routing.timeout_s, again)

    def _answered(self, group: GroupId, _answer: object) -> None:
        self._due.add(group)  # The state says whether it has worked.
