"""The outboxes that workers deliver, stored in group 0; see `raftoral.runtime.transactions.redelivery`.

Storage key: ``offers/outbox/<digest>`` the id of the last cluster that has had its first pass over an outbox. It
survives a restore, which changes the cluster's id.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.commands import MarkOutboxes

PREFIX: Final = b"offers/outbox/"


def clusters(reader: Reader) -> dict[bytes, str]:
    """Return the recorded cluster of each outbox, by digest."""
    return {key[len(PREFIX) :]: value.decode() for key, value in reader.scan(PREFIX)}


def mark(txn: Transaction, command: MarkOutboxes) -> None:
    """Record a cluster for some outboxes."""
    for digest in command.digests:
        txn.put(PREFIX + digest, command.cluster.encode())
