"""The bounds of the HTTP server: connections that are idle or slow take nothing from others."""

from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

import pytest

from raftoral.api import connections, server
from raftoral.api.server import serve
from tests.api.fakes import FakeNode

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

GET = b"GET /v1/status HTTP/1.1\r\nhost: localhost\r\n\r\n"
POST = (
    b"POST /v1/runs HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
    b"content-length: 20\r\n\r\n"
)


@asynccontextmanager
async def connected(url: str) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Connect to a server and say nothing."""
    host, port = url.removeprefix("http://").split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        yield reader, writer
    finally:
        writer.close()


def test_connections_beyond_the_limit_are_refused_and_few_are_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Each gets 503, one line a minute says so, and those that are there go on. Probes are still served."""
    monkeypatch.setattr(server, "connections_max", lambda: 3)
    monkeypatch.setattr(connections, "IDLE_AFTER_SECONDS", 60.0)
    monkeypatch.setattr(connections, "RESERVE", 1)

    async def run() -> None:
        async with AsyncExitStack() as stack:
            url = await stack.enter_async_context(serve(FakeNode(), port=0, trust="user"))
            there = [await stack.enter_async_context(connected(url)) for _ in range(3)]
            for path, status in (b"/v1/runs", b"503"), (b"/livez", b"200"), (b"/v1/status", b"200"):
                async with connected(url) as (reader, writer), connected(url) as (excess, _):
                    assert (await excess.read()).startswith(b"HTTP/1.1 503 ")
                    writer.write(GET.replace(b"/v1/status", path))
                    assert (await reader.read()).startswith(b"HTTP/1.1 " + status)
            for reader, writer in there:
                writer.write(GET)
                assert (await reader.read(1_000)).startswith(b"HTTP/1.1 200 ")
            there[0][1].close()
            await there[0][1].wait_closed()
            async with connected(url) as (reader, writer):
                writer.write(GET)
                assert (await reader.read(1_000)).startswith(b"HTTP/1.1 200 ")

    with caplog.at_level(logging.WARNING):
        asyncio.run(run())
    (line,) = caplog.messages
    assert line.startswith(
        "refused 1 HTTP connections, most recently because: this node has reached its limit of 3 HTTP"
    )


def test_a_full_server_closes_an_idle_connection_for_a_new_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It closes the one that has been idle longest, and none that has a request."""
    monkeypatch.setattr(server, "connections_max", lambda: 3)
    monkeypatch.setattr(connections, "IDLE_AFTER_SECONDS", 0.0)
    listing = GET.replace(b"status", b"runs")

    async def run() -> None:
        async with AsyncExitStack() as stack:
            url = await stack.enter_async_context(serve(FakeNode(), port=0, trust="user"))
            busy, oldest, newer = [
                await stack.enter_async_context(connected(url)) for _ in range(3)
            ]
            busy[1].write(POST)
            for reader, writer in (oldest, newer):
                writer.write(listing)
                await reader.readuntil(b"}")
            async with connected(url) as (reader, writer):
                writer.write(listing)
                assert (await reader.read(1_000)).startswith(b"HTTP/1.1 200 ")
            assert await oldest[0].read() == b""
            busy[1].write(b'{"name": "echo"}'.ljust(20))
            assert (await busy[0].read(1_000)).startswith(b"HTTP/1.1 200 ")

    asyncio.run(run())


def test_refusals_are_counted_between_two_lines(caplog: pytest.LogCaptureFixture) -> None:
    """A line says how many there were since the last one."""
    times = iter([0.0, 0.0, 1.0, 2.0, 61.0])
    limiter = connections.ConnectionLimiter(0, trusts_user=True, clock=lambda: next(times))
    for _ in range(4):
        limiter.count_refusal("it is full")
    assert [line.split()[1] for line in caplog.messages] == ["1", "3"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("first", "sent"),
    [
        (b"", b""),
        (b"", GET[:-2]),
        (b"", POST),
        (b"", POST + b'{"name":'),
        (GET.replace(b"/v1/status", b"/livez"), GET[:-2]),
    ],
    ids=["silent", "headers", "no body", "half a body", "second request"],
)
def test_a_request_that_does_not_arrive_in_time_is_ended(
    first: bytes, sent: bytes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Its connection is closed, also if it has carried another one, and nothing is logged."""
    monkeypatch.setattr(connections, "REQUEST_SECONDS", 0.2)

    async def run() -> None:
        async with (
            serve(FakeNode(), port=0, trust="user") as url,
            connected(url) as (reader, writer),
        ):
            if first:
                writer.write(first)
                assert (await reader.readuntil(b"}")).startswith(b"HTTP/1.1 200 ")
            writer.write(sent)
            async with asyncio.timeout(10):
                assert await reader.read() == b""

    asyncio.run(run())
    assert caplog.messages == []


def test_an_idle_connection_outlives_what_clients_keep(monkeypatch: pytest.MonkeyPatch) -> None:
    """If both ends give it up at the same time, now and then a request is reset."""

    async def run() -> None:
        loop = asyncio.get_running_loop()
        async with serve(FakeNode(), port=0) as url, connected(url) as (reader, writer):
            for _ in range(2):
                writer.write(b"GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n")
                assert (await reader.readuntil(b"}")).startswith(b"HTTP/1.1 200 ")
                monkeypatch.setattr(loop, "time", lambda before=loop.time: before() + 61)
                await asyncio.sleep(0.01)

    asyncio.run(run())


@pytest.mark.long
def test_an_answer_may_take_longer_than_a_request(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever waits for a run has sent its request, so the limit is not for it."""
    monkeypatch.setattr(connections, "REQUEST_SECONDS", 0.05)

    async def run() -> None:
        node = FakeNode()
        async with serve(node, port=0, trust="user") as url, connected(url) as (reader, writer):
            body = b'{"name": "slow", "id": "s", "wait_ms": 300}'
            writer.write(POST.replace(b"20", b"%d" % len(body)) + body)
            assert (await reader.read(1_000)).startswith(b"HTTP/1.1 200 ")

    asyncio.run(run())
