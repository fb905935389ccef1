"""A `Carrier` for ``rpc Connect(stream google.protobuf.BytesValue) returns (stream google.protobuf.BytesValue)``.

It speaks HTTP/2 on the node's own socket and thread, so it needs neither grpcio's threads nor another port.

It lets a connection between two nodes pass through a gRPC proxy (`raftoral.transport.tunnels.tunnel`). It does no I/O:
`receive` unwraps what the socket has read, and `outgoing` wraps the bytes in ``pending``. ``url`` is None at the
listening end.

The *payload*, the bytes that plain TCP would carry, is wrapped three times::

    HTTP/2 DATA frame    9 bytes of header, which h2 adds and removes
      gRPC message       1 byte "is compressed", 4 bytes of size
        BytesValue       the tag 0x0A, the payload's size as a varint, the payload
"""

from __future__ import annotations

from struct import Struct
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import H2Error
from h2.settings import SettingCodes

from raftoral.errors import PeerError
from raftoral.transport.tunnels.carrier import Carrier

if TYPE_CHECKING:
    from collections.abc import Iterator

DEFAULT_METHOD: Final = "/raftoral.Peer/Connect"
_MEDIA_TYPE: Final = "application/grpc"
_WINDOW_BYTES: Final = 8 * 1024 * 1024
"""How much the other end may send unacknowledged. HTTP/2's default of 64 KiB would throttle a distant peer."""
_PREFIX: Final = Struct(">BI")
"""Whether a message is compressed, and its size."""
_FIELD_TAG: Final = 0x0A
"""Protobuf's tag for field 1 with a length, the only field of a BytesValue."""
_PAYLOAD_BYTES_MAX: Final = 16_376
_MESSAGE_BYTES_MAX: Final = 16_384
"""The size of the largest payload once it is wrapped. Every HTTP/2 peer accepts frames of this size."""
_FRAME_HEADER_BYTES: Final = 9
_GOAWAY: Final = 7
"""The type of the HTTP/2 frame by which one end announces that it accepts no further streams."""
_GOAWAY_FIELDS: Final = Struct(">II")
"""The last stream that the sender processes, and the error code."""
_PREFACE_BYTES: Final = 24
"""What a client sends before its first frame."""


class GrpcStream(Carrier):
    """One end of an HTTP/2 connection with a single gRPC stream."""

    def __init__(self, url: str | None) -> None:
        super().__init__(url)
        self._received = bytearray()
        """The data of the stream that does not form a complete gRPC message yet."""
        self._partial_frame = bytearray()
        """The bytes from the socket that do not form a complete HTTP/2 frame yet."""
        self._preface_left = _PREFACE_BYTES if url is None else 0
        self._wrapped = b""
        """The part of a message that waits for room in the flow control window."""
        self._stream = 0
        """The id of the stream while it is open, otherwise 0."""
        self._http = http = H2Connection(
            H2Configuration(client_side=url is not None, header_encoding="latin-1")
        )
        # A connection carries one tunnel. A proxy that shares its connections must see this limit in the first SETTINGS
        # frame. h2 sends only acknowledged settings there, hence the call of `acknowledge`.
        http.local_settings.max_concurrent_streams = 1
        http.local_settings.acknowledge()
        http.initiate_connection()
        http.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: _WINDOW_BYTES})
        http.increment_flow_control_window(_WINDOW_BYTES)
        if url is not None:
            self._stream = http.get_next_available_stream_id()
            http.send_headers(self._stream, _request_headers(url))

    def receive(self, data: bytes) -> bytes:
        """Return the payload in bytes from the socket, including any before an error. Errors set ``end_reason``."""
        payload = bytearray()
        try:
            for frame in self._take_frames(data):
                for event in self._http.receive_data(frame):
                    self._on_event(event)
                    payload += b"".join(self._take_payloads())
        except (H2Error, PeerError) as error:
            self._stream = 0
            self.end_reason = f"the gRPC stream ended: {str(error)!r:.200}"
        return bytes(payload)

    def _take_frames(self, data: bytes) -> Iterator[bytes]:
        """Yield the client's preface and the complete frames, except a GOAWAY that lets the stream continue.

        A proxy may send a GOAWAY only to say that it accepts no new streams. By RFC 9113, section 6.8, the existing
        ones continue. But h2 closes its connection at any GOAWAY, so it must not see that frame.
        """
        if preface := data[: self._preface_left]:
            self._preface_left -= len(preface)
            yield preface
        buffer = self._partial_frame
        buffer += data[len(preface) :]
        while len(buffer) >= _FRAME_HEADER_BYTES:
            # A frame starts with three bytes of length.
            if (size := int.from_bytes(buffer[:3])) > self._http.max_inbound_frame_size:
                raise PeerError("the other end does not speak HTTP/2, or a frame is too large")
            if len(buffer) < (end := _FRAME_HEADER_BYTES + size):
                return
            frame = bytes(buffer[:end])
            del buffer[:end]
            if not self._is_graceful_goaway(frame):
                yield frame

    def _is_graceful_goaway(self, frame: bytes) -> bool:
        """Return whether a frame is a GOAWAY without an error, which lets our open stream continue."""
        # The type follows the length. A GOAWAY that is too short is left for h2 to reject.
        if frame[3] != _GOAWAY or len(frame) < _FRAME_HEADER_BYTES + _GOAWAY_FIELDS.size:
            return False
        last_stream, error = _GOAWAY_FIELDS.unpack_from(frame, _FRAME_HEADER_BYTES)
        # A client's GOAWAY counts only the streams that the server has opened, and it opens none.
        is_accepted = self.url is None or last_stream >= self._stream
        return bool(self._stream) and is_accepted and not error

    def _on_event(self, event: events.Event) -> None:
        """Handle an event of h2. Raises `PeerError` if the stream is rejected or has ended."""
        match event:
            case events.DataReceived():
                self._received += event.data
                self._http.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            case events.RequestReceived() | events.ResponseReceived():
                _check_headers({str(name): str(value) for name, value in event.headers})
                # The listening end accepts the request, which opens the stream in both directions.
                if self.url is None:
                    self._stream = event.stream_id
                    headers = [(":status", "200"), ("content-type", _MEDIA_TYPE)]
                    self._http.send_headers(self._stream, headers)
            case events.StreamEnded() | events.StreamReset() | events.ConnectionTerminated():
                raise PeerError("the other end closed it")
            case _:
                pass  # The library handles settings, pings and windows.

    def _take_payloads(self) -> Iterator[bytearray]:
        """Remove the complete messages from the buffer, and yield their payloads."""
        while len(self._received) >= _PREFIX.size:
            _, size = _PREFIX.unpack_from(self._received)
            if (end := _PREFIX.size + size) > _MESSAGE_BYTES_MAX:
                raise PeerError(f"a message has more than {_MESSAGE_BYTES_MAX} bytes")
            if len(self._received) < end:
                return
            # The field's tag, and its length as a varint of one or two bytes.
            field_header_size = 2 if size < 2 + 128 else 3
            payload = self._received[_PREFIX.size + field_header_size : end]
            # One comparison with the header that we would write checks the compression flag, the tag and both sizes.
            if not self._received.startswith(_message_header(len(payload))):
                raise PeerError("a message is not an uncompressed BytesValue")
            del self._received[:end]
            yield payload

    def outgoing(self) -> bytes:
        """Wrap as much of ``pending`` as HTTP/2's flow control allows now, and return the bytes for the socket."""
        while self._stream and (self._wrapped or self.pending):
            if (room := self._http.local_flow_control_window(self._stream)) <= 0:
                break
            if not self._wrapped:
                payload = self.pending[:_PAYLOAD_BYTES_MAX]
                del self.pending[:_PAYLOAD_BYTES_MAX]
                self._wrapped = _message_header(len(payload)) + payload
            self._http.send_data(self._stream, self._wrapped[:room])
            self._wrapped = self._wrapped[room:]
        return self._http.data_to_send()

    def finish(self) -> None:
        """End the stream. The listening end sends gRPC's status OK, so that a proxy reports no error."""
        stream, self._stream = self._stream, 0
        if stream and self.url is None:
            self._http.send_headers(stream, [("grpc-status", "0")], end_stream=True)


def _request_headers(url: str) -> list[tuple[str, str]]:
    """Return the headers with which the dialling end opens the stream."""
    parts = urlsplit(url)
    return [
        (":method", "POST"),
        (":scheme", parts.scheme.replace("grpc", "http")),
        (":authority", parts.netloc),
        (":path", parts.path if parts.path.strip("/") else DEFAULT_METHOD),
        ("content-type", _MEDIA_TYPE),
        ("te", "trailers"),
    ]


def _check_headers(headers: dict[str, str]) -> None:
    """Raise `PeerError` unless the headers of a request or a response start a stream between nodes."""
    if headers.get(":status", "200") != "200":
        raise PeerError(f"HTTP {headers[':status']}")
    # A status among the first headers means that the call has ended at once, as when a proxy has no route.
    if "grpc-status" in headers:
        raise PeerError(f"status {headers['grpc-status']} {headers.get('grpc-message', '')}")
    # A web page must not be able to reach a node through its visitor's browser.
    if "origin" in headers:
        raise PeerError("a request with an Origin header comes from a browser")
    if not headers.get("content-type", "").startswith(_MEDIA_TYPE):
        raise PeerError(f"the content type is not {_MEDIA_TYPE}")


def _message_header(size: int) -> bytes:
    """Return the bytes that precede a payload: the gRPC prefix, the field's tag, and its size as a varint."""
    # A varint has 7 bits in each byte, lowest first, and the top bit says that another byte follows.
    varint = [size] if size < 128 else [size & 127 | 128, size >> 7]
    return _PREFIX.pack(0, 1 + len(varint) + size) + bytes([_FIELD_TAG, *varint])
