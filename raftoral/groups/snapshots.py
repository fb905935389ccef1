"""Stream snapshots between nodes in chunks, separately from Raft messages.

A node that joins a group, or has been down for long, needs entries that the leader has compacted away. It gets a
snapshot of the group's whole state instead. That may have gigabytes, so as one Raft message it would fill the memory
and hold up every heartbeat behind it. A transfer is therefore a sequence of numbered *parts*::

    leader                            receiver
    0  BEGIN: term and metadata  -->  CONTINUE, or DONE if it needs no snapshot
    1  CHUNK, 2  CHUNK, ...      -->  CONTINUE for each, or GAP if one is missing
    n  END: the digest           -->  DONE, once it has replaced its state

This module tracks transfers in both directions, and which log entries their receivers will need. The sender reads an
*export*, a frozen view of the group's state. The receiver writes to an *importer*, beside its current state. The
*core* (``Group.raw``) is the group's Raft state machine, which asks for a transfer and is told its outcome.

- Chunks use a separate, *bulk* connection, and few are in flight. So they delay nothing else and use little memory.
- Transfers are rate-limited, to leave most of the machine's capacity for commits.
- As long as both nodes keep running, a lost chunk or connection costs only the unacknowledged parts.
- A slow transfer is not a stalled one: while a part is arriving, the receiver reports that at every heartbeat.
- A stalled transfer is aborted and its resources are released. The core is notified and starts a new one.
- The receiver replaces its state only after verifying the digest, and notifies its core in the same call.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from enum import IntEnum
from typing import TYPE_CHECKING, Final

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import CorruptionError, LimitExceeded, PeerError, UsageError
from raftoral.ids import Term
from raftoral.raft.messages import (
    NUMBER_MAX,
    Message,
    MessageType,
    Snapshot,
    meta_from_wire,
    meta_to_wire,
)
from raftoral.transport.frame import Frame, Kind, fields_of, frame_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftoral.groups.group import Group
    from raftoral.ids import GroupId, Index, NodeId
    from raftoral.raft.messages import SnapshotMeta
    from raftoral.storage.snapshots import SnapshotExport, SnapshotImport
    from raftoral.transport.base import Transport

WINDOW_PARTS: Final = 4
"""Maximum number of unacknowledged parts in flight, each at most 256 KiB."""
OUTGOING_MAX: Final = 2
"""How many transfers a node sends at a time."""
INCOMING_MAX: Final = 4
"""How many transfers a node receives at a time."""
AHEAD_SECONDS: Final = 0.005
"""How far a transfer may run ahead of its rate limit. Timers cannot honour shorter pauses."""
_SEND_ATTEMPTS: Final = 4
"""The stall timeout is divided into this many periods. After each silent one, unacknowledged parts are sent again."""
_ARRIVING: Final = -1
"""The transfer number in an acknowledgement that only says that bytes are arriving."""


class _Part(IntEnum):
    """The kind of part in a SNAPSHOT frame."""

    BEGIN = 0  # the leader's term and the snapshot's metadata
    CHUNK = 1
    END = 2  # the digest of all chunks


class _AckStatus(IntEnum):
    """The receiver's response to a part."""

    CONTINUE = 0
    DONE = 1
    FAILED = 2
    GAP = 3  # parts before this one are missing


@dataclass(slots=True)
class _Outgoing:
    """A transfer that this node is sending, as the leader in ``term``.

    ``progress_at`` is when the receiver last reported new bytes of any transfer, since all share one connection.
    ``sent_at`` is when a part was last sent.
    """

    group: Group
    to: NodeId
    term: Term
    export: SnapshotExport
    parts: Iterator[tuple[_Part, bytes]]
    progress_at: float
    sent_at: float
    next_send_at: float
    """When the rate limit allows the next part to be sent."""
    is_paused: bool = False
    """Whether a timer is set that continues the transfer at `next_send_at`."""
    connection: object = None
    """The bulk connection on which the last parts were sent."""
    acknowledged: int = 0
    """How many parts the receiver has, which is also the number of the first unacknowledged one."""
    sent: int = 0
    """The number of the next part to send. Setting it back to `acknowledged` repeats the unacknowledged parts."""
    unacknowledged: deque[tuple[_Part, bytes]] = field(default_factory=deque)
    """The parts that were read from disk but are not acknowledged yet."""

    @property
    def parts_read(self) -> int:
        """How many parts have been taken from ``parts`` so far."""
        return self.acknowledged + len(self.unacknowledged)

    @property
    def is_current(self) -> bool:
        """Whether this node still leads the term in which the transfer started."""
        return self.group.raw.is_leader and self.group.raw.term == self.term


@dataclass(slots=True)
class _Incoming:
    """A transfer that this node is receiving.

    ``message`` is the SNAPSHOT message to pass to the core at the end. ``received`` counts the parts so far, and
    ``progress_at`` is when bytes last arrived.
    """

    sender: NodeId
    transfer: int
    message: Message
    importer: SnapshotImport
    progress_at: float
    received: int = 1
    """Starts at 1, since the BEGIN part creates this record."""


@dataclass(slots=True)
class _CatchUp:
    """A follower that has installed its snapshot, has the log up to ``match``, and needs the entries up to ``goal``.

    Those entries were appended during the transfer. If the leader compacted them now, the follower would need another
    snapshot, and on a busy group might never catch up.
    """

    group: Group
    to: NodeId
    match: Index
    goal: Index
    progress_at: float


class Snapshots:
    """The incoming and outgoing snapshot transfers of one node."""

    def __init__(
        self,
        transport: Transport,
        monotonic: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], None],
        stall_seconds: float,
        bytes_per_second: int,
        first_transfer: int,
    ) -> None:
        """``call_later`` runs a callback after some seconds and sends what it has queued, unless the node has stopped.

        Transfers are numbered from ``first_transfer``, which must differ from the numbers that earlier processes
        of this node used.
        """
        self._transport = transport
        self._monotonic = monotonic
        self._call_later = call_later
        self._stall_seconds = stall_seconds
        self._bytes_per_second = bytes_per_second
        self._outgoing: dict[int, _Outgoing] = {}
        """By the number of the transfer."""
        self._catching_up: list[_CatchUp] = []
        self._incoming: dict[GroupId, _Incoming] = {}
        self._queued: dict[tuple[GroupId, NodeId], tuple[Group, Message]] = {}
        """By group and receiver, the transfers that wait because `OUTGOING_MAX` are running, oldest first."""
        self._arriving_from: set[NodeId] = set()
        """The nodes from which bytes of an incomplete part have arrived since the last `tick`."""
        self._next_transfer = first_transfer

    # -------------------------------------------------------------- sending
    def start(self, group: Group, message: Message) -> None:
        """Start streaming the group's state to the recipient of the core's SNAPSHOT message.

        If a transfer from the current term is already in flight to that node, it continues instead.
        """
        for transfer, outgoing in list(self._outgoing.items()):
            if outgoing.group is group and outgoing.to == message.to:
                if outgoing.is_current:
                    return
                self._release(transfer)
        if len(self._outgoing) >= OUTGOING_MAX:
            # A joining node needs one snapshot for each group. Queue this one, so that it starts when another ends. If
            # it were reported as failed, the core would only try again after a heartbeat.
            self._queued[group.gid, message.to] = group, message
            return
        export = group.store.export()
        # The export may be newer than the snapshot that the core offered, so describe the export.
        message = message._replace(snapshot=Snapshot(export.meta))
        now = self._monotonic()
        transfer = self._next_transfer
        self._next_transfer += 1
        self._outgoing[transfer] = _Outgoing(
            group,
            message.to,
            group.raw.term,
            export,
            _encode_parts(message, export),
            progress_at=now,
            sent_at=now,
            next_send_at=now,
        )
        self._set_bulk()
        self._pump(transfer)

    def _start_queued(self) -> None:
        """Start queued transfers while fewer than `OUTGOING_MAX` are running."""
        while self._queued and len(self._outgoing) < OUTGOING_MAX:
            group, message = self._queued.pop(next(iter(self._queued)))
            # This node has lost that leadership while the transfer waited.
            if not group.raw.is_leader or group.raw.term != message.term:
                continue
            if message.to in self._transport.connected():
                self.start(group, message)
            else:
                group.raw.report_snapshot(message.to, ok=False)

    def oldest_needed_index(self, group: Group) -> Index | None:
        """Return the index after which entries must be kept for current and recent snapshot receivers.

        Returns None if there are no such receivers. `tick` drops those that have stalled.
        """
        indexes = [
            each.export.meta.index for each in self._outgoing.values() if each.group is group
        ]
        indexes += [each.match for each in self._catching_up if each.group is group]
        return min(indexes, default=None)

    def on_ack(self, sender: NodeId, frame: Frame) -> None:
        """Process an acknowledgement: send more parts, or finish the transfer and report it to the core."""
        transfer, received, status = fields_of(frame, int, int, int)
        # On a slow link, one part can take longer than the stall timeout. The receiver then sends these reports, which
        # name no transfer, since it cannot read an incomplete part.
        if transfer == _ARRIVING:
            self._record_progress(sender)
        outgoing = self._outgoing.get(transfer)
        # The transfer has ended already, or this acknowledgement belongs to none.
        if outgoing is None or outgoing.to != sender:
            return
        if status == _AckStatus.DONE:
            self._complete(transfer)
        elif status == _AckStatus.FAILED:
            self._abort(transfer)
        # `received` is how many parts the receiver has. Ignore a count that is outdated, or that includes parts which
        # cannot have been sent.
        elif outgoing.acknowledged <= received <= outgoing.parts_read:
            if received > outgoing.acknowledged:
                self._record_progress(sender)
            while outgoing.acknowledged < received:
                outgoing.acknowledged += 1
                outgoing.unacknowledged.popleft()
            # After a gap, send everything again from the first missing part. Otherwise skip what the receiver has:
            # `sent` may have been set back for a repeat that turns out to be needless.
            outgoing.sent = received if status == _AckStatus.GAP else max(outgoing.sent, received)
            self._pump(transfer)
        self._start_queued()

    def _record_progress(self, receiver: NodeId) -> None:
        """Note that bytes are reaching ``receiver``. Its transfers share one connection, so none of them is stalled."""
        for outgoing in self._outgoing.values():
            if outgoing.to == receiver:
                outgoing.progress_at = self._monotonic()

    def _pump(self, transfer: int) -> None:
        """Send parts until the window is full, the rate limit is reached or none are left."""
        outgoing = self._outgoing[transfer]
        connection = self._transport.bulk(outgoing.to)
        # The unacknowledged parts may have been lost with the previous connection, so send them again.
        if connection is not outgoing.connection:
            outgoing.connection, outgoing.sent = connection, outgoing.acknowledged
        # The receiver may answer BEGIN with DONE or FAILED, so send no chunk before that part is acknowledged.
        window = WINDOW_PARTS if outgoing.acknowledged else 1
        while connection is not None and outgoing.sent < outgoing.acknowledged + window:
            now = self._monotonic()
            if outgoing.next_send_at > now + AHEAD_SECONDS:
                self._pause(transfer, outgoing.next_send_at - now)
                return
            # All parts that were read have been sent, so read the next from the disk.
            if outgoing.sent == outgoing.parts_read:
                part = next(outgoing.parts, None)
                if part is None:
                    return
                outgoing.unacknowledged.append(part)
            kind, data = outgoing.unacknowledged[outgoing.sent - outgoing.acknowledged]
            body = [transfer, outgoing.sent, int(kind), data]
            # If the connection's queue is full, the next acknowledgement or `tick` tries again.
            if not self._transport.send(
                outgoing.to, Frame(Kind.SNAPSHOT, outgoing.group.gid, body)
            ):
                return
            outgoing.sent += 1
            outgoing.sent_at = now
            # Charge this part to the rate limit. Time in which nothing was sent earns no credit.
            outgoing.next_send_at = (
                max(outgoing.next_send_at, now) + len(data) / self._bytes_per_second
            )

    def _pause(self, transfer: int, seconds: float) -> None:
        """Continue a transfer after ``seconds``, unless a timer for that is set already."""
        outgoing = self._outgoing[transfer]
        if not outgoing.is_paused:
            outgoing.is_paused = True
            self._call_later(seconds, lambda: self._resume(transfer))

    def _resume(self, transfer: int) -> None:
        if (outgoing := self._outgoing.get(transfer)) is not None:
            outgoing.is_paused = False
            self._pump(transfer)

    def _complete(self, transfer: int) -> None:
        """Finish a successful transfer, and retain the log until the receiver has caught up."""
        outgoing = self._release(transfer)
        group, to = outgoing.group, outgoing.to
        group.raw.report_snapshot(to, ok=True)
        goal, match = group.store.last_index(), outgoing.export.meta.index
        self._catching_up.append(_CatchUp(group, to, match, goal, self._monotonic()))

    def _abort(self, transfer: int) -> None:
        """End a failed transfer and tell the core, which then tries again."""
        outgoing = self._release(transfer)
        outgoing.group.raw.report_snapshot(outgoing.to, ok=False)

    def _release(self, transfer: int) -> _Outgoing:
        """Remove and return an outgoing transfer, closing its export. The core is not notified."""
        outgoing = self._outgoing.pop(transfer)
        outgoing.export.close()
        self._set_bulk()
        return outgoing

    def _set_bulk(self) -> None:
        """Make the transport keep a snapshot connection to exactly the current receivers."""
        self._transport.set_bulk({each.to for each in self._outgoing.values()})

    # -------------------------------------------------------------- receiving
    def on_part(self, group: Group, sender: NodeId, frame: Frame) -> None:
        """Process and acknowledge a part. The last part replaces the group's state."""
        transfer, number, kind, data = fields_of(frame, int, int, int, bytes)
        incoming = self._incoming.get(group.gid)
        if incoming is not None and (incoming.sender, incoming.transfer) == (sender, transfer):
            status = self._receive_part(group, incoming, number, kind, data)
        elif kind == _Part.BEGIN:
            status = self._receive_begin(group, sender, transfer, data)
        else:
            # This node does not know the transfer, as after its restart or a stall. The sender must start anew.
            status = _AckStatus.FAILED
        incoming = self._incoming.get(group.gid)
        # With DONE or FAILED there may be no transfer any more, and the sender ignores the count.
        received = incoming.received if incoming is not None else 0
        ack = Frame(Kind.SNAPSHOT_ACK, group.gid, [transfer, received, int(status)])
        self._transport.send(sender, ack)

    def on_partial_part(self, sender: NodeId) -> None:
        """Record that bytes of an incomplete part have arrived."""
        self._arriving_from.add(sender)

    def _report_arriving(self, now: float) -> None:
        """Keep the transfers of the nodes whose bytes are arriving alive, at both ends."""
        senders, self._arriving_from = self._arriving_from, set()
        for incoming in self._incoming.values():
            if incoming.sender in senders:
                incoming.progress_at = now
        ack = frame_of(Kind.SNAPSHOT_ACK, _ARRIVING, 0, int(_AckStatus.CONTINUE))
        for sender in sorted(senders):
            self._transport.send(sender, ack)

    def _receive_begin(
        self, group: Group, sender: NodeId, transfer: int, data: bytes
    ) -> _AckStatus:
        """Start importing a transfer, unless the snapshot is not needed or too many are arriving."""
        term, meta = _decode_begin(data)
        message = Message(
            MessageType.SNAPSHOT, self._transport.local.node, sender, term, snapshot=Snapshot(meta)
        )
        if not group.raw.wants_snapshot(message):
            # The core still gets the message, since its response tells the leader how far this node's log goes.
            group.raw.step(message)
            return _AckStatus.DONE
        # A new transfer replaces any earlier one of this group.
        self._drop_incoming(group.gid)
        if len(self._incoming) >= INCOMING_MAX:
            return _AckStatus.FAILED
        self._incoming[group.gid] = _Incoming(
            sender,
            transfer,
            message,
            group.store.importer(meta),
            progress_at=self._monotonic(),
        )
        return _AckStatus.CONTINUE

    def _receive_part(
        self, group: Group, incoming: _Incoming, number: int, kind: int, data: bytes
    ) -> _AckStatus:
        """Store a chunk, or at the END part install the snapshot. Return the status to acknowledge."""
        # An earlier number is a repeat, which is only acknowledged. A later one means that parts were lost.
        if number != incoming.received:
            return _AckStatus.CONTINUE if number < incoming.received else _AckStatus.GAP
        incoming.received += 1
        incoming.progress_at = self._monotonic()
        if kind == _Part.END:
            return self._install(group, data)
        try:
            incoming.importer.add(data)
        except (LimitExceeded, UsageError, PeerError) as error:
            self._drop_incoming(group.gid)
            raise PeerError(f"the peer sent an invalid snapshot: {error}") from None
        return _AckStatus.CONTINUE

    def _install(self, group: Group, digest: bytes) -> _AckStatus:
        """Replace the group's state, and pass the SNAPSHOT message to the core.

        Nothing may run in between, or the core would work with a log that the store has already replaced.
        """
        incoming = self._incoming.pop(group.gid)
        # Ask again, since the term may have changed or the log may have caught up during the transfer.
        if not group.raw.wants_snapshot(incoming.message):
            incoming.importer.abort()
        else:
            try:
                incoming.importer.finish(digest)
            except PeerError:
                return _AckStatus.FAILED  # The chunks are incomplete or do not match the digest.
        group.raw.step(incoming.message)
        return _AckStatus.DONE

    def _drop_incoming(self, gid: GroupId) -> None:
        incoming = self._incoming.pop(gid, None)
        if incoming is not None:
            incoming.importer.abort()

    # -------------------------------------------------------------- resuming and aborting
    def peer_reconnected(self, node: NodeId) -> None:
        """Resume transfers to ``node``, whose acknowledgements may have been lost with the old connection."""
        for transfer, outgoing in self._outgoing.items():
            if outgoing.to == node:
                outgoing.sent = outgoing.acknowledged
                self._pump(transfer)

    def group_removed(self, group: Group) -> None:
        """Abort all transfers of ``group``."""
        for transfer in [n for n, each in self._outgoing.items() if each.group is group]:
            self._release(transfer)
        self._catching_up = [each for each in self._catching_up if each.group is not group]
        for key in [(gid, to) for gid, to in self._queued if gid == group.gid]:
            del self._queued[key]
        self._drop_incoming(group.gid)

    def tick(self) -> None:
        """Resend unacknowledged parts and abort stalled transfers. This is called once per heartbeat interval."""
        now = self._monotonic()
        if self._arriving_from:
            self._report_arriving(now)
        stalled_before = now - self._stall_seconds
        for transfer, outgoing in list(self._outgoing.items()):
            if outgoing.progress_at < stalled_before or not outgoing.is_current:
                self._abort(transfer)
                continue
            silent_since = max(outgoing.sent_at, outgoing.progress_at)
            # After a quarter of the stall timeout in silence, assume that the parts in flight are lost.
            if now - silent_since > self._stall_seconds / _SEND_ATTEMPTS:
                outgoing.sent = outgoing.acknowledged
            self._pump(transfer)
        self._start_queued()
        if self._catching_up:
            self._catching_up = [
                each for each in self._catching_up if _is_catching_up(each, now, stalled_before)
            ]
        stalled = [gid for gid, each in self._incoming.items() if each.progress_at < stalled_before]
        for gid in stalled:
            self._drop_incoming(gid)

    def close(self) -> None:
        """Close all exports and forget all transfers, without notifying peers or cores."""
        for transfer in list(self._outgoing):
            self._release(transfer)
        self._queued.clear()
        self._catching_up.clear()
        self._incoming.clear()


def _is_catching_up(receiver: _CatchUp, now: float, stalled_before: float) -> bool:
    """Update a receiver's progress, and return whether it is still catching up."""
    progress = receiver.group.raw.status().progress.get(receiver.to)
    # `progress` is the leader's record of a follower. There is none if this node no longer leads, or the follower was
    # removed.
    if progress is None:
        return False
    # The follower makes progress if its log has grown. Unanswered appends (`inflight`) count too, since they may only
    # be queued behind those of other groups. That cannot last for ever, because a lost connection clears them.
    if progress.match > receiver.match or progress.inflight:
        receiver.match, receiver.progress_at = max(receiver.match, progress.match), now
    return receiver.match < receiver.goal and receiver.progress_at >= stalled_before


def _decode_begin(data: bytes) -> tuple[Term, SnapshotMeta]:
    """Decode a BEGIN part into the leader's term and the metadata. Raises `PeerError` if it is malformed."""
    try:
        term, *meta = unpack_record(data)
    except CorruptionError, ValueError:
        # The check below rejects term 0.
        term, meta = 0, []
    if type(term) is not int or not 0 < term <= NUMBER_MAX:
        raise PeerError("the peer started a snapshot with a malformed header")
    return Term(term), meta_from_wire(meta)


def _encode_parts(message: Message, export: SnapshotExport) -> Iterator[tuple[_Part, bytes]]:
    """Yield the kind and the data of each part of a transfer, reading the export as it goes."""
    assert message.snapshot is not None, "a SNAPSHOT message carries a snapshot"
    yield _Part.BEGIN, pack_record([message.term, *meta_to_wire(message.snapshot.meta)])
    for chunk in export:
        yield _Part.CHUNK, chunk
    yield _Part.END, export.digest
