"""The forms in which a Raft group stores a callback's token, so that a reader of its disk cannot present it.

A *callback* is a step that waits for a result from outside. Its *token* names the step, and has a secret: anyone who
presents it can complete the step. So an encrypted run must not have the token in plain text on disk. There are three
forms:

    plain       rcb9<step and secret>
    hidden      rcb9<step and zeros>.<SHA-256 of the plain token>
    encrypted   the hidden form, followed by the ciphertext of the plain token

The hidden form is all that a group needs to check a token. The history of an encrypted run has the third form, from
which a replay gets the token itself. Other runs, and tokens from before release 3.0, are stored plain.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from raftoral.replay import sealed_texts

if TYPE_CHECKING:
    from raftoral.codec import Sealed

_HIDDEN: Final = re.compile(r"(?P<without_secret>rcb9[a-z2-79]+)\.(?P<sha256>[0-9a-f]{64})")
"""Matches the hidden form, and so the start of the encrypted one. A plain token has no dot."""


def hide(token: str, without_secret: str) -> str:
    """Return the hidden form of a token. ``without_secret`` is the same token with zeros for its secret."""
    return f"{without_secret}.{sha256(token.encode()).hexdigest()}"


def digest(stored: str) -> bytes:
    """Return the SHA-256 of a token, given any of its forms."""
    found = _HIDDEN.match(stored)
    return bytes.fromhex(found["sha256"]) if found else sha256(stored.encode()).digest()


def readable_part(stored: str) -> str:
    """Return a token that names the same step, and has a zero secret unless ``stored`` is plain."""
    found = _HIDDEN.match(stored)
    return found["without_secret"] if found else stored


def ciphertext(stored: str) -> Sealed | None:
    """Return the encrypted token, if this form has it."""
    found = _HIDDEN.match(stored)
    return sealed_texts.parse(stored[found.end() :]) if found else None
