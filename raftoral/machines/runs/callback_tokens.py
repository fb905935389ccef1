"""Encodes and parses the token with which an external system completes a step, a *callback*.

order-7 waits in its step ``delivery``, and gives a courier a token. If that named only the run and the step, the
courier could guess the token of order-8. So it also contains a random secret, and its holder can complete that step and
no other:

    rcb9 <run id, generation and step, in base32> 9 <secret, in base32>

This module checks only a token's form. `raftoral.machines.runs.callback_holders` compares its SHA-256 with the one that
was stored when the callback was opened.
"""

from __future__ import annotations

from base64 import b32decode, b32encode
from binascii import Error as Base32Error
from dataclasses import dataclass, replace
from typing import Final

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import CorruptionError
from raftoral.ids import RunId
from raftoral.machines.context import (
    Refused,
)
from raftoral.machines.records import stored_tokens

SECRET_BYTES: Final = 16


@dataclass(frozen=True, slots=True)
class Token:
    """The contents of a callback token.

    ``generation`` numbers the history of the run in which the step ``path`` has opened the callback. ``secret`` is 16
    random bytes.
    """

    run_id: RunId
    generation: int
    path: str
    secret: bytes

    def encode(self) -> str:
        """Return the token as a string of lower-case letters and digits.

        It starts with ``rcb9``, and another ``9`` (not a base32 digit) precedes the secret. This lets
        `history.without_secrets` find tokens anywhere in a value.
        """
        return f"rcb9{_to_base32(pack_record([self.run_id, self.generation, self.path]))}9{_to_base32(self.secret)}"


def _to_base32(data: bytes) -> str:
    return b32encode(data).decode().rstrip("=").lower()


def _from_base32(text: str) -> bytes:
    # Restore the padding to a multiple of eight characters, which `_to_base32` has removed.
    return b32decode(text.upper() + "=" * (-len(text) % 8))


def token_of(text: str) -> Token:
    """Parse a token; raise `Refused` if it is invalid."""
    try:
        # A token of release 0.1.0 is all base32, which has no digit 9.
        if "9" not in text:
            return _legacy_token(text)
        _, head, secret = text.split("9")
        match unpack_record(_from_base32(head)):
            # `int()` would match a bool too.
            case [str(run_id), int(generation), str(path)] if type(generation) is int:
                token = Token(RunId(run_id), generation, path, _from_base32(secret))
                # Accept only the canonical spelling, so that each callback has exactly one token.
                if token.encode() == text and len(token.secret) == SECRET_BYTES:
                    return token
    except CorruptionError, Base32Error, ValueError:
        pass  # Every malformed token gets the refusal below.
    raise Refused("unknown_callback", "this is not a valid callback token")


def hidden_token(text: str) -> str:
    """Return the form in which an encrypted run stores a token: its secret is zeroed, and its SHA-256 appended.

    That is enough to check a token (`stored_tokens`). But `token_of` refuses it, so a reader of the disk cannot present
    it.
    """
    return stored_tokens.hide(text, replace(token_of(text), secret=bytes(SECRET_BYTES)).encode())


def read_stored(stored: str) -> tuple[Token, bytes]:
    """Parse a token in any stored form, and return it with its SHA-256."""
    return token_of(stored_tokens.readable_part(stored)), stored_tokens.digest(stored)


def _legacy_token(text: str) -> Token:
    """Parse a token in the legacy format (release 0.1.0): a single record that includes the secret."""
    match unpack_record(data := _from_base32(text)):
        case [str(run_id), int(generation), str(path), bytes(secret)] if (
            type(generation) is int and len(secret) == SECRET_BYTES and _to_base32(data) == text
        ):
            return Token(RunId(run_id), generation, path, secret)
        case _:
            raise ValueError("no token")
