"""Whether a restored or recovered cluster is still *closed*, stored in group 0.

A closed cluster repeats nothing by itself, and takes changes only from an operator, who can so send the lost requests
again before anything overtakes them. It is reopened once, and only another restore closes it again.

Storage key: ``O`` the time of the reopening, or 0 until then. A cluster that a release before 2.0 has restored lacks
the key, like one that was never restored.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.machines import keyspace

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction

_KEY: Final = b"O"


class Reopening(NamedTuple):
    """Whether the cluster is closed, and when it was reopened; 0 if it never was."""

    is_closed: bool = False
    at: int = 0


def read(reader: Reader) -> Reopening:
    """Return the state of the cluster."""
    stored = reader.get(_KEY)
    at = keyspace.number_of(stored)
    return Reopening(stored is not None and not at, at)


def close(txn: Transaction) -> None:
    """Close a cluster that has not started yet."""
    txn.put(_KEY, keyspace.u64(0))


def reopen(txn: Transaction, now: int) -> None:
    """Open the cluster, if it is closed."""
    if read(txn).is_closed:
        txn.put(_KEY, keyspace.u64(max(now, 1)))
