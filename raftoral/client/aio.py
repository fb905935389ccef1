"""Sends the HTTP requests of `AsyncClient`, and of other asynchronous callers of a node, with aiohttp.

A *wire* is the small interface through which the clients use an HTTP library: `send`, `sleep` and `close`. The other
wires use httpx2. With that library, `AsyncClient` took 1.5 times the CPU time for single calls, and 3.2 times with 30
calls in flight.

An aiohttp session belongs to one event loop, but an application may use one client in several: in threads, in repeated
calls of `asyncio.run`, or after a fork. So the wire has a `_Pool` for each loop and node.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, NamedTuple

import aiohttp
from yarl import URL

from raftoral.client.wire import RefusedTunnel, WireError, inherited_connections
from raftoral.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Iterator

    from raftoral.client.wire import Address, Request, Response

KEEP_ALIVE_S: Final = 5.0
"""How long an idle connection is kept. This is shorter than the timeouts of proxies."""
_BUFFERED_BYTES: Final = 16 * 1024
"""Requests up to this size are written without waiting for the server to read them."""


class _Pool(NamedTuple):
    """One loop's connections to one node. They are closed on that loop when the last reference is dropped.

    ``closing`` is a suspended generator whose finalization closes ``session``. ``process`` is the creator's pid.
    """

    session: aiohttp.ClientSession
    base: URL
    closing: AsyncGenerator[None]
    process: int


class AiohttpWire:
    """Sends requests on the caller's event loop. Each loop, and so each thread and process, has its own connections."""

    def __init__(self) -> None:
        self._pools: dict[tuple[asyncio.AbstractEventLoop, Address], _Pool] = {}

    async def _pool(self, to: Address) -> _Pool:
        """Return the running loop's connections to a node."""
        loop = asyncio.get_running_loop()
        pool = self._pools.get((loop, to))
        if pool is not None and pool.process == os.getpid() and not pool.session.closed:
            return pool
        # Drop the pools of loops that have stopped, and refuse a loop from before a fork. Other threads may change the
        # dict meanwhile, so iterate over a copy.
        for key, other in self._pools.copy().items():
            other_loop, _ = key
            if other.process == os.getpid():
                if not other_loop.is_running():
                    self._pools.pop(key, None)  # A request in flight keeps its own reference.
            elif other_loop is loop:
                raise UsageError(
                    "this event loop was used before a fork, so it reads the connections of another process; "
                    "use a new loop after the fork, for example with `asyncio.run`"
                )
        session = _create_session(to)
        pool = _Pool(session, URL(to.base), _close_on_finalize(session), os.getpid())
        self._pools[loop, to] = pool
        # Start the generator. From then on, the loop runs its `finally` when it is dropped or the loop shuts down.
        await anext(pool.closing)
        return pool

    async def send(self, to: Address, request: Request) -> Response:
        """Send a request, and return the response once its headers have arrived."""
        pool = await self._pool(to)
        # aiohttp has no timeout for writing. A large body could hang on a node that does not read, so limit the whole
        # request.
        is_large = len(request.body or b"") > _BUFFERED_BYTES
        limit_s = request.timeout + request.read_timeout if is_large else None
        headers, tunnel_headers = request.headers, None
        if to.proxy is not None:
            # For HTTPS, the proxy sees only the CONNECT that opens the tunnel, so its credentials go there.
            if pool.base.scheme == "https":
                tunnel_headers = to.proxy.headers
            else:
                headers = headers | to.proxy.headers
        with _map_errors():
            try:
                async with asyncio.timeout(limit_s):
                    response = await pool.session.request(
                        request.method,
                        URL(str(pool.base).rstrip("/") + request.target, encoded=True),
                        headers=headers,
                        data=request.body,
                        allow_redirects=False,
                        proxy=None if to.proxy is None else to.proxy.url,
                        proxy_headers=tunnel_headers,
                        # True selects aiohttp's default verification.
                        ssl=to.context or True,
                        timeout=aiohttp.ClientTimeout(
                            connect=request.timeout, sock_read=request.read_timeout
                        ),
                    )
            except aiohttp.ClientHttpProxyError as error:
                # The proxy has refused the CONNECT. The caller explains its status like that of any response.
                return RefusedTunnel(error.status)
        return _Response(response, pool)

    async def sleep(self, seconds: float) -> None:
        """Sleep without blocking the loop."""
        await asyncio.sleep(seconds)

    async def close(self) -> None:
        """Close this loop's connections. Other loops close theirs when their requests in flight have ended."""
        pools, self._pools = self._pools, {}
        for (loop, _), pool in pools.copy().items():
            if pool.process != os.getpid():
                # These are the parent process's connections. Keep a reference, so that they are never closed from here.
                inherited_connections.append(pool)
            elif loop is asyncio.get_running_loop():
                await pool.closing.aclose()


class _Response:
    """Implements `raftoral.client.wire.Response` for aiohttp."""

    def __init__(self, response: aiohttp.ClientResponse, pool: _Pool) -> None:
        self._response = response
        self._pool = pool  # Keeps the connection open.
        self.status = response.status
        self.media_type = response.headers.get("content-type", "")

    async def read(self) -> bytes:
        with _map_errors():
            return await self._response.read()

    async def chunks(self) -> AsyncIterator[bytes]:
        with _map_errors():
            async for chunk in self._response.content.iter_any():
                yield chunk

    async def close(self) -> None:
        self._response.release()


def _create_session(to: Address) -> aiohttp.ClientSession:
    """Create a session without a connection limit, so that any number of runs can be awaited concurrently."""
    connector: aiohttp.BaseConnector
    if to.path is not None:
        connector = aiohttp.UnixConnector(to.path, limit=0, keepalive_timeout=KEEP_ALIVE_S)
    else:
        connector = aiohttp.TCPConnector(
            limit=0, keepalive_timeout=KEEP_ALIVE_S, use_dns_cache=False
        )
    return aiohttp.ClientSession(
        connector=connector,
        cookie_jar=aiohttp.DummyCookieJar(),
        skip_auto_headers=("accept-encoding", "user-agent"),
    )


async def _close_on_finalize(session: aiohttp.ClientSession) -> AsyncGenerator[None]:
    """Close the session on finalization: when this generator is dropped, or before its loop closes."""
    try:
        yield
    finally:
        await session.close()


@contextmanager
def _map_errors() -> Iterator[None]:
    """Convert aiohttp's errors to `WireError`."""
    try:
        yield
    except TimeoutError as error:
        raise WireError("timeout", error) from error
    except aiohttp.ClientConnectorError as error:
        raise WireError("connect", error) from error
    except (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError) as error:
        raise WireError("broken", error) from error
