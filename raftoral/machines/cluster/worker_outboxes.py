"""Stores in group 0 which outboxes are delivered by workers, so that a restored cluster waits for them.

An *outbox* is a table in the application's database, whose rows are starts and signals for the cluster. A signal is
delivered from it at 11:00, before its run's timer of 12:00. Then the cluster is restored from a backup of 10:00. The
overdue timer must wait until that row has been delivered again. But if only workers reach the database, a node would
not even know that the outbox exists.

So each such outbox has a key, ``offers/outbox/<digest that identifies its database>``, whose value is a cluster's id:

    before the restore    the cluster's own id      Nothing waits.
    after the restore     the old cluster's id      The restored cluster has a new id, so its runs' timers wait.
    after `mark`          the new id                The timers no longer wait for this outbox.

`raftoral.runtime.transactions.redelivery` does the waiting.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.commands import MarkOutboxes

PREFIX: Final = b"offers/outbox/"


def clusters(reader: Reader) -> dict[bytes, str]:
    """Return, by the digest of each outbox, the id of the last cluster that no longer waits for it."""
    return {key[len(PREFIX) :]: value.decode() for key, value in reader.scan(PREFIX)}


def mark(txn: Transaction, command: MarkOutboxes) -> None:
    """Record that the command's cluster no longer waits for these outboxes."""
    for digest in command.digests:
        txn.put(PREFIX + digest, command.cluster.encode())
