"""Sends operations to a node over HTTP, using only their declarations. No operation has special handling.

An *operation* is an object that describes one API call: its route, arguments and response type. If its ``exact``
attribute is set, the response is requested in the binary format of `raftoral.codec` instead of JSON.
"""

from __future__ import annotations

import time
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast
from urllib.parse import quote

from raftoral.convert import from_plain

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Mapping

    from raftoral.client.connection import Connection
    from raftoral.runtime.operations.base import Call, Operation, Stream

R = TypeVar("R")

POLL_SECONDS: Final = 25.0
"""How long one request of a long poll waits."""
SLOW_SECONDS: Final = 60.0
"""The additional response time for an operation that is declared ``slow``."""


class HttpTransport:
    """The transport of clients and of worker processes."""

    def __init__(self, http: Connection, headers: Mapping[str, str] | None = None) -> None:
        self.http = http
        self._headers = headers or {}

    async def call(self, op: Operation[R]) -> R:
        """Execute an operation and return its result. One with a ``timeout`` is polled until its response is final."""
        if (sent := await op.make_idempotent(self.call)) is None:
            return cast("R", None)
        if not (timeout := getattr(op, "timeout", 0)):
            return op.result_of(await self.response(sent, SLOW_SECONDS * op.slow))
        deadline = time.monotonic() + timeout
        while True:
            wait = min(max(deadline - time.monotonic(), 0.001), POLL_SECONDS)
            response = await self.response(sent.replace(timeout=wait), wait)
            if op.is_final(response) or time.monotonic() >= deadline:
                return op.result_of(response)

    async def response(self, op: Call, extra_s: float) -> Any:
        """Send one request, with ``extra_s`` added to its timeout, and return its typed response."""
        body = await self.body_of(op, extra_s)
        return body["text"] if op.spec.response is str else from_plain(body, op.spec.response)

    async def body_of(self, op: Call, extra_s: float = 0.0) -> dict[str, Any]:
        """Send one request, and return its response as plain values."""
        method, request = op.spec.method, op.to_request()
        return await self.http.request(
            method,
            _format_path(op, request.path),
            request.query,
            None if method in ("GET", "DELETE") else request.body,
            extra_s=extra_s,
            exact=op.exact,
            headers={**self._headers, **{k: str(v) for k, v in request.header.items()}},
        )

    async def stream(self, op: Stream[R]) -> AsyncGenerator[R]:
        """Yield the results of a streaming operation."""
        async with aclosing(self.bodies_of(op, exact=op.exact)) as bodies:

            async def read() -> AsyncGenerator[Any]:
                async for body in bodies:
                    yield from_plain(body, op.spec.response)

            async for item in op.items_of(read()):
                yield item

    def bodies_of(self, op: Stream[Any], *, exact: bool) -> AsyncGenerator[Any]:
        """Yield the events of a stream as plain values, or the chunks of a file."""
        request = op.to_request()
        if op.spec.response is bytes:
            return self.http.download(_format_path(op, request.path))
        return self.http.stream(_format_path(op, request.path), request.query, exact=exact)


def _format_path(op: Call, segments: list[str]) -> str:
    return op.spec.path_of([quote(each, safe="") for each in segments])
