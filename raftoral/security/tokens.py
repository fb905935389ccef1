"""API tokens and their scopes. A client generates its token; the cluster stores only the digest."""

from __future__ import annotations

import re
import secrets
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from raftoral.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Iterable

SCOPES: Final = ("read", "values", "act", "operate", "admin", "work")
"""The permissions that a token can grant. No scope includes another one."""


def new_token() -> str:
    """Return a token with 256 random bits. Its prefix lets scanners for leaked secrets recognize it."""
    return f"rft_{secrets.token_hex(32)}"


def digest_of(token: str) -> str:
    """Return the digest to store for a token. Tokens are random, so a fast hash is enough."""
    return sha256(token.encode()).hexdigest()


def checked_scopes(given: str | Iterable[str]) -> list[str]:
    """Parse scopes from a list, or a string like ``read,act`` or ``all``. Raises `UsageError` if empty or unknown."""
    names = {each.strip() for each in (given.split(",") if isinstance(given, str) else given)}
    if not names or names - {*SCOPES, "all"}:
        raise UsageError(
            f"name some of the scopes {', '.join(SCOPES)}, or all; not {','.join(sorted(names))!r:.60}"
        )
    return [each for each in SCOPES if each in names or "all" in names]


def without_tokens(text: str) -> str:
    """Redact the tokens in a string, for logging."""
    return re.sub(r"rft_\w+", "rft_...", text)
