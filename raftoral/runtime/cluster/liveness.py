"""Failure detection: distinguish dead peers from busy ones.

Node 2 is charging a card, and falls silent for three seconds because a library holds the GIL. By default, its groups
start to elect other leaders after half a second. But if they also gave its runs away, another node might charge again.

A short silence triggers an election, because a needless election is cheap. A *takeover* moves a peer's workflow runs
to other nodes, which repeats activities and fails `at_most_once` steps. So it needs stronger evidence: a refused
connection, which shows that the process has exited, or a silence of ``takeover_after``, by default ten seconds.
`raftoral.runtime.cluster.manager` proposes the takeover.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftoral.groups.host import Host
    from raftoral.ids import NodeId
    from raftoral.runtime.config import NodeConfig


class Liveness:
    """One node's view of which peers are alive. Call all methods in the node's loop."""

    def __init__(self, node: NodeId, config: NodeConfig, host: Host) -> None:
        self._node = node
        self._host = host
        self._election_s = config.election_timeout_s
        self._takeover_s = config.takeover_after.total_seconds()
        self._silent_s: dict[NodeId, float] = {}
        """For how many seconds each peer has been silent while this node could have heard it. The raw time since a
        peer's last message is ``host.heard(node)``."""
        self._observed_at: float | None = None

    def observe(self, members: Collection[NodeId], voters: Collection[NodeId]) -> None:
        """Add the time since the last call to the measured silence of the cluster's ``members``.

        Time during which this node was itself paused or isolated does not count, since it says nothing about the
        peers.

        ``voters`` are the voters among ``members``. A sole voter never counts as isolated, since it is a majority by
        itself.
        """
        now = asyncio.get_running_loop().time()
        elapsed = 0.0 if self._observed_at is None else now - self._observed_at
        self._observed_at = now
        peers = {*members, *self._silent_s} - {self._node}
        is_isolated = not any(map(self.responds, peers)) and [*voters] != [self._node]
        if is_isolated:
            elapsed = 0.0
        # A long gap between two calls means that this node was paused, so it counts for one election timeout at most.
        before, elapsed = self._silent_s, min(elapsed, self._election_s)
        # The measured silence is at most the time since the peer's last message, so any message resets it. The peers
        # whose next heartbeat is not due yet (`heard_just_now`) are not silent at all.
        self._silent_s = {
            node: min(before.get(node, 0.0) + elapsed, self._host.heard(node))
            for node in peers - self._host.heard_just_now()
        }

    def unresponsive(self) -> dict[NodeId, bool]:
        """Return the observed nodes that do not respond, each with whether it is dead."""
        return {node: self.is_dead(node) for node in self._silent_s if not self.responds(node)}

    def responds(self, node: NodeId) -> bool:
        """Return whether a node was heard from within the last election timeout."""
        return node == self._node or self._host.heard(node) <= self._election_s

    def is_dead(self, node: NodeId, *, may_be_starting: bool = False) -> bool:
        """Return whether a node is considered dead, so that its runs may be taken over.

        If it ``may_be_starting``, a refused connection is not enough, since it may not have opened its port yet.
        """
        if self.responds(node):
            return False
        # `observe` measures the silence of every node in `_silent_s`, even one that is no member. So adding the node
        # here starts that measurement.
        silent_s = self._silent_s.setdefault(node, 0.0)
        # `is_refused`: the peer's port has refused a connection since it was last connected.
        has_exited = self._host.is_refused(node) and not may_be_starting
        return has_exited or silent_s >= self._takeover_s
