"""Raft messages and persistent state: entries, hard state, configurations and snapshots.

These types are also the wire format. The decoder checks the field types of a peer's message, and `check` checks
their bounds; no message reaches the Raft logic (the *core*) without both. `check` verifies only that a message is well
formed, not that it makes sense in the protocol.

Source: Raft paper, figure 2; the message types are those of etcd's Raft.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Final, NamedTuple

from raftoral.errors import CorruptionError, PeerError
from raftoral.ids import NO_NODE, Index, NodeId, Term

NUMBER_MAX: Final = 2**63 - 1
"""The largest term, index or node id: the maximum of a signed 64-bit integer."""

NO_TERM: Final = Term(0)
NO_INDEX: Final = Index(0)
CONTEXT_BYTES_MAX: Final = 1024
"""The largest `Message.context`."""
MEMBERS_MAX: Final = 1024
"""The maximum number of nodes in a configuration or a configuration change."""


# ------------------------------------------------------------------ the log
class EntryKind(IntEnum):
    """The kind of a log entry: a command for the state machine, or a configuration change."""

    NORMAL = 0
    CONF = 1


class Entry(NamedTuple):
    """A log entry. ``data`` is opaque to the core unless ``kind`` is CONF.

    A NORMAL entry without data is the first entry of a new leader.
    """

    term: Term
    index: Index  # type: ignore[assignment]  # shadows tuple.index, which is never used
    kind: EntryKind
    data: bytes


class HardState(NamedTuple):
    """The state that a member must persist before it responds to messages."""

    term: Term = NO_TERM
    vote: NodeId = NO_NODE
    commit: Index = NO_INDEX


# ------------------------------------------------------------------ membership
@dataclass(frozen=True, slots=True)
class ConfState:
    """The stored form of a group's membership, kept with each snapshot. Each tuple is sorted.

    Learners receive the log but do not count towards a majority. While several voters change at once, the configuration
    is *joint*: a decision needs a majority of both ``voters`` and the old ``voters_outgoing``. ``learners_next`` become
    learners when the joint configuration is left, which the leader does automatically if ``auto_leave`` is set.
    """

    voters: tuple[NodeId, ...] = ()
    learners: tuple[NodeId, ...] = ()
    voters_outgoing: tuple[NodeId, ...] = ()
    learners_next: tuple[NodeId, ...] = ()
    auto_leave: bool = False

    def members(self) -> frozenset[NodeId]:
        """Return all nodes that the leader replicates to."""
        return frozenset(self.voters + self.learners + self.voters_outgoing)

    def to_wire(self) -> list[object]:
        """Return the wire form: four lists and 0 or 1."""
        return [
            list(self.voters),
            list(self.learners),
            list(self.voters_outgoing),
            list(self.learners_next),
            int(self.auto_leave),
        ]

    @classmethod
    def from_wire(cls, wire: object) -> ConfState:
        """Decode the wire form. Raises `PeerError` if it is malformed."""
        if not isinstance(wire, list) or len(wire) != 5:
            raise PeerError("a configuration must be a list of 5 items")
        voters, learners, outgoing, learners_next, auto_leave = wire
        return cls(
            _nodes(voters),
            _nodes(learners),
            _nodes(outgoing),
            _nodes(learners_next),
            _flag(auto_leave),
        )


class Transition(IntEnum):
    """Specifies whether a change uses a joint configuration, and how that is left."""

    AUTO = 0
    """A simple change for a single node. For several nodes, joint and left automatically."""

    IMPLICIT = 1
    """Joint, left automatically."""

    EXPLICIT = 2
    """Joint, left by a further, empty change."""


class ConfOp(IntEnum):
    """The change to apply to one node."""

    ADD_VOTER = 0
    REMOVE = 1
    UPDATE = 2
    """Leaves the membership unchanged."""
    ADD_LEARNER = 3


@dataclass(frozen=True, slots=True)
class ConfChange:
    """A membership change. One without ``changes`` ends a joint configuration.

    ``context`` is opaque data for the proposer's use, such as an address.
    """

    changes: tuple[tuple[ConfOp, NodeId], ...] = ()
    transition: Transition = Transition.AUTO
    context: bytes = b""

    @property
    def leaves_joint(self) -> bool:
        """Whether this change ends a joint configuration."""
        return not self.changes and self.transition is Transition.AUTO

    @property
    def enters_joint(self) -> bool:
        """Whether this change needs a joint configuration."""
        return self.transition is not Transition.AUTO or len(self.changes) > 1

    @property
    def auto_leave(self) -> bool:
        """Whether the leader leaves the resulting joint configuration automatically."""
        return self.transition is not Transition.EXPLICIT

    def encode(self) -> bytes:
        """Return the data of a CONF entry. It is empty for a change that only leaves a joint configuration."""
        if self == ConfChange():
            return b""
        # The layout is: the transition (1 byte), the number of changes (2), each change as its operation (1) and node
        # (8), and then the context.
        parts = [bytes([self.transition]), len(self.changes).to_bytes(2, "big")]
        parts += [bytes([op]) + node.to_bytes(8, "big") for op, node in self.changes]
        return b"".join(parts) + self.context

    @classmethod
    def decode(cls, data: bytes) -> ConfChange:
        """Decode the output of `encode`. Raises `CorruptionError` if it is malformed."""
        if not data:
            return cls()
        try:
            # As `encode` shows, the header has 3 bytes, and each change has 9.
            transition = Transition(data[0])
            end = 3 + 9 * int.from_bytes(data[1:3], "big")
            if len(data) < end:
                raise CorruptionError("a configuration change is truncated")
            changes = tuple(
                (ConfOp(data[at]), NodeId(int.from_bytes(data[at + 1 : at + 9], "big")))
                for at in range(3, end, 9)
            )
        except ValueError as error:
            raise CorruptionError(f"invalid configuration change: {error}") from None
        return cls(changes, transition, data[end:])


# ------------------------------------------------------------------ snapshots
@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """Identifies the log prefix that a snapshot replaces: all entries up to ``index``."""

    index: Index
    term: Term
    conf: ConfState


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state as of ``meta.index``. ``data`` is empty if the state is streamed separately."""

    meta: SnapshotMeta
    data: bytes = b""


# ------------------------------------------------------------------ messages
class MessageType(IntEnum):
    """The type of a message. The numbers are the wire format; the gaps are etcd's local message types."""

    APPEND = 3
    APPEND_RESPONSE = 4
    VOTE = 5
    VOTE_RESPONSE = 6
    SNAPSHOT = 7
    HEARTBEAT = 8
    HEARTBEAT_RESPONSE = 9
    TRANSFER_LEADER = 13
    TIMEOUT_NOW = 14
    """The leader tells its successor to start an election at once."""
    READ_INDEX = 15
    """A follower asks which index it must apply before it serves a read."""
    READ_INDEX_RESPONSE = 16
    PRE_VOTE = 17
    """Asks whether the receiver would vote for the sender, without changing any term."""
    PRE_VOTE_RESPONSE = 18


class Message(NamedTuple):
    """A Raft message. Which fields are meaningful depends on ``type``.

    ``log_term`` and ``index`` identify the entry before ``entries`` (APPEND), the candidate's last entry (VOTE),
    or the last point where two logs may match (a rejected APPEND_RESPONSE, with ``reject_hint``). ``context``
    carries a read request through heartbeats, or marks a vote request of a leadership transfer.
    """

    type: MessageType
    to: NodeId
    from_: NodeId
    term: Term = NO_TERM
    log_term: Term = NO_TERM
    index: Index = NO_INDEX  # type: ignore[assignment]  # as in Entry
    commit: Index = NO_INDEX
    entries: tuple[Entry, ...] = ()
    reject: bool = False
    reject_hint: Index = NO_INDEX
    context: bytes = b""
    snapshot: Snapshot | None = None


# ------------------------------------------------------------------ validation
def check(message: Message) -> None:
    """Raise `PeerError` unless ``message`` is well formed. The field types must already be correct.

    Its numbers must be within bounds, and its entries must be contiguous, starting at ``index + 1``. Snapshots
    are streamed separately, so a message must not carry one.
    """
    type_, _, _, term, log_term, index, commit, entries, _, hint, context, snapshot = message
    # One test covers all five: their bitwise OR is negative or too large exactly if one of them is.
    if not 0 <= term | log_term | index | commit | hint <= NUMBER_MAX:
        numbers = (term, log_term, index, commit, hint)
        raise PeerError(f"terms and indexes must be 0 to 2**63 - 1, not {numbers}")
    if term == 0 and type_ is not MessageType.READ_INDEX:
        raise PeerError("only a read request may have no term")
    if len(context) > CONTEXT_BYTES_MAX:
        raise PeerError(f"the context of a Raft message must be at most {CONTEXT_BYTES_MAX} bytes")
    if snapshot is not None or type_ is MessageType.SNAPSHOT:
        raise PeerError("a snapshot must be streamed, not sent as a message")
    expected: int = index
    for entry_term, entry_index, _, _ in entries:
        expected += 1
        if entry_index != expected or not 0 < entry_term <= NUMBER_MAX:
            raise PeerError(
                f"entry {entry_index} of term {entry_term} cannot follow entry {expected - 1}"
            )


# ------------------------------------------------------------------ wire forms
def meta_to_wire(meta: SnapshotMeta) -> list[object]:
    """Return the wire form of ``meta``: a list of three items."""
    return [meta.index, meta.term, meta.conf.to_wire()]


def meta_from_wire(wire: object) -> SnapshotMeta:
    """Decode snapshot metadata from its wire form. Raises `PeerError` if it is malformed."""
    if type(wire) is not list or len(wire) != 3:
        raise PeerError("the metadata of a snapshot must be a list of 3 items")
    index, term, conf = wire
    return SnapshotMeta(Index(_number(index)), Term(_number(term)), ConfState.from_wire(conf))


def _nodes(wire: object) -> tuple[NodeId, ...]:
    if type(wire) is not list or len(wire) > MEMBERS_MAX:
        raise PeerError(
            f"the members of a configuration must be a list of at most {MEMBERS_MAX} nodes"
        )
    return tuple(sorted({NodeId(_number(node)) for node in wire}))


def _number(value: object) -> int:
    if type(value) is not int or not 0 <= value <= NUMBER_MAX:
        raise PeerError(f"a term, index or node id must be 0 to 2**63 - 1, not {value!r:.40}")
    return value


def _flag(value: object) -> bool:
    if type(value) is not int or not 0 <= value <= 1:
        raise PeerError(f"a flag must be 0 or 1, not {value!r:.40}")
    return value == 1
