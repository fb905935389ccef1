"""How a client sends requests: on an event loop (`raftoral.client.aio`), or in the thread of a caller that blocks.

Owns the open connections, which are used again. All kinds have the same methods, so that all above is
written once: those of `BlockingWire` never wait for a loop (see `finished`).
"""

from __future__ import annotations

import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, Protocol, TypeVar

import httpx

from raftoral.errors import UsageError
from raftoral.system import require_unix
from raftoral.transport.unix import UNIX

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Iterator
    from ssl import SSLContext

T = TypeVar("T")

DEFAULT_URL: Final = "http://127.0.0.1:7480"

# As many runs can be waited for at once as the node takes connections.
_LIMITS: Final = httpx.Limits(max_connections=None, max_keepalive_connections=20)


class Address(NamedTuple):
    """Where a node is: its ``url`` as it was given, the start of all URLs, the path of its socket, whom to trust."""

    url: str
    base: str
    path: str | None = None
    tls: SSLContext | None = None


def address_of(url: str) -> Address:
    """Return the address of a node; `UsageError` if ``url`` cannot be one."""
    if url.startswith(UNIX) and (path := url.removeprefix(UNIX)):
        require_unix("a Unix socket")
        return Address(url, "http://localhost", path)
    try:
        parsed = httpx.URL(url)
    except (httpx.InvalidURL, ValueError) as error:
        raise UsageError(f"{url!r:.80} is not the URL of a node: {error}") from None
    if parsed.scheme not in ("http", "https") or not parsed.host:
        raise UsageError(
            f"{url!r:.80} is not the URL of a node; examples are {DEFAULT_URL} and unix:data/http.sock"
        )
    shown = str(parsed).rstrip("/")
    return Address(shown, shown)


class Request(NamedTuple):
    """``target`` is the encoded path and query. Connecting may take ``timeout`` seconds, each read ``silence``."""

    method: str
    target: str
    headers: dict[str, str]
    body: bytes | None
    timeout: float
    silence: float


class WireError(Exception):
    """A request got no whole response. Its cause is the error of the HTTP library."""

    def __init__(self, kind: Literal["connect", "timeout", "broken"], error: Exception) -> None:
        super().__init__(str(error))
        self.kind = kind


class Response(Protocol):
    """A response whose head has arrived."""

    status: int
    media_type: str

    async def read(self) -> bytes:
        """Return the body."""
        ...

    def parts(self) -> AsyncIterator[bytes]:
        """Yield the bytes of the body as they come."""
        ...

    async def end(self) -> None:
        """Read no more."""
        ...


class Wire(Protocol):
    """What a `Connection` needs."""

    async def send(self, to: Address, request: Request) -> Response:
        """Return the beginning of a response."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Wait."""
        ...

    async def close(self) -> None:
        """Close the connections."""
        ...


class BlockingWire:
    """Sends in the thread of its caller; any thread may call."""

    def __init__(self, nodes: list[Address], transport: httpx.BaseTransport | None = None) -> None:
        # Without the `httpx.Client` around them, which logs each request for the application.
        self._http = {to: transport or _transport(to) for to in nodes}

    async def send(self, to: Address, request: Request) -> Response:
        with _translated():
            return _BlockingResponse(self._http[to].handle_request(_for_httpx(to, request)))

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - there is no loop that would stand still

    async def close(self) -> None:
        for http in self._http.values():
            http.close()


class _BlockingResponse:
    def __init__(self, response: httpx.Response) -> None:
        self._response = response
        self.status = response.status_code
        self.media_type: str = response.headers.get("content-type", "")

    async def read(self) -> bytes:
        with _translated():
            return self._response.read()

    async def parts(self) -> AsyncIterator[bytes]:
        with _translated():
            for part in self._response.iter_bytes():
                yield part

    async def end(self) -> None:
        self._response.close()


class TransportWire:
    """Sends by an asynchronous transport of httpx that the application has given."""

    def __init__(self, transport: httpx.AsyncBaseTransport) -> None:
        self._http = transport

    async def send(self, to: Address, request: Request) -> Response:
        with _translated():
            return _AsyncResponse(await self._http.handle_async_request(_for_httpx(to, request)))

    async def sleep(self, seconds: float) -> None:
        import asyncio  # Late, because commands do without it, and it takes time to load.

        await asyncio.sleep(seconds)

    async def close(self) -> None:
        await self._http.aclose()


class _AsyncResponse(_BlockingResponse):
    async def read(self) -> bytes:
        with _translated():
            return await self._response.aread()

    async def parts(self) -> AsyncIterator[bytes]:
        with _translated():
            async for part in self._response.aiter_bytes():
                yield part

    async def end(self) -> None:
        await self._response.aclose()


def _transport(to: Address) -> httpx.HTTPTransport:
    # No proxies from the environment: a node is near, and often on this machine.
    # Loading certificates takes 20 ms.
    verify = to.tls or to.base.startswith("https:")
    return httpx.HTTPTransport(trust_env=False, verify=verify, limits=_LIMITS, uds=to.path)


def _for_httpx(to: Address, request: Request) -> httpx.Request:
    timeouts = httpx.Timeout(request.timeout, read=request.silence)
    return httpx.Request(
        request.method,
        to.base + request.target,
        headers=request.headers,
        content=request.body,
        extensions={"timeout": timeouts.as_dict()},
    )


@contextmanager
def _translated() -> Iterator[None]:
    try:
        yield
    except httpx.ConnectError as error:
        raise WireError("connect", error) from error
    except httpx.TimeoutException as error:
        raise WireError("timeout", error) from error
    except httpx.TransportError as error:
        raise WireError("broken", error) from error


def finished(work: Coroutine[Any, Any, T]) -> T:
    """Return what ``work`` returns, which has only a `BlockingWire` to wait for, and so needs no loop."""
    try:
        work.send(None)
    except StopIteration as end:
        value: T = end.value
        return value
    raise AssertionError("this work waits for an event loop")


def each(items: AsyncGenerator[T]) -> Iterator[T]:
    """Yield what ``items`` yields, which has only a `BlockingWire` to wait for."""

    async def following() -> T:
        return await anext(items)

    try:
        while True:
            try:
                yield finished(following())
            except StopAsyncIteration:
                return
    finally:
        finished(items.aclose())
