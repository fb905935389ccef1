"""Keeps a stopping voter in its groups while a stopping peer needs their majority.

`docker compose stop` signals all nodes at once. The idle ones would end first, and a node that still waits for a charge
would have no majority left. It could store neither the charge's progress nor its result, nor renew its place in a
queue. So a node that has finished its own work stays until such peers have finished theirs.
`raftoral.runtime.cluster.stopping` has the rest of a stop.

It does not stay for a peer that is not stopping, since that one would start more work.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError
from raftoral.runtime.base.storing import STALLED_S
from raftoral.runtime.base.tasks import poll_until
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftoral.groups.host import Host
    from raftoral.ids import GroupId, NodeId
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.base.stop_wait import StopWait
    from raftoral.runtime.cluster.node_reports import NodeReports
    from raftoral.runtime.execution.driver.executor import Executor

log = OwnLogger("raftoral.node")

ASK_EVERY_S: Final = 0.1
"""How often a node that stays asks its peers whether they still need it."""


class JointStop:
    """Asks stopping peers which groups they still need, and responds to them. Call all methods on the node's loop."""

    def __init__(
        self,
        routing: Routing,
        host: Host,
        reports: NodeReports,
        executors: Mapping[GroupId, Executor],
    ) -> None:
        # ``host`` drives this node's Raft groups, ``reports`` says which peers are stopping, and each of the
        # ``executors`` runs this node's activities in one group.
        self._host, self._reports, self._executors = host, reports, executors
        self._needed_groups = routing.serve_peer("node.needed_groups", self._serve_needed_groups)

    async def _serve_needed_groups(self, _sender: NodeId) -> list[int]:
        """Return the groups in which this node has an attempt that must not be repeated, or an outcome to store."""
        return [
            group
            for group, each in self._executors.items()
            if any(each.unrepeatable_attempts()) or any(each.unstored_outcomes())
        ]

    async def stay(self, wait: StopWait, grace_ends: float) -> None:
        """Return once no stopping peer needs this node.

        ``grace_ends`` is the end of the time that a stop gives running activities. If this node's stop has a time
        limit, return at most `STALLED_S`, a few seconds, after that.
        """
        if not (peers := await self._needy_peers()):
            return
        log.warning(
            "this node stays until node %s has stored its steps, since it is stopping too and needs a majority",
            ", ".join(map(str, peers)),
        )

        async def follow() -> None:
            while await self._needy_peers():  # noqa: ASYNC110  Only the peers know.
                await asyncio.sleep(ASK_EVERY_S)

        following = asyncio.create_task(follow())
        try:
            # This waits until no peer needs the node, but only for as long as this node's stop has no time limit.
            await wait.for_unrepeatable(lambda: not following.done())
            # With a time limit, wait for the same until that is reached.
            left_s = grace_ends + STALLED_S - asyncio.get_running_loop().time()
            await poll_until(following.done, left_s)
        finally:
            following.cancel()

    async def _needy_peers(self) -> list[NodeId]:
        """Return the stopping peers that have work in a group which needs this node's vote."""
        host = self._host
        # `known` has the last report of each node, in which `stops` says that it is being stopped on purpose.
        present = [
            node for node in self._reports.known if node != host.node and self._responds(node)
        ]
        stopping = [node for node in present if self._reports.known[node].stops]
        # The groups that would lose their majority if all stopping nodes left. Without any, no peer need be asked.
        groups = {group for group in host.groups if self._lacks_majority(group, stopping)}
        needy = []
        for node in stopping if groups else ():
            # The call fails if the peer has exited, hangs, or runs a release without this method. This node does not
            # stay for such a peer.
            with suppress(RaftoralError, TimeoutError):
                async with asyncio.timeout(STALLED_S):
                    if groups.intersection(await self._needed_groups.send(node)):
                        needy.append(node)
        return needy

    def _responds(self, node: NodeId) -> bool:
        """Return whether a peer seems alive: its port accepts connections, and it was heard from a moment ago."""
        return not self._host.is_refused(node) and self._host.heard(node) < STALLED_S

    def _lacks_majority(self, group: GroupId, stopping: list[NodeId]) -> bool:
        """Return whether this node votes in a group that has no majority without it and the ``stopping`` peers."""
        # `raw.conf` is the group's Raft configuration.
        me, voters = self._host.node, self._host.groups[group].raw.conf.voters
        staying = [each for each in voters if each not in (me, *stopping) and self._responds(each)]
        return me in voters and 2 * len(staying) <= len(voters)
