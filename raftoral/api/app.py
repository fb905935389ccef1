"""The ASGI application over one node: paths in, views out. It may be mounted into another one.

Owns the table of routes, which is also what the OpenAPI page is made of. Keeps no state.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import ClientDisconnect
from starlette.responses import Response
from starlette.routing import Route

from raftoral.api import access, bodies, cluster, console, runs, schedules, tokens
from raftoral.api.endpoints import Endpoint, Segments, check_query, optional_number
from raftoral.api.failures import answer_for, refusal
from raftoral.api.guard import Guard
from raftoral.api.streams import Message, streamed
from raftoral.codec import MEDIA_TYPE, pack_message
from raftoral.convert import to_json, to_plain
from raftoral.errors import NodeStopped, RaftoralError
from raftoral.registry.interceptors import incoming
from raftoral.runtime.views import RunView
from raftoral.security.tokens import without_tokens

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import Lifespan

    from raftoral.runtime.node import Node

ENDPOINTS: Final[tuple[Endpoint, ...]] = (
    *runs.ENDPOINTS,
    *schedules.ENDPOINTS,
    *cluster.ENDPOINTS,
    *tokens.ENDPOINTS,
)


def application(
    node: Node,
    bound_to: str | None = "127.0.0.1",
    *,
    mounted: bool = False,
    trust: str = "none",
    origins: Sequence[str] = (),
    lifespan: Lifespan[Starlette] | None = None,
) -> Starlette:
    """Return the ASGI application of ``node``.

    ``bound_to`` is the host that the server listens on: besides loopback names it is the only one
    that the Host header of a request without a token may name. None: any name. ``trust`` and ``origins`` are
    those of `Node`. Set its ``state.stopping``
    before the server stops, so that streams end; one that is ``mounted`` ends them by itself.
    """
    described = Endpoint("GET", "/openapi.json", "read", "", _openapi, dict)
    routes = [
        Route(e.path, partial(_answer, node, e), methods=[e.method])
        for e in (*ENDPOINTS, described)
    ]
    routes += console.routes(node)
    allowed = ["authorization", "content-type", "last-event-id"]
    cors = Middleware(
        CORSMiddleware, allow_origins=origins, allow_methods=["*"], allow_headers=allowed
    )
    app = Starlette(
        routes=routes,
        middleware=[
            *([cors] if origins else []),
            Middleware(Guard, bound_to=None if trust == "none" else bound_to),
            Middleware(Segments),
        ],
        exception_handlers={HTTPException: _no_such_path},
        lifespan=lifespan,
    )
    app.state.stopping = None if mounted else asyncio.Event()
    app.state.trusted = "any caller" if trust == "all" else ""
    return app


async def perform(node: Node, endpoint: Endpoint, request: Request) -> object:
    """Return what a handler answers, if the caller may ask and as it may see it. Every protocol comes through here."""
    if not endpoint.scopes:
        return await cast("Awaitable[object]", endpoint.handler(node, request))
    # A stranger gets no audit line: it changes nothing, and must not be able to fill the log.
    caller = request.state.caller = await access.caller_of(node, request)
    outcome = ""
    try:
        caller.require(endpoint.scopes)
        check_query(endpoint, request)
        if endpoint.body is not None:
            # A thief could hold a request open until its token is revoked, and send the body then.
            await bodies.receive(request)
            await access.caller_of(node, request)
        incoming.set(
            {
                name: request.headers[name]
                for name in ("traceparent", "tracestate")
                if name in request.headers
            }
        )
        answered = endpoint.handler(node, request)
        if isinstance(answered, AsyncIterator):
            return _allowed(node, request, answered)
        answer, outcome = await answered, "ok"
        if isinstance(answer, RunView | bodies.UpdateResult):
            await access.caller_of(node, request)  # It may have waited for long.
        elif isinstance(answer, bodies.Definitions):
            request.state.about = ", ".join(
                f"{each.name}@{each.version}" for each in answer.definitions
            )
        return caller.sees(answer)
    except RaftoralError as error:
        outcome = outcome or error.code
        raise caller.hears(error) from None
    finally:
        if endpoint.method != "GET":
            access.note(caller, request, outcome or "unknown")


async def _allowed(
    node: Node, request: Request, messages: AsyncIterator[Message]
) -> AsyncIterator[Message]:
    """Yield a stream as its caller may see it, and only as long as the token is valid."""
    coming = asyncio.ensure_future(anext(messages, None))
    try:
        while True:
            await asyncio.wait({coming}, timeout=5)  # A silent stream costs work too.
            caller = await access.caller_of(node, request)
            if coming.done():
                if isinstance(error := coming.exception(), RaftoralError):
                    raise caller.hears(error) from None
                if (message := coming.result()) is None:
                    return
                yield message._replace(body=caller.sees(message.body))
                coming = asyncio.ensure_future(anext(messages, None))
    finally:
        coming.cancel()


async def _answer(node: Node, endpoint: Endpoint, request: Request) -> Response:
    doing = without_tokens(f"{endpoint.method} {request.url.path}")
    try:
        answer = await perform(node, endpoint, request)
        if isinstance(answer, AsyncIterator):
            wait_ms = optional_number(request, "wait_ms")
            seconds = None if wait_ms is None else wait_ms / 1000
            stopping = runs.stopping(request)
            return await streamed(
                answer,
                doing,
                stopping,
                seconds,
                exact=bodies.is_exact(request, "accept"),
            )
        if isinstance(answer, Response):
            return answer
        status = 503 if isinstance(answer, bodies.Health) and not answer.ok else 200
        if bodies.is_exact(request, "accept"):
            data = pack_message(to_plain(answer), sys.maxsize)
            return Response(data, status, media_type=MEDIA_TYPE)
        return Response(to_json(answer), status, media_type="application/json")
    except asyncio.CancelledError:
        # The server stops and waits no longer for this request; the client may ask another node.
        if (stopping := request.app.state.stopping) is None or not stopping.is_set():
            raise
        return answer_for(NodeStopped("this node stops; ask again, or ask another node"), doing)
    except ClientDisconnect:
        return Response(status_code=400)  # It reaches no client.
    except Exception as error:
        return answer_for(error, doing, exact=bodies.is_exact(request, "accept"))


async def _openapi(node: Node, _request: Request) -> Response:
    from raftoral.api.openapi import document

    try:
        workflows = await node.schemas()
    except RaftoralError:
        workflows = []  # The node has not started yet, or stops.
    return Response(to_json(document(ENDPOINTS, workflows)), media_type="application/json")


async def _no_such_path(_request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    if error.status_code == 405:
        message = "this path does not support this method; /openapi.json lists those it has"
        return refusal(405, "method_not_allowed", message, error.headers)
    return refusal(
        error.status_code, "not_found", "this path does not exist; /openapi.json lists all paths"
    )
