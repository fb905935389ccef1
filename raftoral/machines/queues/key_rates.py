"""The rate of each key in a queue with ``rate_per_key``.

Suppose that a carrier allows each seller two calls a second, and that there are 40,000 sellers. One queue for each
would be stored forever. Instead, all calls share one queue, with the seller as their *key*. A key's record is deleted
soon after its last call has left the rate's period, so only the keys in use take up space.

A queue lets a call start by granting it a *permit* (`raftoral.machines.queues.queues`). It passes over a key while
`review` says that the key is blocked: its rate is used up, or the called service has asked for a delay.

The *due index* lists the keys of all queues in a Raft group by the time of their next review: when a key's next call
may start, or else when to forget the key. So its first entry tells the leader how long it can wait. The functions here
know a key by its *lane*, an eight-byte digest of it.

A node may start a call long after its permit. So the call *reserves* one of the key's starts from its permit on, until
the node reports the real start. All times are timestamps of log entries, which never decrease.
"""

from __future__ import annotations

from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.machines import keyspace

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.kv import Reader, Transaction
    from raftoral.replay.effects.queues import Limits

DUE_MAX: Final = 500
"""The most keys that one log entry takes from the due index."""

FORGET_EVERY_MS: Final = 5_000
"""Unused keys are forgotten at multiples of this, so that they share a log entry."""

_RATES: Final = b"q/k/"
"""Followed by the lane and the queue's name. The value is a `KeyRate`."""
_DUE: Final = b"q/x/"
"""The due index. Followed by a time in eight bytes, the lane and the queue's name."""
_TIME_BYTES: Final = 8
_LANE_BYTES: Final = 8


class KeyRate(NamedTuple):
    """The record of one key.

    - ``starts``: the times at which its recent calls have started, oldest first.
    - ``reserved``: how many calls have a permit, and have not reported their start yet.
    - ``delayed_until``: the end of a delay that the called service has asked for, or 0.
    - ``due``: the time of its entry in the due index; 0 if it has none.
    """

    starts: Sequence[int] = ()
    reserved: int = 0
    delayed_until: int = 0
    due: int = 0


def find(reader: Reader, queue: str, lane: bytes) -> KeyRate:
    """Return the record of a key; an empty one if it is unused."""
    data = reader.get(_RATES + lane + queue.encode())
    return KeyRate() if data is None else KeyRate(*unpack_record(data))


def _store(txn: Transaction, queue: str, lane: bytes, old: KeyRate, new: KeyRate) -> None:
    """Replace a key's record, and move its entry in the due index. An empty record is deleted."""
    name = lane + queue.encode()
    if old.due != new.due:
        if old.due:
            txn.delete(_DUE + keyspace.u64(old.due) + name)
        if new.due:
            txn.put(_DUE + keyspace.u64(new.due) + name, b"")
    if any(new):
        txn.put(_RATES + name, pack_record(new))
    elif any(old):
        txn.delete(_RATES + name)


def reserve(txn: Transaction, queue: str, lane: bytes) -> None:
    """Reserve a start for a call that has got its permit."""
    old = find(txn, queue, lane)
    _store(txn, queue, lane, old, old._replace(reserved=old.reserved + 1))


def count_start(txn: Transaction, queue: str, lane: bytes, now: int, *, was_reserved: bool) -> None:
    """Count a call that has started by ``now``."""
    old = find(txn, queue, lane)
    # A `review` normally follows, and sets the due time. But none does if the queue has been reconfigured without a
    # rate meanwhile. So make sure that the key is in the due index, or its record would never be deleted.
    due = old.due or now
    reserved = old.reserved - 1 if was_reserved else old.reserved
    new = KeyRate([*old.starts, now], reserved, old.delayed_until, due)
    _store(txn, queue, lane, old, new)


def delay(txn: Transaction, queue: str, lane: bytes, until: int) -> None:
    """Start no call of a key before ``until``."""
    old = find(txn, queue, lane)
    _store(txn, queue, lane, old, old._replace(delayed_until=max(old.delayed_until, until)))


def review(
    txn: Transaction, queue: str, lane: bytes, limits: Limits, now: int, *, has_call: bool
) -> bool:
    """Bring a key's record and its due time up to date. Return whether a waiting call is blocked by the key's rate.

    ``has_call`` says whether a call of this key waits. The queue calls this whenever the key's calls change, and when
    the key is due.
    """
    old = find(txn, queue, lane)
    # The rate is `rate_per_key` starts in `per` milliseconds. Drop the starts and the delay that no longer count.
    starts = [at for at in old.starts if at + limits.per > now]
    delayed_until = old.delayed_until if old.delayed_until > now else 0
    # How many starts one period may have besides the reserved ones. If that leaves none, the key is blocked for an
    # unknown time: until a reserved start is reported, which causes the next review.
    free = limits.rate_per_key - old.reserved
    # Suppose that `free` is 2, the period is 1 s, and calls have started at 0.1 s and 0.6 s. The next may start at 1.1
    # s, when `starts[-2]` leaves the period. With fewer than `free` starts, it need not wait, which is written as 0.
    rate_allows_at = starts[-free] + limits.per if 0 < free <= len(starts) else 0
    allowed_at = max(delayed_until, rate_allows_at)
    if has_call and allowed_at:
        due = allowed_at
    else:
        unused_at = max(delayed_until, starts[-1] + limits.per if starts else 0)
        # Forget the key once its last start and its delay are over. Round that time up to a multiple of
        # `FORGET_EVERY_MS`. If it has neither, this gives 0, and the key leaves the due index.
        due = -(-unused_at // FORGET_EVERY_MS) * FORGET_EVERY_MS
    _store(txn, queue, lane, old, KeyRate(starts, old.reserved, delayed_until, due))
    return has_call and (free <= 0 or allowed_at > 0)


def forget(txn: Transaction, queue: str, lane: bytes) -> None:
    """Forget the starts and the delay of a key whose queue no longer has a rate for it."""
    old = find(txn, queue, lane)
    _store(txn, queue, lane, old, KeyRate(reserved=old.reserved))


def next_due(reader: Reader) -> int:
    """Return the first time in the due index; 0 if it is empty."""
    return next((_time_of(key) for key, _ in reader.scan(_DUE)), 0)


def due(reader: Reader, now: int) -> list[tuple[str, bytes]]:
    """Return the queue and the lane of the first keys that need a `review` by ``now``."""
    keys = takewhile(lambda key: _time_of(key) <= now, (key for key, _ in reader.scan(_DUE)))
    names = (key[len(_DUE) + _TIME_BYTES :] for key in islice(keys, DUE_MAX))
    return [(name[_LANE_BYTES:].decode(), name[:_LANE_BYTES]) for name in names]


def _time_of(key: bytes) -> int:
    """Return the time in a key of the due index."""
    return keyspace.number_of(key[len(_DUE) : len(_DUE) + _TIME_BYTES])
