"""The layer between a socket and the `Connection` whose bytes a `Carrier` wraps.

Some platforms let nodes reach each other only through an HTTP proxy. A peer's address is then a URL, and the bytes that
plain TCP would carry, the *payload*, travel inside a WebSocket or a gRPC stream:

    Connection (frames, handshake, mutual TLS)  <->  Tunnel with a Carrier  <->  socket  <->  proxy

A `Carrier` does the wrapping for one of those two protocols. The `Connection` takes the `Tunnel` for its socket, so it
works as over TCP. Its handshake starts with a HELLO frame, in which the dialling node says who it is.
"""

from __future__ import annotations

import asyncio
import ssl
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from raftoral.errors import PeerError

if TYPE_CHECKING:
    from raftoral.transport.connection import Connection
    from raftoral.transport.tcp import TcpTransport
    from raftoral.transport.tunnels.carrier import Carrier

HANDSHAKE_BYTES_MAX: Final = 64 * 1024
"""How much a dialling end may send until its HELLO is accepted, including the HTTP request."""
SCHEME_BY_FIRST_BYTE: Final = {b"G": "http", b"P": "grpc"}
"""A WebSocket starts with GET, and HTTP/2 with PRI. Plain TCP or TLS between nodes starts with neither letter."""


class Scheme(NamedTuple):
    """What the scheme of a URL stands for. ``tls`` verifies the proxy, not the node."""

    carrier: type[Carrier]
    tls: ssl.SSLContext | None


def load_scheme(name: str) -> Scheme:
    """Import a scheme's library and read the system's certificate authorities. The first call is slow."""
    tls = None
    if name in ("https", "grpcs"):
        tls = ssl.create_default_context()
        tls.set_alpn_protocols(["h2" if name == "grpcs" else "http/1.1"])
    if name.startswith("grpc"):
        from raftoral.transport.tunnels.grpc_stream import GrpcStream

        return Scheme(GrpcStream, tls)
    from raftoral.transport.tunnels.websocket import WebSocket

    return Scheme(WebSocket, tls)


class Tunnel(asyncio.Protocol):
    """The asyncio protocol of a socket, and the asyncio transport of the `Connection` inside it."""

    def __init__(
        self, owner: TcpTransport, inner: Connection, carrier: Carrier | None = None
    ) -> None:
        """At the listening end, the first byte that arrives chooses the ``carrier``, or none for plain TCP."""
        self._owner = owner
        self._inner = inner
        self._carrier = carrier
        self._handshake_bytes = 0
        """At the listening end, the bytes received before the HELLO was accepted."""
        self._has_had_payload = False
        """Whether any payload has arrived, which shows that the tunnel reaches a node and not only a proxy."""
        self._is_socket_full = False
        self._is_inner_paused = False

    # -------------------------------------------------------------- called by the socket
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the inner connection at once, so that its limits and its timeout cover the HTTP request."""
        self._socket = cast("asyncio.Transport", transport)
        # The inner connection calls these on its transport, and they need no wrapping.
        self.abort = self._socket.abort
        self.is_closing = self._socket.is_closing
        self.get_extra_info = self._socket.get_extra_info
        self._inner.connection_made(cast("asyncio.Transport", self))

    def data_received(self, data: bytes) -> None:
        """Pass the payload on to the inner connection."""
        # At the listening end, the sender is still a stranger. Its first byte chooses the carrier, and its bytes are
        # counted, so that it cannot make the carrier buffer without limit.
        if not self._inner.is_accepted and not self._inner.has_dialled:
            if not self._handshake_bytes and (scheme := SCHEME_BY_FIRST_BYTE.get(data[:1])):
                self._carrier = load_scheme(scheme).carrier(url=None)
            self._handshake_bytes += len(data)
        if self._carrier is None:
            self._inner.data_received(data)
        elif self._handshake_bytes > HANDSHAKE_BYTES_MAX:
            self._end(f"its handshake has more than {HANDSHAKE_BYTES_MAX} bytes")
        else:
            self._unwrap(self._carrier, data)

    def _unwrap(self, carrier: Carrier, data: bytes) -> None:
        """Pass the payload in ``data`` to the inner connection, and close that if the carrier's stream has ended."""
        if payload := carrier.receive(data):
            self._has_had_payload = True
            self._inner.data_received(payload)
        else:
            # The node may have put off work because this socket was readable, so tell it that the read is done. The
            # inner connection is not told, since it would take a proxy's ping for a sign of life from the peer.
            self._owner.on_read()
        # Send what the carrier has to say in response, and any payload for which there is room now.
        self.write(b"")
        if carrier.end_reason:
            self._end(carrier.end_reason)

    def _end(self, reason: str) -> None:
        """Close the inner connection because the tunnel has failed or ended."""
        # At the listening end, a request that has brought no payload is reported through `fail`, which logs why.
        if not self._has_had_payload and not self._inner.has_dialled:
            self._inner.fail(PeerError(reason))
        self.connection_lost(PeerError(reason))

    def connection_lost(self, exc: Exception | None) -> None:
        """Close the inner connection."""
        # We have dialled, and no payload ever came back. The likely cause is the proxy's routing, so say that.
        if self._carrier is not None and self._carrier.url and not self._has_had_payload:
            self._inner.close(
                f"{self._carrier.url} leads to no node ({exc or 'no response'}). The proxy must route it to "
                "the --listen address of a running node whose --advertise is a URL. For TCP, write HOST:PORT"
            )
        self._inner.connection_lost(exc)

    def pause_writing(self) -> None:
        """Note that the socket's buffer is full."""
        self._is_socket_full = True

    def resume_writing(self) -> None:
        """Continue now that the socket's buffer has room."""
        self._is_socket_full = False
        self.write(b"")

    # -------------------------------------------------------------- called by the inner connection
    def write(self, data: bytes) -> None:
        """Send ``data`` and the carrier's own messages. Pause the inner connection while anything has to wait."""
        if self._socket.is_closing():
            return
        if self._carrier is not None:
            self._carrier.pending += data
            data = self._carrier.outgoing()
        if data:
            self._socket.write(data)
        must_pause = self._is_socket_full or bool(self._carrier and self._carrier.pending)
        was_paused, self._is_inner_paused = self._is_inner_paused, must_pause
        if must_pause:
            self._inner.pause_writing()
        elif was_paused:
            self._inner.resume_writing()

    def close(self) -> None:
        """End the stream, and close the socket without waiting for the other end."""
        if self._carrier is not None:
            self._carrier.finish()
            self.write(b"")
        # A graceful close would wait for a proxy that does not read, or for the end of its TLS session.
        if self._is_socket_full or self.get_extra_info("sslcontext"):
            self._socket.abort()
        else:
            self._socket.close()
