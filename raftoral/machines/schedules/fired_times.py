"""Keeps a schedule from firing twice for one time after its group's time was set back.

A schedule fires its times in order, so they form a few *spans* ``[first, last, next]``: it has fired every time from
``first`` to ``last``, and ``next`` would continue the span. A pause, or times that were too old to catch up on,
start a new span.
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
    first = min((span[0] for span in spans if span[2] == at), default=at)
    others = [span for span in spans if span[2] != at]
    txn.put(key, pack_record([*sorted(others)[1 - SPANS_MAX :], [first, at, next_at]]))
    return True
