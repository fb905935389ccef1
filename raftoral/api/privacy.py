"""Hide the values in API requests from error trackers, which patch Starlette for the whole process.

Sentry exports the body of each request whose endpoint is a function, and the query string of each request that a
Starlette application receives. Bodies hold inputs, and query strings hold the values of searches. So our endpoints are
objects (`route`), and the query string is hidden from the application until after the point where a tracker reads it
(`HideQuery`, `RestoreQuery`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from starlette.requests import Request
from starlette.routing import Route

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from starlette.responses import Response
    from starlette.types import ASGIApp, Receive, Scope, Send

_QUERY: Final = "raftoral.query_string"


def route(
    path: str, handler: Callable[[Request], Awaitable[Response]], method: str = "GET"
) -> Route:
    """Return a route whose `Request` only ``handler`` sees."""
    return Route(path, _Endpoint(handler), methods=[method])


class _Endpoint:
    """A handler as an ASGI application, which Starlette calls without a wrapper."""

    def __init__(self, handler: Callable[[Request], Awaitable[Response]]) -> None:
        self._handler = handler

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        response = await self._handler(Request(scope, receive, send))
        await response(scope, receive, send)


class HideQuery:
    """Wraps an application, which then sees no query string outside its `RestoreQuery` middleware."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Move the query string to another key, and call the application."""
        if query := scope.get("query_string"):
            scope = {**scope, "query_string": b"", _QUERY: query}
        await self._app(scope, receive, send)


class RestoreQuery:
    """Middleware that undoes `HideQuery`."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Call the application with a copy of the scope, since a tracker reads the original later."""
        if _QUERY in scope:
            scope = {**scope, "query_string": scope[_QUERY]}
        await self._app(scope, receive, send)
