"""Decides which waiting calls of a queue get a *permit* to start, and gives it to them.

A queue allows five calls at once, and one for each customer. 10,000 calls of one customer wait, and behind them one of
another. A search through all waiting calls would make each grant as slow as the backlog is long. So the calls that
share a *key*, here the customer, form a *lane*. The *ready index* has the first waiting call of each lane that is below
its limits, in the order in which they are served. A grant then touches the same few records with any backlog.

`grant` takes the first call of the ready index, and `admit` gives it the permit. After each change, `update_lane`
corrects the index. `raftoral.machines.queues.queues` has the records, and their sections in the store: ``w`` for the
waiting calls, ``l`` for the lanes and ``r`` for the ready index. A call's record is its `Ticket`, and it belongs to the
*session* of a node's process or of a queued run. Its ``order`` is the bytes by which it is sorted in its lane: its
priority, its time, and its id.

Invariants:

- No more permits are granted than the limits allow, except by `force_permit`.
- A rate counts a call when its node reports its start, since a busy pool or a frozen node can delay a call after its
  grant. Until then the call reserves a place in every period, so delayed calls cannot start all at once.
- Waiting calls are granted permits by priority, then by age. In a fair queue, the lanes of equal priority take turns
  (`_ready_key`).
- A log entry does bounded work, or opening a queue with a backlog would pause all its replicas at once. What the limits
  allow beyond that is granted by the leader's next `TendQueues`.

``context.supports(feature)`` is false for a log entry from before the cluster had that feature. Such an entry must have
the effect that it had then, or replicas would differ.
"""

from __future__ import annotations

from collections import Counter
from itertools import count, islice
from typing import TYPE_CHECKING, Final

from raftoral.codec import pack_record, unpack_record
from raftoral.ids import Millis, RunId
from raftoral.machines import keyspace, send_queue
from raftoral.machines.base import ok_result
from raftoral.machines.commands import Resume
from raftoral.machines.events import Permitted
from raftoral.machines.queues import key_rates, queues
from raftoral.machines.queues.queues import GRANTED, LANE_BYTES, NO_KEY, WAITING, Queue, Ticket
from raftoral.replay.effects.queues import NO_LIMIT, Limits

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.kv import Reader
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext

GRANTS_MAX: Final = 100
"""The most permits that a log entry grants because limits have changed or time has passed."""

GRANTS_PER_CALL: Final = 2
"""The most permits that a log entry grants for each call that it adds or removes."""

REINDEXED_MAX: Final = 200
"""The most lanes of a queue that one log entry updates in the ready index."""

_CALL_AT: Final = 9
"""Where a call's id begins in its ``order``: after the priority (1 byte) and the time (8)."""

_NUMBER_BYTES: Final = 8
_SUFFIX_BYTES: Final = len(b"/") + _NUMBER_BYTES
"""A call's id is the name of its session, and then this suffix: a slash, and the call's number in that session."""

_RANK_BYTES: Final = 16
"""What `_ready_key` inserts after the priority."""


def grant(context: CommandContext, names: Sequence[str], grants_max: int) -> None:
    """Grant up to ``grants_max`` permits in each of these queues, as far as its limits allow."""
    # Entries of older releases granted without a bound, and must apply as they did.
    is_paced = context.supports("paced_grants")
    # ``names`` may repeat a queue, and has "" for a call that changed none.
    for name in dict.fromkeys(filter(None, names)):
        for _ in range(grants_max) if is_paced else count():
            queue = queues.find(context.txn, name)
            if queue is None or (head := _next_call(context.txn, queue, context.log_time)) is None:
                break
            order, lane = head
            admit(context, queue, order, lane)


def grant_after(context: CommandContext, changed: Sequence[str]) -> None:
    """Grant permits after calls were added or removed. ``changed`` has the queue of each."""
    for name, calls in Counter(changed).items():
        grant(context, [name], GRANTS_PER_CALL * calls)


def reindex(context: CommandContext, queue: Queue, first: bytes) -> None:
    """Rebuild the ready index for the next lanes from ``first`` on, and store where to continue.

    New limits can change which lanes are ready, or their order. `NO_KEY` is the first lane.
    """
    prefix = queues.section_prefix(b"l", queue.name)
    limit = REINDEXED_MAX if context.supports("paced_grants") else None
    stored = (key[-LANE_BYTES:] for key, _ in context.txn.scan(prefix, prefix + first))
    lanes = [*islice(stored, limit)]
    queues.store(context, queue._replace(reindex_from=next(stored, b"")))
    for lane in lanes:
        update_lane(context, queue, lane, delta=0)


def admit(context: CommandContext, queue: Queue, order: bytes, lane: bytes) -> None:
    """Grant a permit to the call that waits at ``order`` in a lane."""
    limits = queue.limits
    assert limits is not None, "a queue without limits grants nothing"
    call = order[_CALL_AT:]
    has_rate = limits.rate < NO_LIMIT or limits.has_key_rate
    # Only a rate needs the report of the start, and the call's ticket says whether its node sends one.
    waiting = context.txn.get(WAITING + call) if has_rate else None
    awaits_start = waiting is not None and Ticket(*unpack_record(waiting)).awaits_start
    context.txn.delete(queues.section_prefix(b"w", queue.name) + lane + order)
    # ``starting`` counts the calls whose start is not reported yet. ``grants`` numbers the grants of a fair queue.
    queue = queue._replace(
        granted=queue.granted + 1,
        waiting=queue.waiting - 1,
        starting=queue.starting + awaits_start,
        grants=queue.grants + limits.fair,
    )
    if not awaits_start:
        queue = count_start(context, queue)
    # The rate of the key works like that of the queue: reserve a place until the start is reported, or else count the
    # start at once.
    reserves_key = awaits_start and limits.has_key_rate
    if reserves_key:
        key_rates.reserve(context.txn, queue.name, lane)
    elif limits.has_key_rate:
        key_rates.count_start(context.txn, queue.name, lane, context.log_time, was_reserved=False)
    queues.store(context, queue)
    update_lane(context, queue, lane, delta=1)
    context.txn.delete(WAITING + call)
    ticket = Ticket(queue.name, lane, order, awaits_start, reserves_key=reserves_key)
    context.txn.put(GRANTED + call, ticket.encode())
    session_name, number = call[:-_SUFFIX_BYTES].decode(), keyspace.number_of(call[-_NUMBER_BYTES:])
    _notify_holder(context, session_name, number, awaits_start)


def force_permit(context: CommandContext, command: commands.ForcePermit) -> Result:
    """Grant a run's permit beyond the limits. The leader does this to end a deadlock.

    The permit counts like any other, so the queue grants the next one that much later.
    """
    # A queued run has a session of its own, with one call.
    data = context.txn.get(WAITING + queues.call_key(command.session, number=1))
    ticket = None if data is None else Ticket(*unpack_record(data))
    # The run no longer waits, or its queue was never declared.
    if (
        ticket is None
        or (queue := queues.find(context.txn, ticket.queue)) is None
        or not queue.limits
    ):
        return ok_result("dropped")
    admit(context, queue, ticket.order, ticket.lane)
    return ok_result("granted")


def count_start(context: CommandContext, queue: Queue) -> Queue:
    """Record for a queue's rate that a call has started by now; return the updated queue."""
    if queue.limits is not None and queue.limits.rate < NO_LIMIT:
        # At 100 a minute, the times of the last 100 starts are kept in a ring. This start replaces the oldest.
        key = queues.start_time_key(queue, queue.begun % queue.limits.rate)
        context.txn.put(key, keyspace.u64(context.log_time))
    return queue._replace(begun=queue.begun + 1)


def _notify_holder(context: CommandContext, name: str, number: int, awaits_start: bool) -> None:
    """Notify the holder of a new permit: a node by an event, or a run through the send queue."""
    holder = queues.session(context.txn, name)
    if holder is not None and holder.run_id:
        # A queued run is stored as paused, perhaps in another group. The send queue carries a `Resume` there.
        resume = Resume(RunId(holder.run_id), request=name)
        send_queue.post(context, send_queue.Say(holder.run_id, resume.encode()))
    else:
        context.events.append(Permitted(name, number, awaits_start))


def _next_call(reader: Reader, queue: Queue, now: Millis) -> tuple[bytes, bytes] | None:
    """Return ``(order, lane)`` of the next call that may start now; None if there is none."""
    limits = queue.limits
    if limits is None or not queue.waiting or queue.granted >= limits.concurrency:
        return None
    # The rate is used up, by calls that are about to start or by those of the last period.
    if limits.rate < NO_LIMIT and (
        queue.starting >= limits.rate or queues.rate_allows_at(reader, queue) > now
    ):
        return None
    return _first_ready(reader, queue)


def _first_ready(reader: Reader, queue: Queue) -> tuple[bytes, bytes] | None:
    """Like `_next_call`, but ignore the concurrency and the rate of the whole queue."""
    # The ready index is being rebuilt for new limits, so its order cannot be trusted yet.
    if queue.reindex_from:
        return None
    prefix = queues.section_prefix(b"r", queue.name)
    is_fair = queue.limits is not None and queue.limits.fair
    for key, lane in reader.scan(prefix):
        ready = key[len(prefix) :]
        # Remove what `_ready_key` has inserted after the priority.
        return ready[:1] + ready[1 + _RANK_BYTES :] if is_fair else ready, lane
    return None


def update_lane(context: CommandContext, queue: Queue, lane: bytes, delta: int) -> None:
    """Update a lane's entry in the ready index: its first waiting call, unless the lane is at its limit.

    A lane holds all calls with the same key. ``delta`` is the change in the number of permits that it holds.
    """
    key = queues.section_prefix(b"l", queue.name) + lane
    data = context.txn.get(key)
    # A lane's record has the number of its permits, its entry in the ready index (empty for none), and in a fair queue
    # the number of its last grant.
    granted, old_entry, *last_grant = (0, b"") if data is None else unpack_record(data)
    granted += delta
    # The calls without a key share the lane `NO_KEY`, to which the limit for one key does not apply.
    per_key = NO_LIMIT if queue.limits is None or lane == NO_KEY else queue.limits.per_key
    new_entry = b""
    if granted < per_key:
        prefix = queues.section_prefix(b"w", queue.name) + lane
        new_entry = next((each[len(prefix) :] for each, _ in context.txn.scan(prefix)), b"")
    # A lane also stays out of the ready index while the rate of its key is used up, or its key is delayed.
    is_blocked = False
    if queue.limits is not None and queue.limits.has_key_rate:
        is_blocked = key_rates.review(
            context.txn, queue.name, lane, queue.limits, context.log_time, has_call=bool(new_entry)
        )
        new_entry = b"" if is_blocked else new_entry
    if queue.limits is None or not queue.limits.fair:
        last_grant = []
    else:
        # A lane that is new or was just served goes to the end of the round.
        if delta > 0 or not last_grant:
            last_grant = [queue.grants]
        new_entry = new_entry and _ready_key(queue.limits, new_entry, granted, last_grant[0])
    if new_entry != old_entry:
        if old_entry:
            context.txn.delete(queues.section_prefix(b"r", queue.name) + old_entry)
        if new_entry:
            context.txn.put(queues.section_prefix(b"r", queue.name) + new_entry, lane)
    # An unused lane has no record. One whose calls wait for their rate keeps it, so that `reindex` finds it.
    if granted or new_entry or is_blocked:
        context.txn.put(key, pack_record([granted, new_entry, *last_grant]))
    else:
        context.txn.delete(key)


def _ready_key(limits: Limits, order: bytes, granted: int, last_grant: int) -> bytes:
    """Return the sort key of a lane in a fair queue: priority, permits granted, its last grant, then age.

    ``order`` is that of the lane's first call. Without a limit on concurrency, a granted permit takes nothing from
    other lanes, so it does not count. With such a limit, lanes with fewer permits go first. Otherwise a key with slow
    calls would come to hold most of them.
    """
    counted = granted if limits.concurrency < NO_LIMIT else 0
    return order[:1] + keyspace.u64(counted) + keyspace.u64(last_grant) + order[1:]


def index_settings(limits: Limits | None) -> tuple[object, ...]:
    """Return the part of a queue's limits on which its ready index depends."""
    limits = limits or Limits()
    key_rate = limits.has_key_rate and (limits.rate_per_key, limits.per)
    return limits.per_key, limits.fair, limits.fair and limits.concurrency < NO_LIMIT, key_rate


def may_grant(reader: Reader, now: Millis) -> bool:
    """Return whether any queue can grant a permit at ``now``, or must update its indexes for that."""
    # The leader asks this to decide whether to propose a `TendQueues`. `next_due` is 0 if no key is to be reviewed.
    if 0 < key_rates.next_due(reader) <= now:
        return True
    return any(
        each.reindex_from or _next_call(reader, each, now) for each in queues.waiting_queues(reader)
    )


def grantable_queues(reader: Reader, now: Millis) -> Iterator[Queue]:
    """Yield the queues that can grant a permit at ``now``."""
    return (queue for queue in queues.waiting_queues(reader) if _next_call(reader, queue, now))


def next_session(reader: Reader, queue: Queue) -> str:
    """Return the session that gets a queue's next permit; empty if there is none."""
    # This serves the search for deadlocks. It ignores whether the queue's concurrency and rate allow a grant now.
    first = _first_ready(reader, queue)
    if first is None:
        return ""
    order, _lane = first
    return order[_CALL_AT:-_SUFFIX_BYTES].decode()
