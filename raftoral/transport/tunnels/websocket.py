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
"""Longer writes are split, so that arriving bytes remain a sign of life on a slow link."""

_SILENT: Final = logging.Logger(__name__, logging.CRITICAL)
"""The library would log each connection, and payloads if the application logs at DEBUG."""


class WebSocket(Carrier):
    """One end of a WebSocket."""

    def __init__(self, url: str | None) -> None:
        super().__init__(url)
        self._protocol: ClientProtocol | ServerProtocol
        if url is None:
            # WebSockets ignore CORS. A browser always sends Origin, and a node never does.
            self._protocol = ServerProtocol(
                origins=[None], max_size=MESSAGE_BYTES_MAX, logger=_SILENT
            )
        else:
            uri = parse_uri(url.replace("http", "ws", 1))
            self._protocol = ClientProtocol(uri, max_size=MESSAGE_BYTES_MAX, logger=_SILENT)
            self._protocol.send_request(self._protocol.connect())

    def receive(self, data: bytes) -> bytes:
        """See `Carrier.receive`."""
        protocol, parts = self._protocol, []
        protocol.receive_data(data)
        for event in protocol.events_received():
            if isinstance(event, Frame) and event.opcode in DATA_OPCODES:
                parts.append(event.data)
            elif isinstance(event, Request) and not protocol.eof_sent:
                assert isinstance(protocol, ServerProtocol)
                # websockets 15 fails to quote a non-ASCII header in its refusal.
                with suppress(UnicodeEncodeError):
                    protocol.send_response(protocol.accept(event))
        if problem := protocol.handshake_exc or protocol.parser_exc or protocol.close_rcvd:
            self.end_reason = f"the WebSocket ended: {str(problem)!r:.200}"
        # Frames that were sent along with a refused request must have no effect.
        is_refused = protocol.handshake_exc or protocol.state is State.CONNECTING
        return b"" if is_refused else b"".join(parts)

    def outgoing(self) -> bytes:
        """See `Carrier.outgoing`."""
        while self.pending and self._protocol.state is State.OPEN:
            self._protocol.send_binary(self.pending[:MESSAGE_BYTES_MAX])
            del self.pending[:MESSAGE_BYTES_MAX]
        return b"".join(self._protocol.data_to_send())

    def finish(self) -> None:
        """See `Carrier.finish`."""
        if self._protocol.state is State.OPEN:
            self._protocol.send_close(CloseCode.NORMAL_CLOSURE)
