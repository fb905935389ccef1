"""Serves the HTTP application on the event loop of its caller, until that leaves the context.

Owns the listening socket. Unless the caller allows more, it binds to loopback only, because without TLS
tokens and values would travel in the clear. Never touches signals: the process belongs to the
application.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import socket
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import uvicorn

from raftoral.api.app import application
from raftoral.api.connections import Door, Handshake, Https, Protocol
from raftoral.at_fork import close_in_forks
from raftoral.errors import Unavailable, UsageError
from raftoral.transport import unix
from raftoral.transport.addresses import is_loopback, split_address
from raftoral.transport.descriptors import ACCEPTED_AT_ONCE, connections_max
from raftoral.transport.ports import holder_of
from raftoral.transport.unix import UNIX, WAITING_MAX

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator, Sequence

    from raftoral.runtime.node import Served

IDLE_SECONDS: Final = 75
"""Longer than clients (httpx: 5) and load balancers (60) keep a connection, so that no request meets its closing."""
STOP_SECONDS: Final = 1
"""How long requests in flight may take to end once the server stops."""


def listener_at(address: str, *, insecure: bool = False) -> socket.socket:
    """Return a bound socket for ``HOST:PORT`` or ``unix:PATH``; errors are those of `listener`."""
    if address.startswith(UNIX):
        return unix.listener(Path(address.removeprefix(UNIX)))
    return listener(*split_address(address), insecure=insecure)


def _forget(url: str) -> None:
    """Remove the path of a Unix socket."""
    if url.startswith(UNIX):
        Path(url.removeprefix(UNIX)).unlink(missing_ok=True)


def url_of(sock: socket.socket) -> str:
    """Return the URL of a listening socket, as clients take it."""
    if sock.family == socket.AF_UNIX:
        return f"{UNIX}{sock.getsockname()}"
    host, port = sock.getsockname()[:2]
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


def listener(host: str, port: int, *, insecure: bool = False) -> socket.socket:
    """Return a bound socket; port 0 lets the system choose.

    Raises `UsageError` for a host beyond loopback without ``insecure`` and for one that is no
    address of this machine, and `Unavailable` for a taken port, with its holder if that is known.
    """
    if not insecure and not is_loopback(host):
        raise UsageError(
            f"--http {host}:{port} would open the API to other machines, and tokens would "
            "travel in the clear. Add --https, use 127.0.0.1, or add --insecure if you trust everyone on that network"
        )
    try:
        (family, kind, protocol, _, address), *_ = socket.getaddrinfo(
            host.strip("[]"), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
    except OSError as error:
        raise UsageError(
            f"--http {host}:{port} is not an address of this machine: {error}"
        ) from None
    sock = socket.socket(family, kind, protocol)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(address)
        sock.listen(WAITING_MAX)  # Linux reports a taken port here if both sides bound first.
    except OSError as error:
        sock.close()
        raise _cannot_bind(host, port, error) from None
    return sock


def _cannot_bind(host: str, port: int, error: OSError) -> UsageError | Unavailable:
    if error.errno != errno.EADDRINUSE:
        return UsageError(f"cannot listen for HTTP on {host}:{port}: {error.strerror}")
    holder = holder_of(port)
    return Unavailable(
        f"port {port} for HTTP is in use" + (f" by {holder}" if holder else "") + "; stop that "
        "process or choose another port with --http HOST:PORT"
    )


@contextlib.asynccontextmanager
async def serve(
    node: Served,
    host: str = "127.0.0.1",
    port: int = 7480,
    *,
    insecure: bool = False,
    sock: socket.socket | None = None,
    trust: str = "none",
    origins: Sequence[str] = (),
    https: Https | None = None,
) -> AsyncIterator[str]:
    """Serve ``node`` while the context is open; the value is the URL.

    ``sock`` is a socket that `listener` returned earlier. ``insecure`` allows other machines. ``trust`` and
    ``origins`` are those of `Node`. On leaving, no more connections are taken, and requests in flight get
    `STOP_SECONDS` to end. Errors are those of `listener`.
    """
    sock = sock or listener(host, port, insecure=insecure)
    app = application(node, host, trust=trust, origins=origins)
    close_in_forks(sock.fileno())
    door = Door(connections_max(), trusts_user=trust == "user")
    config = uvicorn.Config(
        app,
        http=cast(
            "type[asyncio.Protocol]",
            partial(Handshake, https, door) if https else partial(Protocol, door),
        ),
        ws="none",
        proxy_headers=False,  # The audit log has where a request came from, not what it claims.
        lifespan="off",
        log_config=None,
        access_log=False,
        server_header=False,
        timeout_graceful_shutdown=STOP_SECONDS,
        backlog=ACCEPTED_AT_ONCE,
        timeout_keep_alive=IDLE_SECONDS,
    )
    server = _Server(config)
    task = asyncio.create_task(server.serve([sock]), name="raftoral-http")
    url = url_of(sock).replace("http://", "https://" if https else "http://")
    try:
        await server.started_or_failed(task)
        sock.listen(WAITING_MAX)  # The server has set it to what it accepts in one turn.
        yield url
    finally:
        _forget(url)  # First: as soon as nothing listens there, it may be that of another process.
        app.state.stopping.set()
        server.end()
        for handshake in door.handshakes:
            handshake.cancel()
        await task


_is_ours: ContextVar[bool] = ContextVar("_is_ours", default=False)
"""Whether the code that runs belongs to a server of this module."""


def _concerns_users(record: logging.LogRecord) -> bool:
    """Return whether a message of uvicorn is from the application's own server, or has a traceback.

    "Shutting down" would look as if the application did.
    """
    return not _is_ours.get() or record.exc_info is not None


logging.getLogger("uvicorn.error").addFilter(_concerns_users)


class _Server(uvicorn.Server):
    """uvicorn without its hands on the process's signals."""

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self._up = asyncio.Event()
        self._over = asyncio.Event()

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield

    async def serve(self, sockets: list[socket.socket] | None = None) -> None:
        _is_ours.set(True)  # In this task and those that it begins.
        await super().serve(sockets)

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        self._up.set()

    async def main_loop(self) -> None:
        """Look once a second, for the date in the headers; uvicorn does so ten times."""
        while not await self.on_tick(0):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await self._over.wait()

    def end(self) -> None:
        """Take no more connections, and end soon."""
        self.should_exit = True
        self._over.set()

    async def started_or_failed(self, task: asyncio.Task[None]) -> None:
        up = asyncio.create_task(self._up.wait())
        await asyncio.wait({up, task}, return_when=asyncio.FIRST_COMPLETED)
        up.cancel()
        if task.done():
            task.result()
