"""Stores the parts of a fork that exceeds one log entry, until the fork is created.

A *fork* is a new run that starts with a copy of another run's first events. It is usually in another Raft group than
its source, so the events must travel through its log, and thousands of them do not fit into one entry. So `StageFork`
commands first store them in parts, under a digest of the whole fork and the position of each part. The final `Adopt`
names that digest, takes the parts and creates the run, which thus never exists with half a history.

If no `Adopt` takes them, the parts expire. That time is in the group's *age*, its total uptime. A part's value is its
expiry in eight bytes, followed by its events and their times.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from raftoral.codec import pack_record, unpack_record
from raftoral.machines import keyspace

if TYPE_CHECKING:
    from raftoral.ids import Millis
    from raftoral.kv import Transaction
    from raftoral.machines.commands import StageFork

KEEP_MS: Final = 600_000
"""How long a part waits for its `Adopt`."""


def put(txn: Transaction, part: StageFork, age: Millis) -> None:
    """Store a part. ``age`` is the group's current age."""
    key = keyspace.STAGED_FORKS + part.digest + keyspace.u64(part.position)
    txn.put(key, keyspace.u64(age + KEEP_MS) + pack_record([part.events, part.times]))


def take(txn: Transaction, digest: bytes) -> tuple[list[bytes], list[int]]:
    """Delete the parts of a fork, and return their events and times in order."""
    events: list[bytes] = []
    times: list[int] = []
    for key, data in [*txn.scan(keyspace.STAGED_FORKS + digest)]:
        txn.delete(key)
        more_events, more_times = unpack_record(data[8:])
        events += more_events
        times += more_times
    return events, times


def drop_expired(txn: Transaction, age: Millis, limit: int) -> int:
    """Delete up to ``limit`` parts of forks that were refused or abandoned, and return their number."""
    parts = txn.scan(keyspace.STAGED_FORKS)
    expired = [*islice((key for key, data in parts if keyspace.number_of(data[:8]) <= age), limit)]
    for key in expired:
        txn.delete(key)
    return len(expired)
