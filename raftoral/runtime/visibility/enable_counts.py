"""Enables run counters and owner records in each group, once the cluster's format supports them."""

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
    """Enables counters and owner records in the groups that this node leads."""

    def __init__(self, routing: Routing, host: Host) -> None:
        self._routing = routing
        self._host = host
        self._due: set[GroupId] = set()

    def leads(self, group: GroupId, leads: bool) -> None:
        """Called when this node starts or stops leading a group."""
        (self._due.add if leads else self._due.discard)(group)

    def tick(self) -> None:
        """Propose enabling them where they are still off. In a new, empty group this completes the count."""
        if not self._due or not self._routing.supports("count"):
            return
        command = Many([KeepOwners().encode(), CountRuns(100).encode()]).encode()
        due, self._due = self._due, set()
        for group in filter(self._routing.is_here, sorted(due)):
            if self._routing.state(group).get(audit.KEEPS_OWNERS) is None:
                again = partial(self._answered, group)
                self._host.submit(group, command, self._routing.timeout_s, again)

    def _answered(self, group: GroupId, _answer: object) -> None:
        self._due.add(group)  # The next tick checks the state to see whether it worked.
