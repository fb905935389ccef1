"""Pack outgoing Raft messages into frames, and deliver incoming ones to their groups.

A *frame* is the unit that one node sends to another. Two nodes may share a dozen Raft groups, and a frame for each
message would cost a dozen times the overhead. So the messages of all groups to one peer share as few frames as
possible. A frame's body is a list such as ``[(3, append), (7, heartbeat)]``, where each number is a group. The frame's
own group field is then unused, and holds `MANAGEMENT`, which is 0.

``group.raw`` is a group's Raft protocol state. Its method ``step`` processes one message, without I/O.

A follower's plain response to a heartbeat is *deferred*: it waits to share a frame with other messages, at most until
the next heartbeat tick. `Router.send_heartbeats` serves a node that is too busy for its regular ticks.

A message whose sender does not match its connection never reaches a group. A message for a group that is not on this
node is counted and dropped, since Raft retransmits whatever matters.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import PeerError
from raftoral.ids import MANAGEMENT, GroupId, NodeId
from raftoral.raft.log import ENTRY_OVERHEAD_BYTES
from raftoral.raft.messages import Message, MessageType, check
from raftoral.transport.frame import Frame, Kind

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from raftoral.groups.group import Group
    from raftoral.raft.node import RawNode
    from raftoral.transport.base import Transport

_FRAME_PAYLOAD: Final = 256 * 1024
"""Messages share a frame up to this size. A larger message is sent alone."""
_HEARTBEAT_RESPONSE: Final = MessageType.HEARTBEAT_RESPONSE
_HEARTBEAT: Final = MessageType.HEARTBEAT
_SNAPSHOT: Final = MessageType.SNAPSHOT
_MESSAGE_BYTES: Final = 128
"""Upper bound on the size of a message, excluding its entries and context."""


class Router:
    """Routes Raft messages between this node's groups and its peers."""

    def __init__(self, node: NodeId, transport: Transport) -> None:
        self._node = node
        self._transport = transport
        self._out: dict[NodeId, list[tuple[GroupId, Message]]] = {}
        """For each peer, the messages that the next `send` sends."""
        self._deferred: dict[NodeId, list[tuple[GroupId, Message]]] = {}
        """Deferred heartbeat responses. They are sent with the next message to the peer, or at the next heartbeat."""
        self.flush_deferred = False
        """Whether the deferred responses must be sent now. The router's owner sets this on each heartbeat tick."""
        self.unknown_groups: Counter[GroupId] = Counter()
        """The number of messages received for each group that is not on this node."""

    def post(self, group: GroupId, messages: Sequence[Message]) -> list[Message]:
        """Queue one group's messages until `send`.

        Returns the SNAPSHOT messages instead of queueing them, because snapshots are streamed separately.
        """
        snapshots: list[Message] = []
        for message in messages:
            if message.type is _SNAPSHOT:
                snapshots.append(message)
                continue
            # Before a leader serves a read, it sends a heartbeat with a `context` to confirm that it still leads. A
            # caller waits for that, so only a response without a context is deferred.
            is_deferred = message.type is _HEARTBEAT_RESPONSE and not message.context
            out = self._deferred if is_deferred else self._out
            body = out.get(message.to)
            if body is None:
                body = out[message.to] = []
            body.append((group, message))
        return snapshots

    @property
    def has_queued(self) -> bool:
        """Whether `send` has anything to send."""
        return bool(self._out or (self.flush_deferred and self._deferred))

    def send(self) -> list[tuple[GroupId, NodeId]]:
        """Send the queued messages. Return the (group, peer) of each one that could not be sent."""
        lost: list[tuple[GroupId, NodeId]] = []
        out, self._out = self._out, {}
        # Visit the peers that have only deferred responses too.
        if self.flush_deferred:
            for to in self._deferred:
                out.setdefault(to, [])
        for to, body in out.items():
            if to in self._deferred:
                body += self._deferred.pop(to)
            for frame in _split_into_frames(body):
                if not self._transport.send(to, frame):
                    lost += [(gid, to) for gid, _ in frame.body]
        return lost

    def send_heartbeats(self, led: Iterable[Group], followed: Iterable[Group]) -> None:
        """Keep leaders in office while this node's event loop is too busy for its regular heartbeats.

        The followers of the groups in ``led`` get a heartbeat without a commit index. The leaders of the groups in
        ``followed`` get a heartbeat response, although this node may not have read their heartbeats yet. A leader that
        gets no responses from a majority would step down.
        """
        # The deferred responses go along.
        out, self._deferred = self._deferred, {}
        for group in led:
            if group.raw.is_leader:
                for to in sorted(group.raw.conf.members() - {self._node}):
                    heartbeat = Message(_HEARTBEAT, to, self._node, group.raw.term)
                    out.setdefault(to, []).append((group.gid, heartbeat))
        for group in followed:
            response = Message(_HEARTBEAT_RESPONSE, group.raw.leader, self._node, group.raw.term)
            out.setdefault(response.to, []).append((group.gid, response))
        for to, body in out.items():
            for frame in _split_into_frames(body):
                self._transport.send(to, frame)

    def deliver(
        self,
        sender: NodeId,
        frame: Frame,
        groups: Mapping[GroupId, Group],
        stepped: dict[GroupId, Group],
    ) -> None:
        """Pass each message of a RAFT frame to its group, and add the groups that now have work to ``stepped``.

        Raises `PeerError` at the first invalid message.
        """
        for gid, message in frame.body:
            check(message)
            if message.from_ != sender or message.to != self._node:
                raise PeerError(
                    f"node {sender} sent a message from node {message.from_} to node {message.to}"
                )
            group = groups.get(gid)
            if group is None:
                self.unknown_groups[gid] += 1
                continue
            # A member that has applied nothing is still waiting for its first snapshot.
            if not group.store.applied and _requires_log(message):
                continue
            raw = group.raw
            # A heartbeat that changes nothing leaves only a response to send. That is not urgent, so the group is not
            # marked for it.
            is_idle = message.type is _HEARTBEAT and _is_redundant(raw, message)
            raw.step(message)
            if message.reject_hint and message.type is _HEARTBEAT:
                # Raft does not use `reject_hint` in a heartbeat, so the leader puts into it an index up to which every
                # member has the log. This member may then trim its log up to there, which is work for the group.
                group.shared_index = message.reject_hint
                is_idle = False
            # Most heartbeat responses cause no work either. `has_ready` says whether Raft has something to store, send
            # or apply.
            if not is_idle and (message.type is not _HEARTBEAT_RESPONSE or raw.has_ready()):
                stepped[gid] = group


def _is_redundant(raw: RawNode, beat: Message) -> bool:
    """Return whether a heartbeat changes nothing and needs only a plain response."""
    return (
        not beat.context
        and beat.from_ == raw.leader
        and beat.term == raw.term
        and beat.commit <= raw.commit
    )


def _requires_log(message: Message) -> bool:
    """Return whether a member with an empty log must ignore ``message``.

    Suppose that this node left the group, deleted its log, and has now been added again. Entries may have committed
    because that log had them. With an empty log it would vote for anyone, and could elect a leader that lacks them. A
    leader that remembers the old log may also send a commit index beyond the empty one. So the member ignores such
    messages until it has a snapshot, which the leader sends once the member has rejected an append.
    """
    if message.type is MessageType.HEARTBEAT:
        return message.commit > 0
    return message.type is MessageType.VOTE or message.type is MessageType.PRE_VOTE


def _split_into_frames(body: list[Any]) -> list[Frame]:
    """Split ``[(group, message), ...]`` into frames of about `_FRAME_PAYLOAD` bytes at most, keeping the order."""
    if len(body) == 1:
        return [Frame(Kind.RAFT, MANAGEMENT, body)]
    # `starts` has the position of each frame's first message, and `size` the bytes of the current frame so far.
    starts, size = [0], 0
    for position, (_, message) in enumerate(body):
        length = _MESSAGE_BYTES + len(message.context)
        for entry in message.entries:
            length += len(entry.data) + ENTRY_OVERHEAD_BYTES
        if size and size + length > _FRAME_PAYLOAD:
            starts.append(position)
            size = 0
        size += length
    ends = [*starts[1:], len(body)]
    return [
        Frame(Kind.RAFT, MANAGEMENT, body[start:end])
        for start, end in zip(starts, ends, strict=True)
    ]
