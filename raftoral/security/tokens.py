"""API tokens and their scopes. A client generates its token; the cluster stores only the digest."""

from __future__ import annotations

import re
import secrets
from hashlib import sha256
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

SCOPES: Final = ("read", "values", "act", "operate", "admin", "work")
"""The broad permissions. No scope includes another one; `raftoral.interface.operations.grants` has the narrow ones."""


def new_token() -> str:
    """Return a token with 256 random bits. Its prefix lets scanners for leaked secrets recognize it."""
    return f"rft_{secrets.token_hex(32)}"


def digest_of(token: str) -> str:
    """Return the digest to store for a token. Tokens are random, so a fast hash is enough."""
    return sha256(token.encode()).hexdigest()


def unit_of(grant: str) -> str:
    """Return the organizational unit by which a certificate has a grant.

    That of an operation has a colon, since another issuer's unit may be a team that is called ``deploy`` or ``backup``.
    """
    return grant if grant in SCOPES or ":" in grant else f"{grant}:"


def grants_in(units: Iterable[str]) -> tuple[str, ...]:
    """Reverse `unit_of`. Other units grant nothing."""
    known = (each for each in units if each in SCOPES or ":" in each)
    return tuple(each.removesuffix(":") if each.count(":") == 1 else each for each in known)


def without_tokens(text: str) -> str:
    """Redact the tokens in a string, for logging."""
    return re.sub(r"rft_\w+", "rft_...", text)
