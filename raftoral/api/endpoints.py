"""The endpoints as OpenAPI, gRPC and the manual describe them, derived from the operations; and their paths.

A slash inside one segment of a path (``%2F``) belongs to a name, for example to the id of a child
run; `Segments` keeps it apart from those between segments, and `named` gives it back.
"""

from __future__ import annotations

import inspect
import re
from dataclasses import dataclass, field, make_dataclass
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from raftoral.runtime.operations import OPERATIONS, responses
from raftoral.runtime.operations.base import REQUIRED, Stream

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import ASGIApp, Receive, Scope, Send

    from raftoral.runtime.operations.base import Call, Field

_SLASH: Final = "\x01"
"""Stands for a slash that belongs to a name; no name may hold it."""

_bodies: dict[str, type] = {}


@dataclass(frozen=True, slots=True)
class Endpoint:
    """One path and method. ``name`` is what OpenAPI and gRPC call it.

    A caller needs all ``scopes``; without any, the path is open and has no ``operation``.
    """

    name: str
    method: str
    path: str
    scopes: str
    summary: str
    answer: type
    operation: type[Call] | None = None
    description: str = ""

    @property
    def stream(self) -> bool:
        """Whether the response is a sequence of events, each an ``answer``."""
        return issubclass(self.operation or object, Stream) and self.answer is not bytes

    @property
    def query(self) -> list[tuple[str, type]]:
        """The names and types of the query's parameters. A flag is 0 or 1."""
        fields = self.operation.spec.at("query") if self.operation else []
        return [(each.wire, str if each.kind.wire is str else int) for each in fields]

    @property
    def body(self) -> type | None:
        """A dataclass with the schema of the request's body. Operations may share one by its name."""
        if self.operation is None or self.method not in ("POST", "PUT"):
            return None
        spec = self.operation.spec
        fields = [*map(_described, spec.at("body"))]
        name = spec.body if fields else "EmptyRequest"
        if name not in _bodies:
            _bodies[name] = make_dataclass(name, fields, kw_only=True)
            _bodies[name].__doc__ = f"The body of a request; see the operation `{self.name}`."
        return _bodies[name]


def _described(each: Field) -> tuple[Any, ...]:
    kind, default = each.kind.wire, each.default
    if default is REQUIRED:
        return each.wire, kind
    if default is None:
        return each.wire, kind if kind is Any else kind | None, None
    if isinstance(default, dict | list):
        return each.wire, kind, field(default_factory=type(default))
    return each.wire, kind, default if type(default) is str else each.kind.write(default)


def _endpoint(kind: type[Call]) -> Endpoint:
    spec, name = kind.spec, re.sub(r"(?<=.)([A-Z])", r"_\1", kind.__name__).lower()
    summary, _, more = inspect.cleandoc(kind.__doc__ or "").partition("\n\n")
    description = more.replace("\n", " ")
    return Endpoint(
        name, spec.method, spec.path, spec.scopes, summary, spec.response, kind, description
    )


_LIVE: Final = "Check whether the process runs, also while it waits."
_READY: Final = "Check whether this node can serve requests."

ENDPOINTS: Final = (
    *map(_endpoint, OPERATIONS),
    Endpoint("livez", "GET", "/livez", "", _LIVE, responses.Accepted),
    Endpoint("readyz", "GET", "/readyz", "", _READY, responses.Health),
    Endpoint("healthz", "GET", "/healthz", "", _READY, responses.Health),
)


class Segments:
    """Middleware: an encoded slash does not end a segment of the path."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass the request on with such slashes replaced."""
        raw = scope.get("raw_path") if scope["type"] == "http" else None
        if raw and b"%2f" in raw.lower():
            parts = raw.decode("ascii", "replace").partition("?")[0].split("/")
            path = "/".join(unquote(part).replace("/", _SLASH) for part in parts)
            scope = {**scope, "path": path}
        await self._app(scope, receive, send)


def named(request: Request, name: str = "id") -> str:
    """Return a segment of the path as the caller meant it."""
    return str(request.path_params[name]).replace(_SLASH, "/")


def quoted(request: Request) -> str:
    """Return the path for a log, with the slashes inside names encoded."""
    return str(request.scope["path"]).replace(_SLASH, "%2F")
