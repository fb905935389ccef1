"""Stores in group 0 which of the application's outboxes this cluster may deliver.

An *outbox* is a table in the application's database, whose rows are starts and signals for the cluster. A *relay*
delivers them, and writes a *receipt* into each row, which names the cluster that got it.

Suppose that a new cluster is given the database of another installation. It would take rows that are meant for runs
which it lacks. So an outbox whose receipts name only other clusters is *held*: it is not delivered until an operator
reopens this cluster. An outbox is *own* once the cluster has delivered from it, whatever its receipts say later.
`raftoral.transactions.claims` reads the receipts, and proposes the result.

Each outbox has one key, ``outbox/<digest of its database>``. For a held outbox the value is the database's *label*, the
text by which an operator is told which database it is. For an own one the value is empty. The keys survive a restore.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.commands import ClaimOutbox

PREFIX: Final = b"outbox/"

OWN: Final = "own"
HELD: Final = "held"
UNKNOWN: Final = ""


def standing(reader: Reader, digest: bytes) -> str:
    """Return `OWN`, `HELD` or `UNKNOWN` for the outbox whose database has this ``digest``."""
    label = reader.get(PREFIX + digest)
    if label is None:
        return UNKNOWN
    return HELD if label else OWN


def held_labels(reader: Reader) -> list[str]:
    """Return the databases whose outboxes are held."""
    return [label.decode() for _, label in reader.scan(PREFIX) if label]


def claim(txn: Transaction, command: ClaimOutbox) -> None:
    """Record what a relay has found: an own outbox, or a held one with its ``held_label``. An own one stays so."""
    if standing(txn, command.digest) != OWN:
        txn.put(PREFIX + command.digest, command.held_label.encode())


def release_all(txn: Transaction) -> None:
    """Make the held outboxes this cluster's, when an operator reopens it."""
    for key in [key for key, label in txn.scan(PREFIX) if label]:
        txn.put(key, b"")
