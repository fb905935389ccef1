"""Tokens and their scopes. A token is made where it is asked for; the cluster gets only its digest."""

from __future__ import annotations

import re
import secrets
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from raftoral.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Iterable

SCOPES: Final = ("read", "values", "act", "operate", "admin")
"""No scope includes another one."""


def new_token() -> str:
    """Return a token with 256 random bits. Scanners for leaked secrets can find it by its beginning."""
    return f"rft_{secrets.token_hex(32)}"


def digest_of(token: str) -> str:
    """Return what is stored of a token. It is random, so a fast hash is enough."""
    return sha256(token.encode()).hexdigest()


def checked_scopes(given: str | Iterable[str]) -> list[str]:
    """Return the scopes of a list, of ``read,act`` or of ``all``; `UsageError` for none, or an unknown one."""
    names = {each.strip() for each in (given.split(",") if isinstance(given, str) else given)}
    if not names or names - {*SCOPES, "all"}:
        raise UsageError(
            f"name some of the scopes {', '.join(SCOPES)}, or all; not {','.join(sorted(names))!r:.60}"
        )
    return [each for each in SCOPES if each in names or "all" in names]


def without_tokens(text: str) -> str:
    """Return a text for a log."""
    return re.sub(r"rft_\w+", "rft_...", text)
