"""Whether a restored or recovered cluster is still *closed*, stored in group 0.

A customer withdraws an order at 11:00, and its timer is due at 12:00. At 13:00 the cluster is restored from a backup of
10:00, which lacks that signal. If the cluster simply continued, the overdue timer would win. Only the operator knows
which requests were lost, and when all of them have been sent again.

So the cluster starts closed: it repeats nothing by itself, and takes changes only from an operator, who finally reopens
it. Another restore or recovery closes it again. This module stores that state in group 0, the Raft group with the
cluster's metadata, and `raftoral.runtime.control.gate` refuses the applications' changes.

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
    """Close the cluster. A restore or a recovery calls this on the state, before any node runs on it."""
    txn.put(_KEY, keyspace.u64(0))


def reopen(txn: Transaction, now: int) -> None:
    """Open the cluster, if it is closed."""
    if read(txn).is_closed:
        # The time 0 would mean that it is still closed.
        txn.put(_KEY, keyspace.u64(max(now, 1)))
