"""API tokens and revoked certificates, stored in group 0 (the cluster's management group).

The cluster stores only a token's SHA-256, so neither a disk nor a backup reveals the token. The first 12 digits are its
public id. `raftoral.runtime.cluster.access` checks requests against these records.

Storage keys: ``t/<id>`` tokens, ``v/<serial>`` revoked certificates.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.kv import Reader, Transaction
    from raftoral.machines.commands import AddToken, Revoke

_TOKENS: Final = b"t/"
REVOKED: Final = b"v/"
ID_LENGTH: Final = 12


class Token(NamedTuple):
    """A stored API token. Times are milliseconds since 1970.

    A revoked token is kept, so that a late duplicate of its `AddToken` cannot restore it.
    """

    digest: str
    name: str
    scopes: list[str]
    created_at: int
    expires_at: int
    revoked: bool

    @property
    def id(self) -> str:
        """The token's public id, which is not secret."""
        return self.digest[:ID_LENGTH]


def find(reader: Reader, token_id: str) -> Token | None:
    """Return the token with this id, or None."""
    data = reader.get(_TOKENS + token_id.encode())
    return None if data is None else Token(*unpack_record(data))


def tokens(reader: Reader) -> Iterator[Token]:
    """Yield all tokens."""
    return (Token(*unpack_record(data)) for _, data in reader.scan(_TOKENS))


def revoked_certificates(reader: Reader) -> set[str]:
    """Return the serial numbers of the revoked certificates, in hexadecimal."""
    return {key[len(REVOKED) :].decode() for key, _ in reader.scan(REVOKED)}


def add(txn: Transaction, now: int, command: AddToken) -> None:
    """Store a token. A duplicate changes nothing."""
    if not re.fullmatch("[0-9a-f]{64}", command.digest):
        raise UsageError("the digest of a token is its SHA-256, as 64 hexadecimal digits")
    if not (len(command.name) <= 100 and command.name.isprintable()):
        raise UsageError("the name of a token has at most 100 printable characters")
    if not 0 < command.lifetime <= 3_660 * 86_400_000:
        raise UsageError("a token expires within ten years")
    new = Token(
        command.digest, command.name, command.scopes, now, now + command.lifetime, revoked=False
    )
    existing = find(txn, new.id)
    if existing is None:
        _put(txn, new)
    elif existing.digest != new.digest:
        raise UsageError("another token has the same id; create a new one")


def revoke(txn: Transaction, command: Revoke) -> None:
    """Revoke a token by its id, or a certificate by its serial number."""
    if command.is_certificate:
        if not re.fullmatch("[0-9a-fA-F]{1,40}", command.id):
            raise UsageError("the serial number of a certificate has up to 40 hexadecimal digits")
        txn.put(REVOKED + b"%x" % int(command.id, 16), b"")
    elif (existing := find(txn, command.id)) is not None:
        _put(txn, existing._replace(revoked=True))
    else:
        raise UsageError("no token has this id; `raftoral tokens` lists them")


def set_back(txn: Transaction, now: int, by: int) -> None:
    """Correct the tokens that were created while the clock was ahead, when an operator sets it back to ``now``.

    Those that were created after ``now`` move back by ``by`` milliseconds. The others have the right dates.
    """
    for token in [each for each in tokens(txn) if each.created_at > now]:
        _put(
            txn, token._replace(created_at=token.created_at - by, expires_at=token.expires_at - by)
        )


def _put(txn: Transaction, token: Token) -> None:
    txn.put(_TOKENS + token.id.encode(), pack_record([*token]))
