"""Derive the endpoint table for OpenAPI, gRPC and the docs from the operations, and handle slashes in paths.

An encoded slash (``%2F``) is part of a name, such as the id of a child run. `EncodedSlashMiddleware` replaces it with a
placeholder so that routing does not split there, and `path_param` restores it.

An *operation* is a class that declares one API call. Its ``spec`` has the method, the path and the arguments, and
``spec.at("query")`` returns those that travel in the query. Of an argument, ``wire`` is the name in a request, and
``kind.wire`` the JSON type. ``kind.write`` converts a Python value to that type.
"""

from __future__ import annotations

import inspect
from dataclasses import dataclass, field, make_dataclass
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from raftoral.interface.operations import OPERATIONS, responses
from raftoral.interface.operations.base import REQUIRED, Stream

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import ASGIApp, Receive, Scope, Send

    from raftoral.interface.operations.base import Call, Field

_SLASH_PLACEHOLDER: Final = "\x01"
"""Placeholder for a slash inside a name. Names cannot contain this character."""

_body_classes: dict[str, type] = {}
"""The generated request body classes, by name."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """One path and method. ``name`` identifies it in OpenAPI and gRPC.

    A caller needs all of ``scopes``. An endpoint without scopes is public and has no ``operation``.
    """

    name: str
    method: str
    path: str
    scopes: str
    summary: str
    response: type
    operation: type[Call] | None = None
    description: str = ""

    @property
    def stream(self) -> bool:
        """Whether the response is a stream of events, each of type ``response``."""
        return issubclass(self.operation or object, Stream) and self.response is not bytes

    @property
    def query(self) -> list[tuple[str, type]]:
        """The names and types of the query parameters, as sent in a URL. Booleans are 0 or 1."""
        fields = self.operation.spec.at("query") if self.operation else []
        return [(each.wire, str if each.kind.wire is str else int) for each in fields]

    @property
    def body(self) -> type | None:
        """A dataclass that describes the request body, or None. Bodies with the same name share one class."""
        if self.operation is None or self.method not in ("POST", "PUT"):
            return None
        spec = self.operation.spec
        fields = [*map(_dataclass_field, spec.at("body"))]
        # `spec.body` is the name of the body's schema, such as "StartRequest".
        name = spec.body if fields else "EmptyRequest"
        if name not in _body_classes:
            _body_classes[name] = make_dataclass(name, fields, kw_only=True)
            _body_classes[name].__doc__ = f"The request body of the operation `{self.name}`."
        return _body_classes[name]


def _dataclass_field(argument: Field) -> tuple[Any, ...]:
    """Return the (name, type[, default]) tuple that `make_dataclass` needs for an operation's argument."""
    wire_type, default = argument.kind.wire, argument.default
    if default is REQUIRED:
        return argument.wire, wire_type
    if default is None:
        return argument.wire, wire_type if wire_type is Any else wire_type | None, None
    if isinstance(default, dict | list):
        return argument.wire, wire_type, field(default_factory=type(default))
    return (
        argument.wire,
        wire_type,
        default if type(default) is str else argument.kind.write(default),
    )


def _build_endpoint(operation: type[Call]) -> Endpoint:
    """Describe an operation. Its class name becomes the endpoint's name, and its docstring the summary."""
    spec, name = operation.spec, operation.spec.name
    summary, _, rest = inspect.cleandoc(operation.__doc__ or "").partition("\n\n")
    description = rest.replace("\n", " ")
    return Endpoint(
        name, spec.method, spec.path, spec.scopes, summary, spec.response, operation, description
    )


_LIVEZ_SUMMARY: Final = "Check whether the process is alive, even if the node is not ready."
_READYZ_SUMMARY: Final = "Check whether this node has caught up and can serve requests."
_HEALTHZ_SUMMARY: Final = "Check whether this node can serve requests."

ENDPOINTS: Final = (
    *map(_build_endpoint, OPERATIONS),
    Endpoint("livez", "GET", "/livez", "", _LIVEZ_SUMMARY, responses.Accepted),
    Endpoint("readyz", "GET", "/readyz", "", _READYZ_SUMMARY, responses.Health),
    Endpoint("healthz", "GET", "/healthz", "", _HEALTHZ_SUMMARY, responses.Health),
)


class EncodedSlashMiddleware:
    """Middleware that prevents an encoded slash from splitting a path segment."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Replace encoded slashes with the placeholder, and call the application."""
        raw = scope.get("raw_path") if scope["type"] == "http" else None
        if raw and b"%2f" in raw.lower():
            parts = raw.decode("ascii", "replace").partition("?")[0].split("/")
            path = "/".join(unquote(part).replace("/", _SLASH_PLACEHOLDER) for part in parts)
            scope = {**scope, "path": path}
        await self._app(scope, receive, send)


def path_param(request: Request, name: str = "id") -> str:
    """Return a path parameter, with its slashes restored."""
    return str(request.path_params[name]).replace(_SLASH_PLACEHOLDER, "/")


def loggable_path(request: Request) -> str:
    """Return the path for logging, with slashes inside names encoded as ``%2F``."""
    return str(request.scope["path"]).replace(_SLASH_PLACEHOLDER, "%2F")
