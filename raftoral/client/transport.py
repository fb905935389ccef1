"""Sends a client's API calls to a node over HTTP, and turns the responses into results.

An *operation* is an object that describes one API call: its route, arguments and response type. If its ``exact``
attribute is set, the response is requested in the binary format of `raftoral.codec` instead of JSON.

A request first takes a *slot*, since a client limits its requests in flight (`raftoral.client.traffic`). Each *lane*, a
class of requests such as reads, has its own slots. A wait, as for a run's result, is a series of long polls. If no slot
is free for one, it joins a request that waits for many runs, or polls briefly.
"""

from __future__ import annotations

import math
import time
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast
from urllib.parse import quote

from raftoral.client.traffic import REPEATED
from raftoral.convert import from_plain
from raftoral.errors import Unavailable
from raftoral.interface.operations import arguments, history_bytes, runs
from raftoral.interface.operations.lanes import (
    BRIEF_WAIT_S,
    LARGE,
    READ,
    WORK,
    is_wait_refused,
    lane_of,
)
from raftoral.interface.operations.responses import ONLY_BYTES, ONLY_ID, HistoryBytes
from raftoral.registry.screening import INPUT_WARNINGS, warn_caller
from raftoral.system.platforms import IS_PYODIDE

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Mapping

    from raftoral.client.connection import Connection
    from raftoral.interface.operations.base import Call, Operation, Stream
    from raftoral.interface.views import HistoryView, RunView

R = TypeVar("R")

POLL_SECONDS: Final = 25.0
"""How long one request of a long poll waits."""
SLOW_SECONDS: Final = 60.0
"""The additional response time for an operation that is declared ``slow``."""
PAUSE_MAX_SECONDS: Final = 2.0
"""The longest pause between the requests of a wait that keeps returning early without a final response."""


class HttpTransport:
    """Executes operations through a `Connection`, which chooses the node and retries. ``headers`` go with each."""

    def __init__(self, http: Connection, headers: Mapping[str, str] | None = None) -> None:
        self.http = http
        self._headers = headers or {}

    async def call(self, op: Operation[R]) -> R:
        """Execute an operation and return its result. One with a ``timeout`` is polled until its response is final."""
        # Some operations first need another call to become safe to send twice. For example, a retry of a run looks up
        # which of the run's histories has failed. None means that nothing is left to do.
        if (sent := await op.make_idempotent(self.call)) is None:
            return cast("R", None)
        # A consistent query, and a start that may retry a failed run, can both have to wait on the node. Tell the node
        # how long this client waits, so that it can respond in time.
        is_consistent_query = isinstance(op, runs.Query) and op.consistent
        if is_consistent_query or (isinstance(op, runs.Start) and op.policy == "retry_failed"):
            sent = sent.replace(
                timeout_ms=math.ceil(1000 * min(arguments.seconds(self.http.timeout), POLL_SECONDS))
            )
        # An operation without a timeout waits for nothing, and takes a single request.
        if not (timeout := getattr(op, "timeout", 0)):
            # A start and the read of a history ask for a shorter response with a custom header. In a browser (Pyodide)
            # they do not, since it would need each node's permission (CORS) to send that header.
            if isinstance(sent, runs.Start) and not IS_PYODIDE:
                return cast("R", await self._start(sent))
            if isinstance(sent, runs.History) and not IS_PYODIDE:
                return cast("R", await self._history(sent))
            return op.result_of(await self._queued(sent, lane_of(op), SLOW_SECONDS * op.slow))
        # Poll until the response is final, as when the run has ended, or the time is up.
        deadline, pause, lane = time.monotonic() + timeout, BRIEF_WAIT_S, WORK
        while True:
            started_at = time.monotonic()
            wait = min(max(deadline - started_at, 0.001), POLL_SECONDS)
            response = await self._wait_alone(sent.replace(timeout=wait), wait)
            # No long poll was possible. Waits for the end of a run can share one request. Any other operation, such as
            # an update, polls briefly instead.
            if response is None and isinstance(sent, runs.Show):
                response = await self._wait_together(sent, deadline)
            elif response is None:
                response = await self._queued(sent.replace(timeout=min(wait, BRIEF_WAIT_S)), lane)
                # Further polls use a lane of their own, so that they do not delay new work.
                lane = REPEATED
            now = time.monotonic()
            if op.is_final(response) or now >= deadline:
                return op.result_of(response)
            # The request has returned early. Back off, or this would be a busy loop.
            if now - started_at < PAUSE_MAX_SECONDS:
                await self.http.sleep(min(pause, deadline - now))
                pause = min(2 * pause, PAUSE_MAX_SECONDS)

    async def _start(self, op: runs.Start) -> str:
        """Start a run and return its id. Neither side spends time on the run's view."""
        body = await self._short_body(op, ONLY_ID)
        return cast("str", from_plain(body.get("id"), str, "id"))

    async def _history(self, op: runs.History) -> HistoryView:
        """Fetch a history. The node need not decode and describe its events."""
        body = await self._short_body(op, ONLY_BYTES)
        # A `HistoryBytes` has the key "joined". Without it, the node has sent an ordinary history, as it does if the
        # caller may not see the values.
        if "joined" not in body:
            return op.result_of(from_plain(body, op.spec.response))
        return history_bytes.result_of(op, from_plain(body, HistoryBytes))

    async def _short_body(self, op: Operation[Any], header: str) -> dict[str, Any]:
        """Like `_queued`, with a header that asks for a shorter response, which is returned as plain values."""
        slots = self.http.traffic().lanes[lane_of(op)]
        await slots.acquire()
        try:
            body = await HttpTransport(self.http, {**self._headers, header: "1"}).body_of(op)
        finally:
            slots.release()
        _pass_on_warnings(body)
        return body

    async def start_and_wait(self, op: runs.Start, seconds: float) -> RunView:
        """Start a run and return its view. If a slot is free, the request waits up to ``seconds`` for its end."""
        # A large input should queue here, and not in the node's memory, so such a start does not wait for the run.
        if op.is_large:
            return cast("RunView", await self._queued(op, LARGE))
        view = await self._wait_alone(op.replace(result_ms=math.ceil(1000 * seconds)), seconds)
        return cast("RunView", view or await self._queued(op, WORK))

    async def _queued(self, op: Call, lane: str | None, extra_s: float = 0.0) -> Any:
        """Send one request as soon as its lane has a free slot, and return its response."""
        slots = self.http.traffic().lanes[lane]
        await slots.acquire()
        try:
            return await self.response(op, extra_s)
        finally:
            slots.release()

    async def _wait_alone(self, op: Call, seconds: float) -> Any:
        """Send a request that waits for ``seconds``. Return None if this client or the node has too many of them."""
        slots = self.http.traffic().waits
        if not slots.try_acquire():
            return None
        try:
            return await self.response(op, seconds)
        except Unavailable as error:
            if is_wait_refused(error):
                return None
            raise
        finally:
            slots.release()

    async def _wait_together(self, op: runs.Show, deadline: float) -> Any:
        """Wait in a shared request until a run has probably ended, and then return its view."""
        # With `or_parked`, the wait also ends when the run is blocked.
        shared = self.http.traffic().shared[op.or_parked]
        await shared.wait(op.id, deadline, partial(self._poll_due, or_parked=op.or_parked))
        # The shared request returns only ids. Now read this run, practically without waiting.
        return await self._queued(op.replace(timeout=0.001), READ)

    async def _poll_due(self, ids: list[str], seconds: float, *, or_parked: bool) -> list[str]:
        """Wait up to ``seconds`` in one request for many runs, and return the ids of those that have probably ended."""
        op, started_at = runs.WaitForAny([], seconds, or_parked).replace(ids=ids), time.monotonic()
        due: list[str] = op.result_of(await self.response(op, seconds))
        if not due and (unused := min(seconds, 1.0) - (time.monotonic() - started_at)) > 0:
            # A node with too many waits responds early. Pause, or the next request would follow at once.
            await self.http.sleep(unused)
        return due

    async def response(self, op: Call, extra_s: float) -> Any:
        """Send one request, with ``extra_s`` added to its timeout, and return its typed response."""
        body = await self.body_of(op, extra_s)
        _pass_on_warnings(body)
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
            # A retry that does not name the failed history (`generation`) could, if sent twice, retry a later failure
            # too.
            is_idempotent=not (isinstance(op, runs.Retry) and op.generation is None),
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


def _pass_on_warnings(body: dict[str, Any]) -> None:
    """Show the caller the node's warnings about the input that it has sent."""
    for warning in body.get(INPUT_WARNINGS, ()):
        warn_caller(warning)


def _format_path(op: Call, segments: list[str]) -> str:
    return op.spec.path_of([quote(each, safe="") for each in segments])
