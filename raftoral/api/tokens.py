"""The paths about tokens and certificates."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftoral.api import bodies
from raftoral.api.endpoints import Endpoint, named
from raftoral.runtime.marks import Public  # noqa: TC001 - read at run time
from raftoral.runtime.views import TokenView

if TYPE_CHECKING:
    from starlette.requests import Request

    from raftoral.runtime.node import Node


@dataclass(frozen=True, slots=True)
class TokenRequest:
    """``digest`` is the SHA-256, in hexadecimal digits, of a long random text. That text is the token."""

    digest: str
    scopes: list[str]
    name: str = ""
    expires: str = "90d"


@dataclass(frozen=True, slots=True)
class Tokens:
    """All tokens, the oldest first."""

    tokens: Public[list[TokenView]]


@dataclass(frozen=True, slots=True)
class Revoked:
    """The nodes that have not confirmed it yet."""

    unconfirmed: Public[list[int]]


async def _add_token(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, TokenRequest)
    made = await node.add_token(body.digest, body.scopes, name=body.name, expires=body.expires)
    request.state.about = f"{made.id} with {','.join(made.scopes)}"
    return made


async def _tokens(node: Node, _request: Request) -> object:
    return Tokens(await node.tokens())


async def _check_token(node: Node, request: Request) -> object:
    return await node.check_token(named(request, "digest"))


async def _revoke_token(node: Node, request: Request) -> object:
    return Revoked(await node.revoke_token(named(request)))


async def _revoke_certificate(node: Node, request: Request) -> object:
    return Revoked(await node.revoke_certificate(named(request, "serial")))


ENDPOINTS: Final = (
    Endpoint(
        "POST",
        "/v1/tokens",
        "admin",
        "Add a token, by its digest.",
        _add_token,
        TokenView,
        TokenRequest,
    ),
    Endpoint("GET", "/v1/tokens", "admin", "List the tokens.", _tokens, Tokens),
    Endpoint(
        "GET",
        "/v1/tokens/valid/{digest}",
        "admin",
        "Show the token with this digest, if it is valid.",
        _check_token,
        TokenView,
    ),
    Endpoint("DELETE", "/v1/tokens/{id}", "admin", "Revoke a token.", _revoke_token, Revoked),
    Endpoint(
        "DELETE",
        "/v1/certificates/{serial}",
        "admin",
        "Revoke a certificate.",
        _revoke_certificate,
        Revoked,
    ),
)
