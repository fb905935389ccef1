"""Messages of the cores to frames, and frames back to messages.

Owns how Raft messages travel: all of one drain to one peer share few frames. Never decides
anything. The rules it keeps: a message that claims to come from somebody else than its connection
does not reach a core; a message for a group that is not here is counted and dropped, since peers
send again what matters.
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
    from collections.abc import Mapping, Sequence

    from raftoral.groups.group import Group
    from raftoral.raft.node import RawNode
    from raftoral.transport.base import Transport

_FRAME_PAYLOAD: Final = 256 * 1024
"""Messages join a frame up to this size; a larger one travels alone."""
_ANSWER: Final = MessageType.HEARTBEAT_RESPONSE
_HEARTBEAT: Final = MessageType.HEARTBEAT
_SNAPSHOT: Final = MessageType.SNAPSHOT
_MESSAGE_BYTES: Final = 128
"""What a message takes beyond its entries, at most, if it carries no long context."""


class Router:
    """The way of Raft messages between the groups of this node and its peers."""

    def __init__(self, node: NodeId, transport: Transport) -> None:
        self._node = node
        self._transport = transport
        self._out: dict[NodeId, list[tuple[GroupId, Message]]] = {}
        self._patient: dict[NodeId, list[tuple[GroupId, Message]]] = {}
        """Answers to heartbeats: they leave with what goes to the peer next, or with the next beat."""
        self.beats = False
        """Whether the answers that wait are due."""
        self.unknown_groups: Counter[GroupId] = Counter()
        """How many messages came for a group that is not here."""

    def post(self, group: GroupId, messages: Sequence[Message]) -> list[Message]:
        """Queue messages of one group until `send`.

        Returns the offers of snapshots, which do not travel as messages.
        """
        offers: list[Message] = []
        for message in messages:
            if message.type is _SNAPSHOT:
                offers.append(message)
                continue
            is_patient = message.type is _ANSWER and not message.context
            out = self._patient if is_patient else self._out
            body = out.get(message.to)
            if body is None:
                body = out[message.to] = []
            body.append((group, message))
        return offers

    @property
    def has_queued(self) -> bool:
        """Whether `send` has anything to send."""
        return bool(self._out or (self.beats and self._patient))

    def send(self) -> list[tuple[GroupId, NodeId]]:
        """Send what is queued; return the groups and peers whose messages could not leave."""
        lost: list[tuple[GroupId, NodeId]] = []
        out, self._out = self._out, {}
        if self.beats:
            for to in self._patient:
                out.setdefault(to, [])
        for to, body in out.items():
            if to in self._patient:
                body += self._patient.pop(to)
            for frame in _frames(body):
                if not self._transport.send(to, frame):
                    lost += [(gid, to) for gid, _ in frame.body]
        return lost

    def deliver(
        self,
        sender: NodeId,
        frame: Frame,
        groups: Mapping[GroupId, Group],
        stepped: dict[GroupId, Group],
    ) -> None:
        """Step the messages of a RAFT frame, and note whose; `PeerError` at the first bad one."""
        for gid, message in frame.body:
            check(message)
            if message.from_ != sender or message.to != self._node:
                raise PeerError(
                    f"node {sender} sent a message from node {message.from_} to node {message.to}"
                )
            group = groups.get(gid)
            if group is None:
                self.unknown_groups[gid] += 1
            elif group.store.applied or not _counts_on_a_log(message):
                raw = group.raw
                # What an idle group says can wait for the next tick, and so costs no drain of its own.
                is_idle = message.type is _HEARTBEAT and _is_known(raw, message)
                raw.step(message)
                if not is_idle and (message.type is not _ANSWER or raw.has_ready()):
                    stepped[gid] = group


def _is_known(raw: RawNode, beat: Message) -> bool:
    """Return whether a heartbeat says nothing new and asks for nothing but an answer."""
    return (
        not beat.context
        and beat.from_ == raw.leader
        and beat.term == raw.term
        and beat.commit <= raw.commit
    )


def _counts_on_a_log(message: Message) -> bool:
    """Tell whether a member without any log must not take a message.

    It may have been a member before, with entries that are committed because it had them. So its vote
    could elect a leader that lacks them; and an old leader may still tell what is committed of them.
    A real beginning is an append, which it refuses, and then a snapshot.
    """
    if message.type is MessageType.HEARTBEAT:
        return message.commit > 0
    return message.type is MessageType.VOTE or message.type is MessageType.PRE_VOTE


def _frames(body: list[Any]) -> list[Frame]:
    """Cut ``[(group, message), ...]`` into frames."""
    if len(body) == 1:
        return [Frame(Kind.RAFT, MANAGEMENT, body)]
    cuts, size = [0], 0
    for at, (_, message) in enumerate(body):
        length = _MESSAGE_BYTES + len(message.context)
        for entry in message.entries:
            length += len(entry.data) + ENTRY_OVERHEAD_BYTES
        if size and size + length > _FRAME_PAYLOAD:
            cuts.append(at)
            size = 0
        size += length
    ends = [*cuts[1:], len(body)]
    return [
        Frame(Kind.RAFT, MANAGEMENT, body[start:end]) for start, end in zip(cuts, ends, strict=True)
    ]
