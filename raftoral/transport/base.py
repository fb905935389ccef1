"""The `Transport` interface between the Raft groups and the network, and a node's handshake identity.

A *frame* is one message between two nodes. A *call* is a request that gets a response.

Every transport runs in the node's event loop and guarantees the following:

- `send` never blocks, and never raises because of a peer.
- Frames to one peer arrive in order or not at all.
- `on_peer_down` reports a lost connection before `on_peer_up` reports the next one.
- SNAPSHOT frames, which carry a group's whole state in chunks, are ordered separately. On a real network they use a
  second, *bulk* connection, so they delay no other frames.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias

from raftoral.ids import Millis, NodeId
from raftoral.values import Value

if TYPE_CHECKING:
    from raftoral.transport.frame import Frame

Handler: TypeAlias = Callable[[NodeId, Value], Awaitable[Value]]
"""Handles one call, given the sender and the request.

The sender is 0 for an *unidentified* peer: one that is still joining, or that has dialled an address and not a node id.
"""

NAME_LENGTH_MAX: Final = 200
"""Maximum length of a node or cluster name. A handshake with a longer name is refused."""

REMOVED: Final = "it was removed from the cluster"
"""The reason with which peers reject a removed node. A node that receives it stops."""

CERTIFIED: Final[ContextVar[str]] = ContextVar("CERTIFIED", default="")
"""Inside a handler, the node name in the caller's certificate. Empty without TLS."""


@dataclass(frozen=True, slots=True)
class Local:
    """A node's identity in a handshake. A joining node has id 0, and cluster ``""`` until it learns the cluster."""

    cluster: str
    node: NodeId
    name: str


class Transport(Protocol):
    """Carries frames and calls between nodes. See the module docstring for its guarantees."""

    on_frame: Callable[[NodeId, Frame], None]
    """Called with the sender of each incoming frame, and the frame."""
    on_read: Callable[[], None]
    """Called after the frames of each socket read have been delivered."""
    on_partial_frame: Callable[[NodeId, bool], None]
    """Called when a read ends inside a frame, with the peer and whether it is the bulk connection."""
    on_peer_up: Callable[[NodeId, Millis], None]
    """Called when a peer connects, with its wall-clock time from the handshake."""
    on_peer_down: Callable[[NodeId], None]

    @property
    def local(self) -> Local:
        """This node's identity."""
        ...

    @property
    def address(self) -> str:
        """The ``host:port`` at which others reach this node."""
        ...

    async def start(self) -> None:
        """Start listening. Raises `UsageError` if the address cannot be used."""
        ...

    async def close(self) -> None:
        """Close the listener and all connections. Pending calls fail."""
        ...

    def become(self, local: Local) -> None:
        """Adopt the id and cluster assigned to a joining node, and reconnect."""
        ...

    def send(self, to: NodeId, frame: Frame) -> bool:
        """Queue a frame. Return False if it was dropped because the peer is disconnected or the queue is full."""
        ...

    def set_bulk(self, peers: Collection[NodeId]) -> None:
        """Keep a bulk connection, for SNAPSHOT frames, to exactly these peers."""
        ...

    def bulk(self, node: NodeId) -> object | None:
        """Return the bulk connection to ``node``, or None if there is none yet.

        If the result differs from the previous one, frames in flight may have been lost.
        """
        ...

    def flush(self) -> None:
        """Write the queued frames, with one write per peer."""
        ...

    def has_more(self) -> bool:
        """Whether more input is waiting from any peer, so that `on_read` is about to be called again.

        The receiver can then put off a disk sync, and share it with the work that this input brings.
        """
        ...

    def set_peers(self, peers: Mapping[NodeId, str]) -> None:
        """Set the other nodes of the cluster and their addresses. Disconnect peers that are no longer listed."""
        ...

    def connected(self) -> list[NodeId]:
        """Return the ids of the connected peers, in ascending order."""
        ...

    def is_refused(self, node: NodeId) -> bool:
        """Return whether the peer's port has refused a connection since it was last connected.

        A refusal shows that the peer's process has ended. A closed connection proves nothing, because nodes also
        disconnect peers that are merely busy. A peer whose address is a URL never counts as refusing, since that port
        is a proxy's.
        """
        ...

    def hang_up(self, node: NodeId) -> None:
        """Close the connection to a silent peer. It will be redialled."""
        ...

    async def call(self, target: NodeId | str, method: str, body: Value, timeout: float) -> Value:
        """Call ``method`` on a node and return the response. ``target`` is a node id or ``host:port``.

        A node may call itself by id, which invokes the handler directly. ``timeout`` is in seconds. For an
        address, it limits connecting, the handshake and the response separately, and a node of any cluster may respond.

        Raises the handler's own error, `Unavailable` if the request was not sent, or `ProposalUnknown` if it was
        sent and no response arrived.
        """
        ...

    def serve(self, method: str, handler: Handler, *, allow_unidentified: bool = False) -> None:
        """Register the handler for ``method``. Unidentified peers may call it only with ``allow_unidentified``."""
        ...
