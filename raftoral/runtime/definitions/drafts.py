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
        """The drafts in the catalog, as of the applied index `_checked_index` of group 0."""
        self._ticks = 0

    def tick(self) -> None:
        """If there are drafts and a poll is due, check which nodes have their code."""
        group_zero = self._host.groups[MANAGEMENT]
        # `raw` is the group's Raft state.
        if not group_zero.raw.is_leader:
            return
        self._ticks += 1
        # Poll at once after a change of group 0, which may have added a draft.
        if group_zero.store.applied != self._checked_index:
            self._checked_index = group_zero.store.applied
            self._drafts = catalog.drafts(group_zero.state)
        elif self._ticks % POLL_EVERY_TICKS:
            return
        if self._drafts:
            # This starts no poll while the previous one is running.
            self._tasks.once(MANAGEMENT, "drafts", self._activate_ready_drafts)

    async def _activate_ready_drafts(self) -> None:
        """Ask all nodes which drafts they have the code for, and propose activating those with a majority."""
        drafts, group_zero = self._drafts, self._host.groups[MANAGEMENT]
        # A function may serve versions 1 to 3 on a new cluster, which has never had versions 1 and 2. A deploy adds
        # placeholders (*stand-ins*) for those: first as drafts, and then it retires them, so that new runs do not take
        # them. The deploying node may have died between the two commands. So retire such drafts here, and leave the
        # real ones to the next poll.
        if commands := retirements(group_zero.state):
            await asyncio.gather(
                *(self._host.propose(MANAGEMENT, each, timeout=2.0) for each in commands)
            )
            return
        # `nodes` maps each node to the reason why it cannot execute the draft, which is empty if it can.
        for draft, nodes in zip(drafts, await self._versions.missing(drafts), strict=True):
            with_code = [NodeId(node) for node, reason in nodes.items() if not reason]
            if _has_majority(group_zero.state, with_code, self._host.storage_only):
                # `Enact` activates the draft.
                command = Enact(draft.name, draft.version).encode()
                await self._host.propose(MANAGEMENT, command, timeout=2.0)

    def close(self) -> None:
        """Cancel the poll in flight."""
        self._tasks.close()


def _has_majority(
    topology: Reader, with_code: Collection[NodeId], storage_only: set[NodeId]
) -> bool:
    """Return whether enough members of each group are among the nodes ``with_code``.

    That is a majority of the configured number of replicas. A group with fewer members that run the application needs
    all of those. The nodes in ``storage_only`` run none.
    """
    majority = management.replicas(topology) // 2 + 1
    # A learner is a member without a vote, which can still execute runs.
    learners = management.learners(topology)
    for group, members in management.groups(topology).items():
        replicas = {*members, *learners.get(group, ())} - storage_only
        if len(replicas.intersection(with_code)) < min(majority, len(replicas)):
            return False
    return bool(with_code)
