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
    """Return the organizational unit (OU) that gives the holder of a client certificate a *grant*.

    A grant is a scope (``read``), one operation (``deploy``), or an operation with its target
    (``publish_event:payments``). A bare operation becomes ``deploy:``. Without the colon, a certificate from a
    company's own CA would give that right to a team that happens to be called ``deploy``.
    """
    return grant if grant in SCOPES or ":" in grant else f"{grant}:"


def grants_in(units: Iterable[str]) -> tuple[str, ...]:
    """Return the grants in a certificate's organizational units; the reverse of `unit_of`. Others grant nothing."""
    known = (each for each in units if each in SCOPES or ":" in each)
    return tuple(each.removesuffix(":") if each.count(":") == 1 else each for each in known)


def without_tokens(text: str) -> str:
    """Redact the tokens in a string, for logging."""
    return re.sub(r"rft_\w+", "rft_...", text)
