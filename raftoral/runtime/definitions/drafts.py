"""Activates draft versions of Python workflows once enough nodes have their code.

While a draft exists, the leader of group 0 polls all nodes every second. Two members of each group must have the
code (three with five replicas), so that a run survives as many failures as its group.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.ids import MANAGEMENT, NodeId
from raftoral.machines import management
from raftoral.machines.commands import Enact
from raftoral.registry import catalog
from raftoral.runtime.base.tasks import BackgroundTasks

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftoral.groups.host import Host
    from raftoral.kv import Reader
    from raftoral.registry.definition import Definition
    from raftoral.runtime.definitions.versions import Versions

ASK_EVERY_TICKS: Final = 4
"""One second."""


class Drafts:
    """Activates drafts while this node leads group 0. Call all methods on the node's loop."""

    def __init__(self, host: Host, versions: Versions) -> None:
        self._host = host
        self._versions = versions
        self._steps = BackgroundTasks(host)
        self._looked_at = -1
        self._drafts: list[Definition] = []
        self._ticks = 0

    def tick(self) -> None:
        """If there are drafts and a poll is due, check which nodes have their code."""
        zero = self._host.groups[MANAGEMENT]
        if not zero.raw.is_leader:
            return
        self._ticks += 1
        if zero.store.applied != self._looked_at:
            self._looked_at = zero.store.applied
            self._drafts = catalog.drafts(zero.state)
        elif self._ticks % ASK_EVERY_TICKS:
            return
        if self._drafts:
            self._steps.once(MANAGEMENT, "drafts", self._ask)

    async def _ask(self) -> None:
        drafts, zero = self._drafts, self._host.groups[MANAGEMENT]
        for draft, nodes in zip(drafts, await self._versions.missing(drafts), strict=True):
            able = [NodeId(node) for node, why in nodes.items() if not why]
            if _is_enough(zero.state, able):
                command = Enact(draft.name, draft.version).encode()
                await self._host.propose(MANAGEMENT, command, timeout=2.0)

    def close(self) -> None:
        """Cancel the poll in flight."""
        self._steps.close()


def _is_enough(topology: Reader, able: Collection[NodeId]) -> bool:
    """Return whether ``able`` includes a majority of each group's replicas, or all members of a smaller group."""
    copies = management.replicas(topology) // 2 + 1
    learning = management.learners(topology)
    for group, members in management.groups(topology).items():
        all_of_it = {*members, *learning.get(group, ())}
        if len(all_of_it.intersection(able)) < min(copies, len(all_of_it)):
            return False
    return bool(able)
