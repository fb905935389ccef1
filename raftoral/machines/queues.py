"""Named queues: cluster-wide concurrency and rate limits for calls.

A queue's name determines its group. Before a run's owner starts a call, it requests a *permit* from that group.
It holds the permit while the call runs and then releases it. A queued run also holds a permit, until it ends
(`raftoral.machines.queued_runs`). Invariants:

- No more permits are held than the limits allow.
- Waiting calls are granted permits by priority, then by age.
- A permit ends only when its node releases it or the node's *session* ends.

A session groups the requests of one process of a node; each of its messages is a *turn*. The session ends when a
later process of that node says so, or when the leader has seen no new turn for `LAPSED_S`. By then the node has
stopped its calls, which it does `LEASE_S` after sending the last turn that got a response. The group's clock can
jump, so it never ends a session.

A *lane* holds the calls of a queue that share a key; the per-key limit applies to each lane.

Source: leases as in Gray and Cheriton, "Leases: an efficient fault-tolerant mechanism".
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import UsageError
from raftoral.ids import Millis, NodeId, RunId
from raftoral.machines import keyspace, outbox
from raftoral.machines.commands import Resume
from raftoral.machines.context import check_slot
from raftoral.machines.deduplication import apply_once
from raftoral.machines.events import Permitted, QueuesUsed
from raftoral.replay.effects import check_key
from raftoral.replay.effects.queues import NO_LIMIT, Limits

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftoral.kv import Reader
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext

LEASE_S: Final = 8.0
"""How long a node may use its permits after sending a turn that got a response."""

LAPSED_S: Final = 12.0
"""How long a leader waits for a new turn before it ends a session. The margin over `LEASE_S` lets calls stop."""

SESSION_LENGTH_MAX: Final = 40


class Queue(NamedTuple):
    """The stored state of a queue.

    ``limits`` are the limits in force. They are None until the queue is declared, and nothing is granted until
    then. ``declared`` are the limits that application code last declared. ``begun`` counts grants, and indexes
    the ring buffer of their times. ``held`` and ``waiting`` count the calls with and without a permit.
    """

    name: str
    limits: Limits | None = None
    declared: Limits | None = None
    held: int = 0
    waiting: int = 0
    begun: int = 0


class Session(NamedTuple):
    """The session of one process of ``node``, or of the queued run ``run_id``. ``turn`` is its latest turn."""

    name: str
    node: NodeId
    turn: int
    run_id: str = ""


class _Ticket(NamedTuple):
    """A call that waits for a permit or holds one. ``order`` is its sort key within its ``lane``."""

    queue: str
    lane: bytes
    order: bytes


# ------------------------------------------------------------------ commands
def set_limits(context: CommandContext, command: commands.PutQueue) -> Result:
    """Set a queue's limits. Limits declared by code apply only if they differ from the previous declaration."""
    name = check_key(command.queue)
    check_slot(context.txn, name)
    limits = Limits(command.concurrency, command.rate, Millis(command.per), command.per_key)
    limits.check()

    def change() -> Result:
        queue = find(context.txn, name) or Queue(name)
        if command.declared:
            if queue.declared == limits:
                return ["ok", "known"]
            queue = queue._replace(declared=limits)
        queue = _rebuild_grant_times(context, queue._replace(limits=limits))
        _store(context, queue)
        for lane in [key[-_LANE_BYTES:] for key, _ in context.txn.scan(_prefix(b"l", name))]:
            _update_lane(context, queue, lane, 0)
        _grant(context, [name])
        return ["ok", "set"]

    return apply_once(context, _prefix(b"g", name), command, limits, change)


def apply_turn(context: CommandContext, command: commands.AskPermits) -> Result:
    """Apply one turn of a session: release some permits and request others.

    The result lists the calls that hold a permit: among those requested in this turn, or among all of the
    session's calls if it requests none. For a first turn, it also lists the node's other sessions. A session that
    no longer exists gets ``["ok", "ended"]``.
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
    existing = session(context.txn, name)
    if existing is None and command.turn != 1:
        return ["ok", "ended"]
    if existing is None or existing.turn < command.turn:
        record = pack_record([command.node, command.turn, command.run_id])
        context.txn.put(_session_key(name), record)
        changed = [_remove_call(context, name, number) for number in command.back]
        for number, *entry in zip(command.asks, *columns, strict=True):
            changed.append(_enqueue(context, name, number, *entry))
        for each in command.ended:
            changed += _end_session(context, each)
        _grant(context, changed)
    context.events.append(QueuesUsed())
    held = [
        each for each in command.asks if context.txn.get(_HELD + _call_key(name, each)) is not None
    ]
    if not command.asks:
        held = _call_numbers(context.txn, _HELD, name)
    others = [
        each.name
        for each in (sessions(context.txn) if command.turn == 1 and command.node else ())
        if each.node == command.node and each.name != name
    ]
    return ["ok", held, others]


def expire_and_grant(context: CommandContext, command: commands.TendQueues) -> Result:
    """End the given sessions unless they have had a newer turn, and grant what the rate limits now allow."""
    if len(command.sessions) != len(command.turns):
        raise UsageError("each session has a turn")
    changed = [queue.name for queue in queues(context.txn) if queue.waiting]
    for name, turn in zip(command.sessions, command.turns, strict=True):
        existing = session(context.txn, name)
        if existing is not None and existing.turn == turn:
            changed += _end_session(context, name)
    _grant(context, changed)
    return ["ok"]


# ------------------------------------------------------------------ sessions and their calls
def _enqueue(
    context: CommandContext,
    session: str,
    number: int,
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
    call = _call_key(session, number)
    if priority > 255 or any(context.txn.get(each + call) for each in (_WAITING, _HELD)):
        raise UsageError("a priority is a small number, and each call of a session has its own")
    lane = blake2b(key.encode(), digest_size=_LANE_BYTES).digest() if key else _NO_KEY
    order = bytes([priority]) + keyspace.u64(since) + call
    context.txn.put(_WAITING + call, pack_record(_Ticket(queue, lane, order)))
    context.txn.put(_prefix(b"w", queue) + lane + order, b"")
    existing = find(context.txn, queue) or Queue(queue)
    existing = existing._replace(waiting=existing.waiting + 1)
    _store(context, existing)
    _update_lane(context, existing, lane, 0)
    return queue


def _remove_call(context: CommandContext, session: str, number: int) -> str:
    """Remove a call, whether it waits or holds a permit; return its queue's name, or "" for an unknown call."""
    call = _call_key(session, number)
    held = context.txn.get(_HELD + call)
    data = held or context.txn.get(_WAITING + call)
    if data is None:
        return ""
    ticket = _Ticket(*unpack_record(data))
    queue = find(context.txn, ticket.queue)
    assert queue is not None, "a call refers to a missing queue"
    if held:
        context.txn.delete(_HELD + call)
        queue = queue._replace(held=queue.held - 1)
    else:
        context.txn.delete(_WAITING + call)
        context.txn.delete(_prefix(b"w", queue.name) + ticket.lane + ticket.order)
        queue = queue._replace(waiting=queue.waiting - 1)
    _store(context, queue)
    _update_lane(context, queue, ticket.lane, -1 if held else 0)
    return queue.name


def _end_session(context: CommandContext, name: str) -> list[str]:
    """End a session and remove its calls; return the names of their queues."""
    context.txn.delete(_session_key(name))
    numbers = [
        *_call_numbers(context.txn, _HELD, name),
        *_call_numbers(context.txn, _WAITING, name),
    ]
    return [_remove_call(context, name, number) for number in numbers]


def end_run_sessions(context: CommandContext) -> None:
    """End the sessions of all queued runs. The runs then request their permits again."""
    for key, _ in list(context.txn.scan(_RUNS)):
        _end_session(context, key[len(_RUNS) :].decode())


# ------------------------------------------------------------------ granting
def _grant(context: CommandContext, names: Iterable[str]) -> None:
    """Grant permits to the calls that wait in these queues, as far as the limits allow."""
    for name in dict.fromkeys(filter(None, names)):
        while (queue := find(context.txn, name)) and (
            head := _next_call(context.txn, queue, context.now)
        ):
            order, lane = head
            limits = queue.limits
            assert limits is not None, "a queue without limits grants nothing"
            if limits.rate < NO_LIMIT:
                context.txn.put(_grant_time_key(queue, limits.rate), keyspace.u64(context.now))
            context.txn.delete(_prefix(b"w", name) + lane + order)
            queue = queue._replace(
                held=queue.held + 1, waiting=queue.waiting - 1, begun=queue.begun + 1
            )
            _store(context, queue)
            _update_lane(context, queue, lane, 1)
            # ``order`` is priority (1 byte), time (8) and the call: session name, "/" and number (8).
            call = order[9:]
            context.txn.delete(_WAITING + call)
            context.txn.put(_HELD + call, pack_record(_Ticket(name, lane, order)))
            _notify_holder(context, call[:-9].decode(), keyspace.number_of(call[-8:]))


def _notify_holder(context: CommandContext, name: str, number: int) -> None:
    """Notify the holder of a new permit: a node by an event, or a run through the outbox."""
    holder = session(context.txn, name)
    if holder is not None and holder.run_id:
        resume = Resume(RunId(holder.run_id), request=name)
        outbox.post(context, outbox.Say(holder.run_id, resume.encode()))
    else:
        context.events.append(Permitted(name, number))


def _next_call(reader: Reader, queue: Queue, now: Millis) -> tuple[bytes, bytes] | None:
    """Return ``(order, lane)`` of the next call that may start now; None if there is none."""
    limits = queue.limits
    if limits is None or not queue.waiting or queue.held >= limits.concurrency:
        return None
    if limits.rate < NO_LIMIT:
        # The call that started `rate` calls ago must be at least one period old.
        granted_at = reader.get(_grant_time_key(queue, limits.rate))
        if granted_at is not None and keyspace.number_of(granted_at) + limits.per > now:
            return None
    prefix = _prefix(b"r", queue.name)
    for key, lane in reader.scan(prefix):
        return key[len(prefix) :], lane
    return None


def _update_lane(context: CommandContext, queue: Queue, lane: bytes, delta: int) -> None:
    """Update a lane's entry in the ready index: its first waiting call, unless the lane is at its limit.

    A lane holds all calls with the same key. ``delta`` is the change in the number of permits that it holds.
    """
    key = _prefix(b"l", queue.name) + lane
    data = context.txn.get(key)
    held, head = (0, b"") if data is None else unpack_record(data)
    held += delta
    per_key = NO_LIMIT if queue.limits is None or lane == _NO_KEY else queue.limits.per_key
    first = b""
    if held < per_key:
        prefix = _prefix(b"w", queue.name) + lane
        first = next((each[len(prefix) :] for each, _ in context.txn.scan(prefix)), b"")
    if first != head:
        if head:
            context.txn.delete(_prefix(b"r", queue.name) + head)
        if first:
            context.txn.put(_prefix(b"r", queue.name) + first, lane)
    if held or first:
        context.txn.put(key, pack_record([held, first]))
    else:
        context.txn.delete(key)


def _rebuild_grant_times(context: CommandContext, queue: Queue) -> Queue:
    """Rebuild the ring buffer of recent grant times for the queue's new rate; return the updated queue."""
    prefix = _prefix(b"b", queue.name)
    grant_times = sorted(data for _, data in context.txn.scan(prefix))
    keyspace.clear(context.txn, prefix)
    rate = 0 if queue.limits is None or queue.limits.rate == NO_LIMIT else queue.limits.rate
    kept = grant_times[-rate:] if rate else []
    for number, granted_at in enumerate(kept):
        context.txn.put(prefix + keyspace.u64(number), granted_at)
    return queue._replace(begun=len(kept))


# ------------------------------------------------------------------ reading
def find(reader: Reader, name: str) -> Queue | None:
    """Return a queue; None if it is neither declared nor in use."""
    data = reader.get(_QUEUES + name.encode())
    return None if data is None else _decode_queue(name, data)


def queues(reader: Reader) -> Iterator[Queue]:
    """Yield the group's queues, ordered by name."""
    for key, data in reader.scan(_QUEUES):
        yield _decode_queue(key[len(_QUEUES) :].decode(), data)


def session(reader: Reader, name: str) -> Session | None:
    """Return a session; None if it has ended."""
    data = reader.get(_session_key(name))
    return None if data is None else Session(name, *unpack_record(data))


def sessions(reader: Reader) -> Iterator[Session]:
    """Yield the open sessions of nodes."""
    for key, data in reader.scan(_SESSIONS):
        yield Session(key[len(_SESSIONS) :].decode(), *unpack_record(data))


def may_grant(reader: Reader, now: Millis) -> bool:
    """Return whether any queue can grant a permit at ``now``."""
    return any(grantable_queues(reader, now))


def grantable_queues(reader: Reader, now: Millis) -> Iterator[Queue]:
    """Yield the queues that can grant a permit at ``now``."""
    return (queue for queue in queues(reader) if _next_call(reader, queue, now))


def waiting_runs(reader: Reader, name: str) -> Iterator[RunId]:
    """Yield the runs that wait in a queue; those with the same key in the order in which they will start."""
    prefix = _prefix(b"w", name)
    for key, _ in reader.scan(prefix):
        call = key[len(prefix) + _LANE_BYTES + 9 :]
        holder = session(reader, call[:-9].decode())
        if holder is not None and holder.run_id:
            yield RunId(holder.run_id)


# ------------------------------------------------------------------ storing
_QUEUES: Final = b"q/q/"
_SESSIONS: Final = b"q/s/"
_RUNS: Final = b"q/u/"
"""The sessions of runs have their own prefix: there can be very many, and leaders need not expire them."""
_WAITING: Final = b"q/t/"
_HELD: Final = b"q/h/"
_LANE_BYTES: Final = 8
_NO_KEY: Final = bytes(_LANE_BYTES)
"""The lane of calls without a key. The per-key limit does not apply to it."""


def _prefix(section: bytes, queue: str) -> bytes:
    """Return the key prefix of one section of a queue.

    - ``w``: the waiting calls, by lane (the calls that share a key), then by priority and age.
    - ``l``: for each lane, the number of permits that it holds and its entry in the ready index.
    - ``r``: the ready index, with the first waiting call of each lane that is below its limit.
    - ``b``: the ring buffer of recent grant times, for the rate limit.
    - ``g``: the stored results of requests that set the limits.
    """
    return b"q/" + section + b"/" + queue.encode() + b"/"


def _session_key(name: str) -> bytes:
    return (_RUNS if name.startswith("R") else _SESSIONS) + name.encode()


def _grant_time_key(queue: Queue, rate: int) -> bytes:
    """Return the ring-buffer key for the next grant's time. It holds the time of the grant ``rate`` calls earlier."""
    return _prefix(b"b", queue.name) + keyspace.u64(queue.begun % rate)


def _call_key(session: str, number: int) -> bytes:
    return session.encode() + b"/" + keyspace.u64(number)


def _call_numbers(reader: Reader, prefix: bytes, session: str) -> list[int]:
    return [
        keyspace.number_of(key[-8:]) for key, _ in reader.scan(prefix + _call_key(session, 0)[:-8])
    ]


def _decode_queue(name: str, data: bytes) -> Queue:
    limits, declared, *counts = unpack_record(data)
    return Queue(name, limits and Limits(*limits), declared and Limits(*declared), *counts)


def _store(context: CommandContext, queue: Queue) -> None:
    key = _QUEUES + queue.name.encode()
    if queue.limits is None and not queue.held and not queue.waiting:
        context.txn.delete(key)  # Never declared and now unused: probably a mistyped name.
    else:
        context.txn.put(key, pack_record(queue[1:]))
