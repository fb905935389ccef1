"""Stores the secret from which a cluster derives the tokens of callbacks.

A *callback* is a step that is completed by the holder of its token, such as an approver who was mailed a link. If the
cluster is restored from an older backup, the run repeats that step, and a random token would make that link dead. So a
token is a digest of its run, step and request, keyed with this secret (`raftoral.owner.tokens`).

The key ``secret`` of group 0, the Raft group with the cluster's metadata, has the secret and the time at which it was
stored. It never changes, and survives a restore.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.commands import SetTokenSecret

KEY: Final = b"secret"


class TokenSecret(NamedTuple):
    """The secret, and when it was stored. ``data`` is empty until a node has proposed one."""

    data: bytes = b""
    since: int = 0


def read(reader: Reader) -> TokenSecret:
    """Return the cluster's secret."""
    stored = reader.get(KEY)
    return TokenSecret() if stored is None else TokenSecret(*unpack_record(stored))


def store(txn: Transaction, command: SetTokenSecret, now: int) -> None:
    """Store the first secret that a node proposes."""
    if txn.get(KEY) is None:
        txn.put(KEY, pack_record([command.secret, now]))
