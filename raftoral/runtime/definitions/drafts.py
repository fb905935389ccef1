"""Activates draft versions of Python workflows once enough nodes have their code.

During a rollout, node 1 is the first to start with version 2 of `checkout`. If new runs took that version at once, only
node 1 could execute them, and they would stop whenever it did. So the version starts as a *draft*: it is deployed, but
accepts no runs yet.

While a draft exists, the leader of group 0, which stores the catalog of versions, polls all nodes every second. Two
members of each Raft group must have the code (three with five replicas), so that a run survives as many failures as its
group.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftoral.ids import MANAGEMENT, NodeId
from raftoral.machines.cluster import management
from raftoral.machines.commands import Enact
from raftoral.registry import catalog
from raftoral.runtime.base.tasks import BackgroundTasks
from raftoral.runtime.definitions.stand_ins import retirements

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftoral.groups.host import Host
    from raftoral.kv import Reader
    from raftoral.registry.definition import Definition
    from raftoral.runtime.definitions.versions import Versions

POLL_EVERY_TICKS: Final = 4
"""The number of ticks between polls, which amounts to one second."""


class Drafts:
    """Activates drafts while this node leads group 0. Call all methods on the node's loop."""

    def __init__(self, host: Host, versions: Versions) -> None:
        self._host = host
        self._versions = versions
        self._tasks = BackgroundTasks(host)
        self._checked_index = -1
        self._drafts: list[Definition] = []
        self._ticks = 0

    def tick(self) -> None:
        """If there are drafts and a poll is due, check which nodes have their code."""
        group_zero = self._host.groups[MANAGEMENT]
        if not group_zero.raw.is_leader:
            return
        self._ticks += 1
        if group_zero.store.applied != self._checked_index:
            self._checked_index = group_zero.store.applied
            self._drafts = catalog.drafts(group_zero.state)
        elif self._ticks % POLL_EVERY_TICKS:
            return
        if self._drafts:
            self._tasks.once(MANAGEMENT, "drafts", self._activate_ready_drafts)

    async def _activate_ready_drafts(self) -> None:
        """Ask all nodes which drafts they have the code for, and propose activating those with a majority."""
        drafts, group_zero = self._drafts, self._host.groups[MANAGEMENT]
        # A stand-in, the placeholder for an earlier version, is a draft only until the node that added it retires it.
        # That node may have died.
        if commands := retirements(group_zero.state):
            await asyncio.gather(
                *(self._host.propose(MANAGEMENT, each, timeout=2.0) for each in commands)
            )
            return
        for draft, nodes in zip(drafts, await self._versions.missing(drafts), strict=True):
            with_code = [NodeId(node) for node, reason in nodes.items() if not reason]
            if _has_majority(group_zero.state, with_code, self._host.storage_only):
                command = Enact(draft.name, draft.version).encode()
                await self._host.propose(MANAGEMENT, command, timeout=2.0)

    def close(self) -> None:
        """Cancel the poll in flight."""
        self._tasks.close()


def _has_majority(
    topology: Reader, with_code: Collection[NodeId], storage_only: set[NodeId]
) -> bool:
    """Return whether ``with_code`` includes a majority of each group's replicas, or all its application nodes."""
    majority = management.replicas(topology) // 2 + 1
    learners = management.learners(topology)
    for group, members in management.groups(topology).items():
        replicas = {*members, *learners.get(group, ())} - storage_only
        if len(replicas.intersection(with_code)) < min(majority, len(replicas)):
            return False
    return bool(with_code)
