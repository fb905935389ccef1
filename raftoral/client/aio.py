"""The aiohttp `Wire` for `AsyncClient` and worker processes. On asyncio it uses a tenth of httpx's CPU time."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from functools import cache
from typing import TYPE_CHECKING, Final

import aiohttp
import httpx
from yarl import URL

from raftoral.client.wire import WireError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Iterator
    from ssl import SSLContext

    from raftoral.client.wire import Address, Request, Response

KEEP_ALIVE_S: Final = 5.0
"""How long an idle connection is kept. This is shorter than the timeouts of proxies."""
_BUFFERED_BYTES: Final = 16 * 1024
"""Requests up to this size are written without waiting for the server to read them."""


class AiohttpWire:
    """Sends requests on the caller's event loop."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._sessions: dict[Address, tuple[aiohttp.ClientSession, URL, AsyncGenerator[None]]] = {}

    async def send(self, to: Address, request: Request) -> Response:
        """Send a request, and return the response once its headers have arrived."""
        if (loop := asyncio.get_running_loop()) is not self._loop:
            self._loop, self._sessions = loop, {}  # A session belongs to one loop.
        if to not in self._sessions:
            session = _session(to)
            self._sessions[to] = session, URL(to.base).with_user(None), _closing(session)
            await anext(self._sessions[to][2])
        session, base, _ = self._sessions[to]
        # aiohttp has no timeout for writing.
        is_large = len(request.body or b"") > _BUFFERED_BYTES
        with _map_errors():
            async with asyncio.timeout(
                request.timeout + request.read_timeout if is_large else None
            ):
                response = await session.request(
                    request.method,
                    URL(str(base).rstrip("/") + request.target, encoded=True),
                    headers=request.headers,
                    data=request.body,
                    allow_redirects=False,
                    timeout=aiohttp.ClientTimeout(
                        connect=request.timeout, sock_read=request.read_timeout
                    ),
                )
        return _Response(response)

    async def sleep(self, seconds: float) -> None:
        """Sleep without blocking the loop."""
        await asyncio.sleep(seconds)

    async def close(self) -> None:
        """Close the connections."""
        sessions, self._sessions = self._sessions, {}
        for _, _, closing in sessions.values():
            await closing.aclose()


class _Response:
    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self._response = response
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


def _session(to: Address) -> aiohttp.ClientSession:
    """Create a session without a connection limit, so that any number of runs can be awaited concurrently."""
    connector: aiohttp.BaseConnector
    if to.path is not None:
        connector = aiohttp.UnixConnector(to.path, limit=0, keepalive_timeout=KEEP_ALIVE_S)
    else:
        tls = to.tls or (_public_authorities() if to.base.startswith("https:") else True)
        connector = aiohttp.TCPConnector(
            ssl=tls, limit=0, keepalive_timeout=KEEP_ALIVE_S, use_dns_cache=False
        )
    return aiohttp.ClientSession(
        connector=connector,
        cookie_jar=aiohttp.DummyCookieJar(),
        skip_auto_headers=("accept-encoding", "user-agent"),
    )


@cache
def _public_authorities() -> SSLContext:
    """Return an SSL context with the certificate authorities that the blocking client trusts."""
    return httpx.create_ssl_context(trust_env=False)


async def _closing(session: aiohttp.ClientSession) -> AsyncGenerator[None]:
    """Close the session on finalization: when this generator is dropped, or before its loop closes."""
    try:
        yield
    finally:
        await session.close()


@contextmanager
def _map_errors() -> Iterator[None]:
    try:
        yield
    except TimeoutError as error:
        raise WireError("timeout", error) from error
    except aiohttp.ClientConnectorError as error:
        raise WireError("connect", error) from error
    except (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError) as error:
        raise WireError("broken", error) from error
