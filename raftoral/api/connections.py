"""Limit the HTTP server's connections, identify their peers, and time out slow requests.

Without these limits, idle connections would exhaust the file descriptors that the database needs, and the node
would stop. The classes here plug into uvicorn as protocols; uvicorn still handles the requests.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, cast

import h11
from uvicorn.protocols.http.h11_impl import H11Protocol

from raftoral.api.access import PEER, Peer
from raftoral.at_fork import close_in_forks
from raftoral.convert import to_json
from raftoral.errors import UsageError
from raftoral.security.tls import FileWatcher, TlsFiles, https_context
from raftoral.transport.addresses import is_loopback
from raftoral.transport.users import user_rejection

if TYPE_CHECKING:
    from collections.abc import Callable
    from ssl import SSLContext


REQUEST_SECONDS: Final = 20.0
"""The time allowed to receive a complete request, from the start of the connection or the request's first byte."""
LOG_INTERVAL_SECONDS: Final = 60.0

log = logging.getLogger("raftoral.api")


class ConnectionLimiter:
    """Limits the number of connections to one server, identifies their peers, and logs refusals."""

    def __init__(
        self, limit: int, *, trusts_user: bool, clock: Callable[[], float] = monotonic
    ) -> None:
        """Allow ``limit`` concurrent connections. With ``trusts_user``, this OS user needs no token on loopback."""
        self._limit = limit
        self._trusts_user = trusts_user
        self.handshakes: set[asyncio.Task[None]] = set()
        self._clock = clock
        self._refused = 0
        self._next_log_at = clock()

    def rejection(self, count: int) -> bytes | None:
        """Return a raw 503 response if the connections, including the new one, exceed the limit; else None.

        ``count`` is the number of open connections, not counting TLS handshakes in progress.
        """
        if count + len(self.handshakes) <= self._limit:
            return None
        reason = (
            f"this node has reached its limit of {self._limit} HTTP connections; try again later"
        )
        self.log_refusal(reason)
        body = to_json({"error": {"code": "unavailable", "message": reason}})
        return (
            b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nretry-after: 1\r\n"
            b"connection: close\r\ncontent-length: %d\r\n\r\n%b" % (len(body), body)
        )

    def peer(self, transport: asyncio.BaseTransport) -> Peer:
        """Identify the client of a connection."""
        sock, address = transport.get_extra_info("socket"), transport.get_extra_info("peername")
        if sock.family == socket.AF_UNIX:
            return Peer("the owner of the Unix socket")
        is_same_user = (
            self._trusts_user
            and address
            and is_loopback(address[0])
            and user_rejection(sock) is None
        )
        return Peer(
            "the user of the node" if is_same_user else "", transport.get_extra_info("peercert")
        )

    def log_refusal(self, reason: str) -> None:
        """Log a refusal, at most once a minute, so that a flood cannot fill the disk."""
        self._refused += 1
        now = self._clock()
        if now >= self._next_log_at:
            log.warning(
                "refused %d HTTP connections, most recently because: %s", self._refused, reason
            )
            self._refused, self._next_log_at = 0, now + LOG_INTERVAL_SECONDS


class Protocol(H11Protocol):
    """An HTTP connection that is subject to the connection limit and the request timeout."""

    def __init__(self, limiter: ConnectionLimiter, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self._limiter = limiter
        self._request_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Accept the connection, or respond with 503 if the server is full."""
        super().connection_made(transport)
        close_in_forks(transport.get_extra_info("socket").fileno())
        if (response := self._limiter.rejection(len(self.connections))) is not None:
            transport.write(response)
            transport.close()  # Close immediately, to release the file descriptor.
            return
        self.app_state = {PEER: self._limiter.peer(transport)}
        self._update_timer()

    def data_received(self, data: bytes) -> None:
        """Process the data and update the request timer."""
        super().data_received(data)
        self._update_timer()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the request timer."""
        super().connection_lost(exc)
        self._cancel_timer()

    def _update_timer(self) -> None:
        """Keep the request timer running until the whole request, including its body, has arrived."""
        if self.conn.their_state not in (h11.IDLE, h11.SEND_BODY):
            self._cancel_timer()
        elif self._request_timer is None:
            self._request_timer = self.loop.call_later(REQUEST_SECONDS, self.transport.close)

    def _cancel_timer(self) -> None:
        if self._request_timer is not None:
            self._request_timer.cancel()
            self._request_timer = None


class Https:
    """A server's TLS context, reloaded for new connections when its files change.

    Raises `UsageError` if the initial files are invalid.
    """

    def __init__(self, files: TlsFiles) -> None:
        self._files = files
        self._watched = FileWatcher(files.ca, files.cert, files.key)
        self._context = https_context(files)

    def context(self) -> SSLContext:
        """Return the context for a new connection."""
        try:
            if self._watched.changed():
                self._context = https_context(self._files)
        except UsageError as error:
            log.warning("the API keeps using its old certificate: %s", error)
        return self._context


class Handshake(asyncio.Protocol):
    """A connection during its TLS handshake.

    asyncio's own TLS server would not count these connections, so clients that send nothing could exceed the limit.
    """

    def __init__(self, https: Https, limiter: ConnectionLimiter, **kwargs: Any) -> None:
        self._https, self._limiter, self._http = https, limiter, Protocol(limiter, **kwargs)
        self._buffered = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake, or abort the connection if the server is full."""
        plain = cast("asyncio.Transport", transport)
        if self._limiter.rejection(len(self._http.connections) + 1):
            plain.abort()
            return
        plain.pause_reading()
        task = asyncio.create_task(self._upgrade_to_tls(plain))
        self._limiter.handshakes.add(task)
        task.add_done_callback(self._limiter.handshakes.discard)

    def data_received(self, data: bytes) -> None:
        """Buffer request data that arrives together with the end of the handshake."""
        self._buffered += data

    async def _upgrade_to_tls(self, plain: asyncio.Transport) -> None:
        """Perform the TLS handshake, then hand the connection and any buffered data to the HTTP protocol."""
        try:
            secured = await self._http.loop.start_tls(
                plain,
                self,
                self._https.context(),
                server_side=True,
                ssl_handshake_timeout=REQUEST_SECONDS,
            )
        except OSError as error:
            self._limiter.log_refusal(f"TLS handshake failed: {error}")
            return
        if secured is not None and not plain.is_closing():
            secured.set_protocol(self._http)
            self._http.connection_made(secured)
            if self._buffered and not secured.is_closing():
                self._http.data_received(self._buffered)
