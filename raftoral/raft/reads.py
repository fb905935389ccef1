"""The leader's queue of linearizable reads (ReadIndex), which need no log entry.

A leader that was cut off may not know that another has replaced it. If it served a read from its own state, the reader
could miss a write that the new leader has already committed.

So the leader notes its commit index when a read arrives, and responds with it only once a majority has acknowledged a
later heartbeat. That proves that no newer leader had committed anything by then.

A *round* is one numbered broadcast of heartbeats. The number travels in the heartbeat's ``context``, which followers
echo. Acknowledging a round confirms all earlier ones, so any number of reads share a round. The highest round that a
majority has confirmed is computed in the same way as a commit index, which is why rounds have the type `Index`.

Source: Raft thesis, section 6.4.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, NamedTuple

from raftoral.ids import Index

if TYPE_CHECKING:
    from raftoral.ids import NodeId

_ROUND_BYTES = 8


class ReadState(NamedTuple):
    """The result of a read request: the read may be served once ``index`` is applied."""

    index: Index  # type: ignore[assignment]  # shadows tuple.index, which is never used
    context: bytes


class ReadRequest(NamedTuple):
    """The node that requested a read, and the context to return with the result."""

    requester: NodeId
    context: bytes


class ReadQueue:
    """The pending reads of one leader in one term, oldest first."""

    __slots__ = ("_round", "_waiting", "acknowledged", "early", "needs_round")

    def __init__(self) -> None:
        self._round = 0
        self._waiting: deque[tuple[int, Index, ReadRequest]] = deque()
        """Each pending read as (round that will confirm it, read index, request)."""
        self.acknowledged: dict[NodeId, Index] = {}
        """The last round that each node has acknowledged."""
        self.early: list[ReadRequest] = []
        """Reads that arrived before the first commit of this term, while the commit index may be stale."""
        self.needs_round = False
        """Whether a read is waiting for a round that has not been started."""

    def add(self, request: ReadRequest, commit: Index) -> None:
        """Queue ``request`` for the next round, to be served at index ``commit``."""
        self._waiting.append((self._round + 1, commit, request))
        self.needs_round = True

    def start_round(self, leader: NodeId) -> bytes:
        """Start a round, acknowledge it for the leader, and return the context for its heartbeats."""
        self._round += 1
        self.needs_round = False
        self.acknowledged[leader] = Index(self._round)
        return self.context()

    def context(self) -> bytes:
        """Return the heartbeat context: the current round, or empty if no read is pending."""
        if not self._waiting or not self._round:
            return b""
        return self._round.to_bytes(_ROUND_BYTES, "big")

    def acknowledge(self, node: NodeId, context: bytes) -> None:
        """Record a heartbeat response from ``node`` with this context."""
        # Ignore a context that names no round. Below, ignore a late response, and a round that has not started.
        if len(context) != _ROUND_BYTES:
            return
        number = int.from_bytes(context, "big")
        if self.acknowledged.get(node, 0) < number <= self._round:
            self.acknowledged[node] = Index(number)

    def release(self, confirmed: Index) -> list[tuple[Index, ReadRequest]]:
        """Remove and return the reads of all rounds up to ``confirmed``, each with its read index."""
        released = []
        # `_waiting[0][0]` is the round of the oldest read.
        while self._waiting and self._waiting[0][0] <= confirmed:
            _, index, request = self._waiting.popleft()
            released.append((index, request))
        return released
