"""Applies the messages with which nodes request and release the *permits* of queues, and ends silent sessions.

A node needs a permit for each call of a limited service. A node that dies releases nothing, and looks just like one
that is cut off and still running its calls. So permits are leased. A *session* groups the requests of one process of a
node, and each of its messages is a *renewal*:

    0 s    Node 2 sends a renewal that gets a response, and is then cut off.
    8 s    Its lease (`queues.LEASE_S`, unless it has stated more) is over. It stops its calls.
    12 s   The leader has seen no new renewal. It ends the session, and other calls get the permits.

A permit ends only when its node releases it or the node's session ends. A later process of that node can also end the
session. The group's clock can jump, so it never ends one. `raftoral.runtime.queues.permits` is the node's side, and
`raftoral.runtime.queues.leader` the leader's. A queued run has a session too (`raftoral.machines.queues.queued_runs`).

`apply_renewal` receives a call's request, and `_enqueue` stores its `Ticket` in a *lane*: the calls of a queue that
share a *key*, such as a customer. `grants` gives it the permit. `_report_start` counts it for the queue's rate, and
`_remove_call` releases it. After each change, `grants.update_lane` corrects the *ready index*, which has the next call
of each lane that is below its limits. Its ``delta`` is the change in the number of permits that the lane holds.

A *rate*, such as 100 calls a minute, may apply to the whole queue or to each key. A call starts some time after it gets
its permit, so its node reports the start. Until then the ticket has ``awaits_start``, and also ``reserves_key`` if the
rate of its key waits for that report.

``context.supports(feature)`` is false for a log entry from before the cluster had that feature. Such an entry must have
the effect that it had then, or replicas would differ.

Source: leases as in Gray and Cheriton, "Leases: an efficient fault-tolerant mechanism".
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import pack_record, trim_defaults, unpack_record
from raftoral.errors import UsageError
from raftoral.machines import keyspace, results
from raftoral.machines.base import ok_result
from raftoral.machines.context import check_slot
from raftoral.machines.events import QueuesUsed
from raftoral.machines.queues import grants, key_rates, queues
from raftoral.machines.queues.grants import GRANTS_MAX
from raftoral.machines.queues.queues import GRANTED, NO_KEY, RUNS, WAITING, Queue, Ticket
from raftoral.replay.effects import check_key
from raftoral.replay.errors.retry_delay import DELAY_MAX_S

if TYPE_CHECKING:
    from raftoral.kv import Reader
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext

SESSION_LENGTH_MAX: Final = 40
_BY_LANE: Final = b"w"
"""The section of a queue's records that lists its waiting calls by lane, and then in their order."""
_NUMBER_BYTES: Final = 8
"""The key of a call ends with its number, in this many bytes."""


def apply_renewal(context: CommandContext, command: commands.AskPermits) -> Result:
    """Apply one renewal of a session: release some permits and request others.

    The result is `results.Permits`, or `results.SESSION_ENDED`.
    """
    name = command.session
    if not (name.isascii() and name.isalnum() and len(name) <= SESSION_LENGTH_MAX):
        raise UsageError(f"{name!r:.60} names no session")
    columns: tuple[list[Any], ...] = (
        command.queues,
        command.keys,
        command.priorities,
        command.since,
    )
    if {len(command.asks)} != set(map(len, columns)):
        raise UsageError("each call that asks has a queue, a key, a priority and an age")
    if not len(command.delays) == len(command.delayed_queues) == len(command.delayed_keys):
        raise UsageError("each delay has a queue and a key")
    existing = queues.session(context.txn, name)
    # Only its first renewal creates a session. So this session was ended and has lost its permits, and its node must
    # learn that.
    if existing is None and command.renewal != 1:
        return ok_result(results.SESSION_ENDED)
    # A repeated renewal only gets its result again.
    if existing is None or existing.renewal < command.renewal:
        # The default is not stored, so that older releases can read the record.
        lease = [command.lease] if command.lease else []
        record = pack_record([command.node, command.renewal, command.run_id, *lease])
        context.txn.put(queues.session_key(name), record)
        # A called service may have asked for a pause, as with `Retry-After`. That delays all calls with the same key.
        for delay in zip(command.delayed_queues, command.delayed_keys, command.delays, strict=True):
            _delay_key(context, *delay)
        # ``changed`` collects the queue of each call that has started, ended (``back``) or arrived (``asks``).
        changed = [_report_start(context, name, number) for number in command.started]
        changed += [_remove_call(context, name, number) for number in command.back]
        for number, queue, key, priority, since in zip(command.asks, *columns, strict=True):
            changed.append(
                _enqueue(context, name, number, command.reports_starts, queue, key, priority, since)
            )
        # The sessions of the node's earlier processes, which it knows to have stopped their calls.
        for each in command.ended:
            changed += _end_session(context, each)
        grants.grant_after(context, changed)
    context.events.append(QueuesUsed())
    return _renewal_result(context, command)


def _renewal_result(context: CommandContext, command: commands.AskPermits) -> Result:
    """Return which calls have a permit, the node's other sessions, and which starts the node must report."""
    name = command.session
    granted = [
        each
        for each in command.asks
        if context.txn.get(GRANTED + queues.call_key(name, each)) is not None
    ]
    # A renewal without requests gets all permits of its session.
    if not command.asks:
        granted = _call_numbers(context.txn, GRANTED, name)
    others = []
    # A new process learns the sessions of its node's earlier processes, so that it can end them.
    if command.renewal == 1 and command.node:
        of_node = (each for each in queues.sessions(context.txn) if each.node == command.node)
        others = [each.name for each in of_node if each.name != name]
    # The permits whose start a rate has yet to count. The node reports those starts in a later renewal.
    unstarted = []
    if command.reports_starts:
        unstarted = [each for each in granted if _awaits_start(context.txn, name, each)]
    return ok_result(*trim_defaults(results.Permits(granted, others, unstarted or ())))


def suspend(context: CommandContext, command: commands.SuspendPermit) -> Result:
    """Return the permit of a *held* run, which waits for an operator, so that a few such runs do not stop the queue.

    If the run has a key, later runs with that key keep waiting for it. A run's session has one call, number 1.
    """
    key = GRANTED + queues.call_key(command.session, number=1)
    data = context.txn.get(key)
    ticket = None if data is None else Ticket(*unpack_record(data))
    # Without a permit or without a key, the run has no place to keep.
    if ticket is None or ticket.lane == NO_KEY:
        grants.grant_after(context, _end_session(context, command.session))
    elif not ticket.is_suspended:
        queue = queues.find(context.txn, ticket.queue)
        assert queue is not None, "a call refers to a missing queue"
        context.txn.put(key, ticket._replace(is_suspended=True).encode())
        queues.store(context, queue._replace(granted=queue.granted - 1))
        grants.grant_after(context, [queue.name])
    context.events.append(QueuesUsed())
    return ok_result("suspended")


def expire_and_grant(context: CommandContext, command: commands.TendQueues) -> Result:
    """End the given sessions unless they have had a newer renewal, and grant what the limits now allow."""
    if len(command.sessions) != len(command.renewals):
        raise UsageError("each session has a turn")
    changed = [queue.name for queue in queues.waiting_queues(context.txn)]
    # Suppose that the leader has seen nothing after renewal 7 of a session. If renewal 8 has entered the log before
    # this command, the node is alive, and its session stays.
    for name, renewal in zip(command.sessions, command.renewals, strict=True):
        existing = queues.session(context.txn, name)
        if existing is not None and existing.renewal == renewal:
            changed += _end_session(context, name)
    # Time alone can change a lane: the delay of its key ends, or the period of its key's rate does.
    for name, lane in key_rates.due(context.txn, context.log_time):
        _review_key(context, name, lane)
    # Continue one unfinished rebuild of a ready index. A queue in which no call waits is skipped until one does.
    # Entries from before the feature "key_rates" did not skip it, and must apply as they did.
    candidates = queues.waiting_queues if context.supports("key_rates") else queues.queues
    if stale := next((each for each in candidates(context.txn) if each.reindex_from), None):
        grants.reindex(context, stale, stale.reindex_from)
    # The queues that can grant now divide `GRANTS_MAX` among them, but each may grant at least one permit.
    sharing = sum(1 for _ in grants.grantable_queues(context.txn, context.log_time))
    grants.grant(context, changed, max(1, GRANTS_MAX // max(1, sharing)))
    return ok_result()


def _enqueue(
    context: CommandContext,
    session: str,
    number: int,
    reports_start: bool,
    queue: str,
    key: str,
    priority: int,
    since: int,
) -> str:
    """Enqueue a call; return the name of its queue.

    It is call ``number`` of ``session``. ``key`` selects its lane, and ``since`` is when it started waiting.
    """
    check_key(queue)
    check_slot(context.txn, queue)
    call = queues.call_key(session, number)
    # A priority takes one byte of ``order``, and a call's number must be new.
    if priority > 255 or any(context.txn.get(each + call) for each in (WAITING, GRANTED)):
        raise UsageError("a priority is a small number, and each call of a session has its own")
    lane = queues.lane_of(key)
    # `since` is a date on the group's clock, and `offset` is how far operators have set that clock back in total. Their
    # sum keeps the calls in order across such a change.
    order = bytes([priority]) + keyspace.u64(since + context.offset) + call
    context.txn.put(WAITING + call, Ticket(queue, lane, order, reports_start).encode())
    context.txn.put(queues.section_prefix(_BY_LANE, queue) + lane + order, b"")
    existing = queues.find(context.txn, queue) or Queue(queue)
    existing = existing._replace(waiting=existing.waiting + 1)
    queues.store(context, existing)
    grants.update_lane(context, existing, lane, delta=0)
    return queue


def _delay_key(context: CommandContext, name: str, key: str, delay: int) -> None:
    """Start no call of a key for ``delay`` milliseconds, if its queue has a rate for each key."""
    queue, lane = queues.find(context.txn, name), queues.lane_of(key)
    if queue is not None and queue.limits is not None and queue.limits.has_key_rate:
        key_rates.delay(context.txn, name, lane, context.log_time + min(delay, DELAY_MAX_S * 1_000))
        grants.update_lane(context, queue, lane, delta=0)


def _review_key(context: CommandContext, name: str, lane: bytes) -> None:
    """Let a key's calls start again, or forget a key whose period has passed."""
    queue = queues.find(context.txn, name)
    assert queue is not None, "only a queue with limits has rates, and it is never deleted"
    assert queue.limits is not None
    if not queue.limits.has_key_rate:
        key_rates.forget(context.txn, name, lane)
    grants.update_lane(context, queue, lane, delta=0)


def _awaits_start(reader: Reader, session: str, number: int) -> bool:
    """Return whether a call holds a permit, and its queue's rate has not counted it yet."""
    granted = reader.get(GRANTED + queues.call_key(session, number))
    return granted is not None and Ticket(*unpack_record(granted)).awaits_start


def _report_start(context: CommandContext, session: str, number: int) -> str:
    """Count the start of a call that holds a permit; return its queue's name, or "" if it needs no counting."""
    key = GRANTED + queues.call_key(session, number)
    granted = context.txn.get(key)
    if granted is None or not (ticket := Ticket(*unpack_record(granted))).awaits_start:
        return ""
    queue = queues.find(context.txn, ticket.queue)
    assert queue is not None, "a call refers to a missing queue"
    context.txn.put(key, ticket._replace(awaits_start=False, reserves_key=False).encode())
    queues.store(context, grants.count_start(context, queue._replace(starting=queue.starting - 1)))
    if ticket.reserves_key:
        key_rates.count_start(
            context.txn, queue.name, ticket.lane, context.log_time, was_reserved=True
        )
        grants.update_lane(context, queue, ticket.lane, delta=0)
    return queue.name


def _remove_call(context: CommandContext, session: str, number: int) -> str:
    """Remove a call, whether it waits or holds a permit; return its queue's name, or "" for an unknown call."""
    call = queues.call_key(session, number)
    granted = context.txn.get(GRANTED + call)
    data = granted or context.txn.get(WAITING + call)
    if data is None:
        return ""
    ticket = Ticket(*unpack_record(data))
    queue = queues.find(context.txn, ticket.queue)
    assert queue is not None, "a call refers to a missing queue"
    if granted:
        context.txn.delete(GRANTED + call)
        # `suspend` has already subtracted a suspended permit.
        if not ticket.is_suspended:
            queue = queue._replace(granted=queue.granted - 1)
        # While this run was held, later runs may have passed those with its key. If one of them now waits for a run
        # that it has passed, they deadlock. `has_bypassed` makes the leader check for that.
        if ticket.is_suspended and context.supports("turns"):
            queue = queue._replace(has_bypassed=True)
        if ticket.awaits_start:  # It may have started without a report, as when its node died.
            queue = grants.count_start(context, queue._replace(starting=queue.starting - 1))
        if ticket.reserves_key:
            key_rates.count_start(
                context.txn, queue.name, ticket.lane, context.log_time, was_reserved=True
            )
    else:
        context.txn.delete(WAITING + call)
        context.txn.delete(queues.section_prefix(_BY_LANE, queue.name) + ticket.lane + ticket.order)
        queue = queue._replace(waiting=queue.waiting - 1)
    queues.store(context, queue)
    grants.update_lane(context, queue, ticket.lane, delta=-1 if granted else 0)
    return queue.name


def _end_session(context: CommandContext, name: str) -> list[str]:
    """End a session and remove its calls; return the names of their queues."""
    context.txn.delete(queues.session_key(name))
    numbers = [
        *_call_numbers(context.txn, GRANTED, name),
        *_call_numbers(context.txn, WAITING, name),
    ]
    return [_remove_call(context, name, number) for number in numbers]


def end_run_sessions(context: CommandContext) -> None:
    """End the sessions of all queued runs. The runs then request their permits again."""
    # This serves `raftoral.machines.rebootstrap`, which reconciles groups whose states were saved at different times.
    for key, _ in list(context.txn.scan(RUNS)):
        _end_session(context, key[len(RUNS) :].decode())


def _call_numbers(reader: Reader, prefix: bytes, session: str) -> list[int]:
    """Return the numbers of a session's calls under `WAITING` or `GRANTED`."""
    of_session = prefix + queues.call_key(session, 0)[:-_NUMBER_BYTES]
    return [keyspace.number_of(key[-_NUMBER_BYTES:]) for key, _ in reader.scan(of_session)]
