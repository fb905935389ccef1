"""Map node ids to names, for a transport that checks certificates.

A certificate names a node, such as ``n1``. It cannot contain the node's id, which is assigned only when the node joins.
So when a peer says that it is node 4, the transport asks here for the name of node 4, and compares the two.

The names are in group 0 (`MANAGEMENT`), the Raft group with the cluster's metadata. The local replica is
authoritative, but not always sufficient. A new member has no replica yet. A node that was down for a long time may
be dialled by a leader that joined since, and only that leader's appends could update the replica. So for ids that
the replica lacks, this module also uses the names from the join response and names fetched from trusted peers.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, cast

from raftoral.errors import RaftoralError
from raftoral.ids import MANAGEMENT, NodeId
from raftoral.machines.cluster import management
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from raftoral.groups.host import Host
    from raftoral.runtime.environment import Network
    from raftoral.values import Value

log = OwnLogger("raftoral.names")

METHOD: Final = "cluster.names"
CALL_TIMEOUT_S: Final = 3.0


class Names:
    """Implements the transport's `name_of`, and queries peers about unknown ids."""

    def __init__(self, host: Host, transport: Network, learned: dict[NodeId, str]) -> None:
        """Install the transport's name callbacks. ``learned`` holds the names from the join response."""
        self._host = host
        self._transport = transport
        self._learned = dict(learned)
        self._query_task: asyncio.Task[None] | None = None
        transport.name_of = self.name_of
        # The transport calls this for an id whose name is unknown.
        transport.on_unknown = self._start_query
        transport.serve(METHOD, self._serve_names)

    def name_of(self, node: NodeId) -> str | None:
        """Return the name of the node with this id, or None if it is unknown."""
        state = self._host.groups[MANAGEMENT].state
        known = management.node(state, node) or management.departed_nodes(state).get(node)
        return known.name if known is not None else self._learned.get(node)

    def close(self) -> None:
        """Cancel the query in flight."""
        if self._query_task is not None:
            self._query_task.cancel()

    def _start_query(self, node: NodeId) -> None:
        """Start querying the peers for the name of ``node``, unless a query is already in flight."""
        if self._query_task is None or self._query_task.done():
            self._query_task = asyncio.get_running_loop().create_task(self._query_peers(node))

    async def _query_peers(self, node: NodeId) -> None:
        """Ask the connected peers for all names, until one knows ``node``. Then have the transport check again."""
        for peer in self._transport.connected():
            try:
                response = await self._transport.call(peer, METHOD, None, CALL_TIMEOUT_S)
            except RaftoralError as error:
                log.debug("cannot fetch the node names from node %d: %s", peer, error)
                continue
            self._learned |= {
                NodeId(each): name for each, name, *_ in cast("list[list[Any]]", response)
            }
            if self.name_of(node) is not None:
                break
        self._transport.names_changed()

    async def _serve_names(self, _sender: NodeId, _body: Value) -> Value:
        """Return ``[id, name]`` of each node of the cluster."""
        state = self._host.groups[MANAGEMENT].state
        return [[each.id, each.name] for each in management.nodes(state)]
