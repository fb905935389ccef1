"""Encode and decode the frames that nodes exchange, without I/O.

A frame is a length (u32), a crc32 (u32) and one record ``[kind, group, body]``. It names neither cluster nor
sender, because the connection's handshake establishes both.

Each size limit is checked before the bytes that it covers are buffered or parsed. Malformed input always raises
`PeerError`, never another exception. The interface (feed bytes, then fetch the next event) follows h11.

``group`` is the id of a Raft group. Frames that concern no single group carry `MANAGEMENT`, which is 0. The
exception is a HELLO, which uses that field to say whether its sender supports PROOF.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct
from typing import Any, Final, NamedTuple
from zlib import crc32

from raftoral.codec import DECODE_ERRORS, pack_record, record_reader, unpack_record
from raftoral.errors import CorruptionError, LimitExceeded, PeerError
from raftoral.ids import MANAGEMENT, GroupId
from raftoral.raft.messages import Message  # noqa: TC001  # read at run time, for its fields

FRAME_BYTES_MAX: Final = 1024 * 1024
"""Maximum size of a frame's record, excluding the 8-byte header."""

PROTOCOL_VERSION: Final = 1

_HEADER: Final = Struct(">II")
_HEADER_BYTES: Final = _HEADER.size


class Kind(IntEnum):
    """The kind of a frame. The comment after each kind lists the fields of its body."""

    # The handshake: a node says who it is, and the other may reject it.
    HELLO = 0  # protocol version, cluster, node, name, wall clock in ms
    REFUSED = 1  # reason
    # A sign of life, and the messages of the Raft protocol.
    BEAT = 2  # wall clock in ms
    RAFT = 3  # (group, message), (group, message), ...
    # A node forwards commands to a leader, which says where it has appended them. A node that is no member of the group
    # does not apply them itself, so it also gets their results.
    PROPOSE = 4  # entry kind, which responses the sender needs, first proposal id, [command, ...]
    PROPOSED = 5  # first id, appended, rejected, first index, term, error code, leader, reason
    APPLIED = 6  # proposal id, result, proposal id, result, ...
    # A call of a method on another node.
    REQUEST = 7  # request id, method, value
    REPLY = 8  # request id, the encoded value or error, the error's code or None
    # The transfer of a group's whole state, in numbered parts.
    SNAPSHOT = 9  # transfer id, part number, kind of part, bytes
    SNAPSHOT_ACK = 10  # transfer id, parts received, status
    BULK = 11  # like HELLO, but opens a connection for SNAPSHOT frames only
    # Replaces the heartbeats of all idle groups that the sender leads.
    IDLE = 12  # [group, term, commit index], ...
    # The end of the handshake, which shows that large frames pass in both directions.
    PROOF = 13  # padding; sent only if both ends have said in their HELLO that they support it
    PROVED = 14  # wall clock in ms; confirms a PROOF


_KINDS: Final = tuple(Kind)


class Frame(NamedTuple):
    """One message between two nodes. ``body`` holds ints, strings, bytes, None and lists of these.

    The body of a RAFT frame holds pairs of a group id and a `Message`.
    """

    kind: Kind
    group: GroupId
    body: list[Any]


class _RaftFrame(NamedTuple):
    """The schema for decoding a RAFT frame, which checks the field types of all its messages in one pass."""

    kind: Kind
    group: GroupId
    body: list[tuple[GroupId, Message]]


_read_raft: Final = record_reader(_RaftFrame)
_RAFT_HEAD: Final = bytes([0x93, Kind.RAFT])
"""The first bytes of a RAFT frame's record: msgpack's marker for a list of three, and the kind."""


def frame_of(kind: Kind, *body: object) -> Frame:
    """Return a frame that belongs to the connection rather than to a group."""
    return Frame(kind, MANAGEMENT, list(body))


def encode(frame: Frame) -> bytes:
    """Encode one frame. Raises `LimitExceeded` if its record is larger than 1 MiB."""
    record = pack_record(frame)
    if len(record) > FRAME_BYTES_MAX:
        raise LimitExceeded(
            f"a {frame.kind.name} frame of {len(record):,} bytes exceeds the limit of {FRAME_BYTES_MAX:,}"
        )
    return _HEADER.pack(len(record), crc32(record)) + record


class Decoder:
    """An incremental parser from a connection's bytes to frames. It buffers at most one incomplete frame.

    A `PeerError` is final: every later call of `next_frame` raises it again.
    """

    def __init__(self) -> None:
        self._buffer = b""
        self._at = 0
        """The offset in `_buffer` at which the next frame starts."""
        self._pending: list[bytes] = []
        """Later reads that are not joined to `_buffer` yet, because the frame would still be incomplete."""
        self._missing = 0
        """How many more bytes must arrive to complete the next frame, or its header."""
        self._error: PeerError | None = None

    def receive(self, data: bytes) -> None:
        """Add received bytes to the buffer."""
        # The usual case: nothing is left over from earlier reads, so no copy is needed.
        if self._at == len(self._buffer) and not self._pending:
            self._buffer, self._at, self._missing = data, 0, 0
            return
        # Join only once the frame is complete, so that a frame sent byte by byte still takes linear time.
        self._pending.append(data)
        self._missing -= len(data)
        if self._missing <= 0:
            self._buffer = b"".join((self._buffer[self._at :], *self._pending))
            self._at = 0
            self._pending = []

    @property
    def has_partial_frame(self) -> bool:
        """Whether bytes are buffered that `next_frame` has not returned."""
        return self._at < len(self._buffer) or bool(self._pending)

    def next_frame(self) -> Frame | None:
        """Return the next complete frame, or None if more bytes are needed."""
        if self._error is not None:
            raise self._error
        if self._pending:
            return None
        buffer, offset = self._buffer, self._at
        if len(buffer) - offset < _HEADER_BYTES:
            self._missing = _HEADER_BYTES - len(buffer) + offset
            return None
        length, checksum = _HEADER.unpack_from(buffer, offset)
        if length > FRAME_BYTES_MAX:
            raise self._fail(f"a frame of {length:,} bytes; the limit is {FRAME_BYTES_MAX:,}")
        start = offset + _HEADER_BYTES
        end = start + length
        if end > len(buffer):
            self._missing = end - len(buffer)
            return None
        record = memoryview(buffer)[start:end]
        if crc32(record) != checksum:
            raise self._fail("a frame whose checksum does not match")
        self._at = end
        # RAFT frames are the most frequent, so they have a typed decoder that builds their messages directly.
        if not buffer.startswith(_RAFT_HEAD, start):
            return self._frame(record)
        try:
            frame: Frame = _read_raft(record)
        except DECODE_ERRORS as error:
            raise self._fail(f"a malformed RAFT frame: {error}") from None
        if frame.group != MANAGEMENT:
            raise self._fail("a RAFT frame with a group id in its header")
        return frame

    def _frame(self, record: memoryview) -> Frame:
        """Decode and check the record of any frame other than a RAFT frame."""
        try:
            fields = unpack_record(record)
        except CorruptionError as error:
            raise self._fail(str(error)) from None
        if len(fields) != 3:
            raise self._fail(f"a frame of {len(fields)} fields instead of 3")
        kind, group, body = fields
        # A RAFT frame gets here only if its first bytes are encoded unusually. Its messages would be unchecked.
        if type(kind) is not int or not 0 <= kind < len(_KINDS) or kind == Kind.RAFT:
            raise self._fail(f"a frame of the unknown kind {kind!r:.40}")
        if type(group) is not int or group < 0 or type(body) is not list:
            raise self._fail(f"a {_KINDS[kind].name} frame with fields of the wrong types")
        return Frame(_KINDS[kind], GroupId(group), body)

    def _fail(self, reason: str) -> PeerError:
        """Record and return the error that this decoder raises from now on."""
        self._error = PeerError(f"the peer sent {reason}")
        return self._error


def fields_of(frame: Frame, *kinds: type) -> list[Any]:
    """Return the frame's body. Raises `PeerError` unless its fields have exactly the types ``kinds``.

    ``object`` matches any type.
    """
    body = frame.body
    if len(body) != len(kinds) or any(
        kind is not object and type(field) is not kind
        for field, kind in zip(body, kinds, strict=True)
    ):
        raise PeerError(f"the peer sent a malformed {frame.kind.name} frame")
    return body
