"""How a client sends requests: on an event loop, or in the thread of a caller that blocks.

Owns the open connections, which are used again. Both kinds have the same methods, so that all above is
written once: those of `BlockingWire` never wait for a loop (see `finished`).
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeVar

import httpx

from raftoral.errors import UsageError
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


class Wire(Protocol):
    """What a `Connection` needs."""

    async def send(self, to: Address, request: httpx.Request) -> httpx.Response:
        """Return the beginning of an answer."""
        ...

    async def read(self, response: httpx.Response) -> bytes:
        """Return the body of an answer."""
        ...

    def parts(self, response: httpx.Response) -> AsyncIterator[bytes]:
        """Yield the bytes of an answer as they come."""
        ...

    async def end(self, response: httpx.Response) -> None:
        """Read no more of an answer."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Wait."""
        ...

    async def close(self) -> None:
        """Close the connections."""
        ...


def _options(to: Address) -> dict[str, Any]:
    # No proxies from the environment: a node is near, and often on this machine.
    # Loading certificates takes 20 ms.
    verify = to.tls or to.base.startswith("https:")
    return {"trust_env": False, "verify": verify, "limits": _LIMITS, "uds": to.path}


class AsyncWire:
    """Sends on the event loop of its caller."""

    def __init__(
        self, nodes: list[Address], transport: httpx.AsyncBaseTransport | None = None
    ) -> None:
        # Without the `httpx.AsyncClient` around them, which logs each request for the application.
        self._http = {to: transport or httpx.AsyncHTTPTransport(**_options(to)) for to in nodes}

    async def send(self, to: Address, request: httpx.Request) -> httpx.Response:
        return await self._http[to].handle_async_request(request)

    async def read(self, response: httpx.Response) -> bytes:
        return await response.aread()

    def parts(self, response: httpx.Response) -> AsyncIterator[bytes]:
        return response.aiter_bytes()

    async def end(self, response: httpx.Response) -> None:
        await response.aclose()

    async def sleep(self, seconds: float) -> None:
        import asyncio  # Late, because commands do without it, and it takes time to load.

        await asyncio.sleep(seconds)

    async def close(self) -> None:
        for http in self._http.values():
            await http.aclose()


class BlockingWire:
    """Sends in the thread of its caller; any thread may call."""

    def __init__(self, nodes: list[Address], transport: httpx.BaseTransport | None = None) -> None:
        self._http = {to: transport or httpx.HTTPTransport(**_options(to)) for to in nodes}

    async def send(self, to: Address, request: httpx.Request) -> httpx.Response:
        return self._http[to].handle_request(request)

    async def read(self, response: httpx.Response) -> bytes:
        return response.read()

    async def parts(self, response: httpx.Response) -> AsyncIterator[bytes]:
        for part in response.iter_bytes():
            yield part

    async def end(self, response: httpx.Response) -> None:
        response.close()

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - there is no loop that would stand still

    async def close(self) -> None:
        for http in self._http.values():
            http.close()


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
