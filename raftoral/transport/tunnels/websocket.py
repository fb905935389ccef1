"""A `Carrier` that sends bytes as binary WebSocket messages.

It lets a connection between two nodes pass through an HTTP proxy (`raftoral.transport.tunnels.tunnel`). It does no I/O:
`receive` unwraps what the socket has read, and `outgoing` wraps the bytes in ``pending``. ``url`` is None at the
listening end.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

from websockets.client import ClientProtocol
from websockets.frames import DATA_OPCODES, CloseCode, Frame
from websockets.http11 import Request
from websockets.protocol import State
from websockets.server import ServerProtocol
from websockets.uri import parse_uri

from raftoral.transport.tunnels.carrier import Carrier

MESSAGE_BYTES_MAX: Final = 16 * 1024
"""Longer writes are split into messages of this size.

The receiver sees only whole messages. On a slow link, a long one would make the sender look silent until it has
arrived.
"""

_SILENT: Final = logging.Logger(__name__, logging.CRITICAL)
"""A logger that drops the lines of websockets, which would log each connection, and at DEBUG each payload."""


class WebSocket(Carrier):
    """One end of a WebSocket."""

    def __init__(self, url: str | None) -> None:
        super().__init__(url)
        self._protocol: ClientProtocol | ServerProtocol
        if url is None:
            # Accept only requests without an Origin header. A browser always sends one, and CORS does not apply to
            # WebSockets, so any web page could otherwise reach this node through its visitor.
            self._protocol = ServerProtocol(
                origins=[None], max_size=MESSAGE_BYTES_MAX, logger=_SILENT
            )
        else:
            # http:// becomes ws://, and https:// becomes wss://.
            uri = parse_uri(url.replace("http", "ws", 1))
            self._protocol = ClientProtocol(uri, max_size=MESSAGE_BYTES_MAX, logger=_SILENT)
            self._protocol.send_request(self._protocol.connect())

    def receive(self, data: bytes) -> bytes:
        """Return the payload in bytes from the socket. A failure or the end of the stream sets ``end_reason``."""
        protocol, parts = self._protocol, []
        protocol.receive_data(data)
        for event in protocol.events_received():
            if isinstance(event, Frame) and event.opcode in DATA_OPCODES:
                parts.append(event.data)
            # The listening end responds to the HTTP request that opens the WebSocket, unless it has closed already.
            elif isinstance(event, Request) and not protocol.eof_sent:
                assert isinstance(protocol, ServerProtocol)
                # websockets 15 raises this error when its rejection quotes a header that is not ASCII. The request is
                # rejected either way.
                with suppress(UnicodeEncodeError):
                    protocol.send_response(protocol.accept(event))
        # The opening request has failed, a frame was invalid, or the other end has closed the WebSocket.
        if problem := protocol.handshake_exc or protocol.parser_exc or protocol.close_rcvd:
            self.end_reason = f"the WebSocket ended: {str(problem)!r:.200}"
        # Frames that were sent along with a refused request must have no effect.
        is_refused = protocol.handshake_exc or protocol.state is State.CONNECTING
        return b"" if is_refused else b"".join(parts)

    def outgoing(self) -> bytes:
        """Wrap ``pending`` once the WebSocket is open, and return all bytes for the socket."""
        while self.pending and self._protocol.state is State.OPEN:
            self._protocol.send_binary(self.pending[:MESSAGE_BYTES_MAX])
            del self.pending[:MESSAGE_BYTES_MAX]
        return b"".join(self._protocol.data_to_send())

    def finish(self) -> None:
        """Queue a close frame, so that a proxy delivers the last payload and reports no error."""
        if self._protocol.state is State.OPEN:
            self._protocol.send_close(CloseCode.NORMAL_CLOSURE)
