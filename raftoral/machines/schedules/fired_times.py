"""Keeps a schedule from firing twice for one time after its Raft group's time was set back.

A wrong clock jumps from 09:30 to 11:30, and an hourly schedule fires for 10:00 and 11:00. An operator sets the time
back (`raftoral.machines.group_time`). When 10:00 really comes, its run must not start a second time.

So each schedule records the times that it has fired. It fires them in order, so they form a few *spans*. The span
``[08:00, 11:00, 12:00]`` says that every time from 08:00 to 11:00 has fired, and that 12:00 would continue the span. A
pause, or times that were too old to catch up on, start a new span.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.codec import pack_record, unpack_record
from raftoral.machines import keyspace

if TYPE_CHECKING:
    from raftoral.ids import Millis
    from raftoral.kv import Transaction

SPANS_MAX: Final = 16
"""How many spans are kept. The earliest ones are dropped first."""


def record(txn: Transaction, schedule: str, at: Millis, next_at: Millis) -> bool:
    """Record that a schedule fires for the time ``at``; return False if it has fired for that time before."""
    key = keyspace.fired_times_key(schedule)
    stored = txn.get(key)
    spans: list[list[int]] = [] if stored is None else unpack_record(stored)
    if any(first <= at <= last for first, last, _ in spans):
        return False
    # Extend the span that this time continues, or start a new one.
    first = min((start for start, _, following in spans if following == at), default=at)
    others = [[start, last, following] for start, last, following in spans if following != at]
    # Keep the latest `SPANS_MAX - 1` of the other spans.
    txn.put(key, pack_record([*sorted(others)[1 - SPANS_MAX :], [first, at, next_at]]))
    return True
