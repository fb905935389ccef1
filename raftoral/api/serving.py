"""The one way from a request to an operation, for HTTP, gRPC and the socket of worker processes.

Authenticate, authorise, decode and validate, execute, redact, audit: in this order.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from raftoral.api import access
from raftoral.api.streams import WAIT_SECONDS_MAX, Message
from raftoral.errors import RaftoralError
from raftoral.registry.interceptors import INTERCEPTED, incoming
from raftoral.runtime.operations import arguments
from raftoral.runtime.operations.base import Operation, Stream

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Mapping

    from raftoral.runtime.node import Served
    from raftoral.runtime.operations.base import Call, Request

RECHECK_SECONDS: Final = 5.0
"""How often the token of a silent stream is checked."""


class Incoming(NamedTuple):
    """A request, whatever its protocol. ``read`` is called only for a caller that has the scopes."""

    caller: Callable[[], Awaitable[access.Caller]]
    read: Callable[[], Awaitable[Request]]
    headers: Mapping[str, str]
    path: str
    source: str
    wait_s: float = WAIT_SECONDS_MAX
    is_worker: bool = False
    """Whether it comes from the node's own user, who may say that it has run the interceptors."""


async def serve(node: Served, kind: type[Call], request: Incoming) -> Any:
    """Return the response as the caller may see it; for a stream, an iterator of `Message`s or bytes."""
    # An unauthenticated caller gets no audit line: it changes nothing, and must not be able to fill the log.
    caller, spec = await request.caller(), kind.spec
    outcome, subject = "unknown", ""
    try:
        caller.require(spec.scopes)
        fields = await request.read()
        if spec.method in ("POST", "PUT"):
            # A thief could hold a request open until its token is revoked, and send the body then.
            await request.caller()
        op = _admitted(kind.from_request(fields), caller, request.wait_s)
        trace = {"traceparent", "tracestate"}.intersection(request.headers)
        incoming.set({name: request.headers[name] for name in sorted(trace)})
        if isinstance(op, Stream):
            stream, outcome = await _opened(node, op, request), "ok"
            return stream
        op = cast("Operation[Any]", op)
        intercept = not (request.is_worker and INTERCEPTED in request.headers)
        response = await op.respond(partial(node._perform, intercept=intercept))  # noqa: SLF001
        outcome, subject = "ok", op.subject(response)
        if getattr(op, "timeout", 0) or getattr(op, "result_ms", 0):
            await request.caller()  # It may have waited for long.
        return response if spec.response is str else caller.sees(response)
    except RaftoralError as error:
        outcome = "ok" if outcome == "ok" else error.code
        raise caller.hears(error) from None
    finally:
        if spec.method != "GET":
            what = f"{spec.method} {request.path}{subject and f' ({subject})'}"
            access.note(caller, what, request.source, outcome)


def _admitted(op: Call, caller: access.Caller, wait_s: float) -> Call:
    """Check the scopes that arguments need, and put in what a caller may not choose."""
    changes: dict[str, Any] = {}
    for field in op.spec.fields:
        value = getattr(op, field.name)
        if field.kind is arguments.FILTER:
            caller.may_filter(value)
        elif field.kind is arguments.ATTRIBUTES and value:
            caller.require("values")
        elif field.kind is arguments.ACTOR:
            changes[field.name] = " for ".join(filter(None, (caller.person, value)))
        elif field.kind is arguments.AUTHOR:
            changes[field.name] = caller.person or value
        elif field.name == "timeout":
            changes[field.name] = min(value, wait_s)
        elif field.name == "result_ms" and value:
            caller.require("read")
            changes[field.name] = min(value, int(wait_s * 1000))
    return op.replace(**changes)


async def _opened(node: Served, op: Stream[Any], request: Incoming) -> AsyncIterator[Any]:
    if last_id := request.headers.get("last-event-id"):
        op = op.resumed(last_id)
    items = node._stream(op)  # noqa: SLF001
    if op.spec.response is not bytes:
        return _messages(op, items, request)
    # What fails before there is anything to send has a status; a later failure breaks the response off.
    first = await anext(items)

    async def parts() -> AsyncIterator[bytes]:
        yield first
        async for part in items:
            yield part

    return parts()


async def _messages(
    op: Stream[Any], items: AsyncIterator[Any], request: Incoming
) -> AsyncIterator[Message]:
    """Yield the events of a stream as its caller may see them, and only as long as the token is valid."""
    coming = asyncio.ensure_future(anext(items, None))
    try:
        while True:
            await asyncio.wait({coming}, timeout=RECHECK_SECONDS)
            caller = await request.caller()
            if not coming.done():
                continue
            try:
                item = coming.result()
            except RaftoralError as error:
                raise caller.hears(error) from None
            if item is None:
                return
            for body, id in op.events_of(item):
                yield Message(op.event, caller.sees(body), id)
            coming = asyncio.ensure_future(anext(items, None))
    finally:
        coming.cancel()
