"""Sends blocking HTTP requests over a Unix socket, by which web processes and commands call their machine's node.

A *wire* is the small interface through which the clients use an HTTP library. Its methods are async, so that the
blocking and the async client can share their code, but those of this wire block and never suspend.

A web request that starts a job pays for the call of the node itself, and httpx2 takes several times the CPU time of the
rest of that call. A Unix socket needs no TLS and no proxy, so the standard library's parser of responses is enough.
`http.client.HTTPConnection` is not used, because error trackers patch it to export URLs, which may hold values.
"""

from __future__ import annotations

import os
import socket
import threading
from contextlib import suppress
from http.client import HTTPException, HTTPResponse
from typing import TYPE_CHECKING, Final

from raftoral.client.wire import BlockingWire, WireError
from raftoral.errors import InvalidInput

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    import httpx2

    from raftoral.client.wire import Address, Request, Response

IDLE_MAX: Final = 20
"""How many connections to one node are kept between requests."""
_CHUNK_BYTES: Final = 64 * 1024
# With this flag, writing to a closed connection raises an error, and sends the process no SIGPIPE.
_NO_SIGPIPE: Final = getattr(socket, "MSG_NOSIGNAL", 0)


class WireAborted(Exception):
    """`UnixWire.abort` has ended a call. This is no `Unavailable`, which would be retried."""


class _Pool:
    """The connections of one process, until its wire is closed."""

    def __init__(self) -> None:
        self.process = os.getpid()
        self.is_closed = False
        # The connections that can be reused, by the path of their socket, and those that a request is using.
        self.idle: dict[str, list[socket.socket]] = {}
        self.busy: set[socket.socket] = set()

    def take(self, path: str) -> socket.socket | None:
        """Return an idle connection, now marked as busy, or None. A list's `pop` is atomic, so this needs no lock."""
        try:
            sock = self.idle[path].pop()
        except LookupError:
            return None
        self.busy.add(sock)
        return sock

    def connect(self, path: str, timeout: float) -> socket.socket:
        sock = socket.socket(socket.AF_UNIX)
        try:
            sock.settimeout(timeout)
            sock.connect(path)
        except BaseException as error:
            sock.close()
            if isinstance(error, TimeoutError):
                raise WireError("timeout", error) from error
            if isinstance(error, OSError):
                raise WireError("connect", error) from error
            raise
        self.busy.add(sock)
        return sock

    def put_back(self, path: str, sock: socket.socket) -> None:
        self.busy.discard(sock)
        if len(idle := self.idle.setdefault(path, [])) >= IDLE_MAX:
            sock.close()
            return
        idle.append(sock)
        # Another thread has closed the pool, perhaps just before this connection was added.
        if self.is_closed:
            self.close()

    def discard(self, sock: socket.socket) -> None:
        self.busy.discard(sock)
        sock.close()

    def close(self) -> None:
        """Close the idle connections, and wake the threads that use the others."""
        self.is_closed = True
        for path in [*self.idle]:
            while (sock := self.take(path)) is not None:
                self.discard(sock)
        for sock in self.busy.copy():
            # Its thread may have closed the socket meanwhile.
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)


class UnixWire(BlockingWire):
    """A wire with its own code for Unix sockets.

    The base class, which uses httpx2, handles TCP addresses, and everything if the application supplies a
    ``transport``.
    """

    def __init__(self, nodes: list[Address], transport: httpx2.BaseTransport | None = None) -> None:
        super().__init__([each for each in nodes if transport or each.path is None], transport)
        self._pool = _Pool()
        self._aborted = threading.Event()

    async def send(self, to: Address, request: Request) -> Response:
        """Send a request, and return the response once its headers have arrived."""
        if to.path is None or self._transport is not None:
            return await super().send(to, request)
        # After a fork, the connections belong to the parent.
        if (pool := self._pool).process != os.getpid():
            pool = self._pool = _Pool()
        data = _encode(request)
        while True:
            idle = pool.take(to.path)
            sock = idle or pool.connect(to.path, request.timeout)
            try:
                # Check this only after the connection is marked as busy. `abort` sets the event and then shuts down the
                # busy connections, so a concurrent call is stopped by one or the other.
                if self._aborted.is_set():
                    raise WireAborted  # noqa: TRY301
                # If the write fails on a new connection, read the response all the same: the node may have refused the
                # body, responded, and closed the connection.
                if _write(sock, data, request.timeout) or idle is None:
                    return _Response(pool, to.path, sock, request)
            except BaseException as error:
                pool.discard(sock)
                if isinstance(error, OSError | HTTPException):
                    raise _wire_error(error) from error
                raise
            pool.discard(sock)  # The node has closed this idle connection. Try another.

    async def sleep(self, seconds: float) -> None:
        """Sleep between retries."""
        if self._aborted.wait(seconds):
            raise WireAborted

    async def close(self) -> None:
        """Close the connections. A later request opens new ones."""
        pool, self._pool = self._pool, _Pool()
        if pool.process == os.getpid():
            pool.close()
        await super().close()

    def abort(self) -> None:
        """End the calls in flight, and all later ones, with `WireAborted`."""
        self._aborted.set()
        self._pool.close()


class _Response:
    """Implements `raftoral.client.wire.Response`. The constructor reads the headers."""

    def __init__(self, pool: _Pool, path: str, sock: socket.socket, request: Request) -> None:
        self._pool, self._path, self._sock = pool, path, sock
        self._is_complete = False
        if request.read_timeout != request.timeout:
            sock.settimeout(request.read_timeout)
        self._response = response = HTTPResponse(sock, method=request.method)
        try:
            response.begin()
        except BaseException:
            response.close()
            raise
        self.status = response.status
        self.media_type = response.headers.get("content-type", "")

    async def read(self) -> bytes:
        try:
            data = self._response.read()
        except (OSError, HTTPException) as error:
            raise _wire_error(error) from error
        self._is_complete = True
        return data

    async def chunks(self) -> AsyncIterator[bytes]:
        try:
            while chunk := self._response.read1(_CHUNK_BYTES):
                yield chunk
                # The process has forked in the middle of a stream, and must not read its parent's socket. The caller
                # reconnects, as after any break.
                if self._pool.process != os.getpid():
                    raise WireError("broken", OSError("it was opened before a fork"))
        except (OSError, HTTPException) as error:
            raise _wire_error(error) from error

    async def close(self) -> None:
        self._response.close()
        # Reuse a connection only if all of its response was read, or the next request would get the rest.
        if self._is_complete and not self._response.will_close:
            self._pool.put_back(self._path, self._sock)
        else:
            self._pool.discard(self._sock)


def _encode(request: Request) -> bytes:
    lines = [f"{request.method} {request.target} HTTP/1.1", "host: localhost"]
    lines += [f"{name}: {value}" for name, value in request.headers.items()]
    if request.body is not None:
        lines.append(f"content-length: {len(request.body)}")
    # A line break in an argument would otherwise start another header.
    if not "".join(lines).isprintable():
        raise InvalidInput("an argument does not fit into the request's URL or headers")
    return "\r\n".join([*lines, "", ""]).encode() + (request.body or b"")


def _write(sock: socket.socket, data: bytes, timeout: float) -> bool:
    """Send ``data``. Return False if the node has closed the connection, and so has not read all of it."""
    if sock.gettimeout() != timeout:
        sock.settimeout(timeout)
    try:
        sock.sendall(data, _NO_SIGPIPE)
    except ConnectionError:
        return False
    return True


def _wire_error(error: Exception) -> WireError:
    return WireError("timeout" if isinstance(error, TimeoutError) else "broken", error)
