"""What a *hub*, the run of one key of a topic, stores: its kept events and its subscribers.

The entry that adds an event also posts it to each subscriber, and the one that adds a subscriber posts it the kept
events. The send queue keeps the order of the messages to one run, and no subscriber refuses one. So a hub has no
cursors, and an event may leave it as soon as it is posted.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.ids import RunId
from raftoral.machines import commands, keyspace, send_queue
from raftoral.machines.context import Refused
from raftoral.machines.topics import receipts
from raftoral.replay import topic_ids
from raftoral.values import instant_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.kv import Reader, Transaction
    from raftoral.machines.context import CommandContext

KEPT_EVENTS_MAX: Final = 1_000
KEPT_BYTES_MAX: Final = 2 * 1024 * 1024
SUBSCRIBERS_MAX: Final = 10_000

STATE, EVENTS, SUBSCRIBERS = b"E", b"E/", b"S/"
"""The sections of a hub's keys."""


class Hub(NamedTuple):
    """The totals of a hub. Its kept events have the numbers from ``first`` to below ``end``."""

    first: int = 0
    end: int = 0
    size: int = 0
    subscribers: int = 0
    keep: int = 0
    """The topic's ``keep`` in milliseconds, as the hub's code has last stated it."""
    dropped_at: int = 0
    """The time of the newest event that has left before it expired; 0 if there is none."""

    @property
    def events(self) -> int:
        """The number of kept events."""
        return self.end - self.first

    @property
    def is_used(self) -> bool:
        """Whether it has an event or a subscriber."""
        return bool(self.events or self.subscribers)


class _Event(NamedTuple):
    """``at`` is when the hub got it. The last two fields are those of its `commands.SignalWithStart`."""

    at: int
    delivered_id: str
    payload: bytes
    written_at: int = 0
    is_resent: bool = False


class Subscriber(NamedTuple):
    """A hub's record of a run. ``token`` is that of its subscription, and ``last`` the number of its last message."""

    token: int
    encrypted: bool
    last: int = 0
    since: int = 0


def find(reader: Reader, hub_id: str) -> Hub:
    """Return the totals of a hub. They are zero for any other run."""
    data = reader.get(keyspace.run_prefix(hub_id) + STATE)
    return Hub() if data is None else Hub(*unpack_record(data))


def _put(txn: Transaction, hub_id: str, hub: Hub) -> None:
    txn.put(keyspace.run_prefix(hub_id) + STATE, pack_record(hub))


# ------------------------------------------------------------------ events
def _event_key(hub_id: str, number: int) -> bytes:
    return keyspace.run_prefix(hub_id) + EVENTS + keyspace.u64(number)


def _event(reader: Reader, hub_id: str, number: int) -> _Event:
    data = reader.get(_event_key(hub_id, number))
    assert data is not None, "kept events have consecutive numbers"
    return _Event(*unpack_record(data))


def add_event(context: CommandContext, command: commands.SignalWithStart) -> Hub:
    """Keep an event and post it to all subscribers. Return the new totals."""
    txn, hub_id, payload = context.txn, command.run_id, command.payload
    hub, delivered_id = find(txn, hub_id), topic_ids.delivered_id(hub_id, command.signal_id)
    event = _Event(context.now, delivered_id, payload, command.written_at, command.is_resent)
    # An outbox that lags brings events from before a subscriber's `since`.
    receivers = [
        (run_id, each)
        for run_id, each in (subscribers(txn, hub_id) if hub.subscribers else ())
        if not 0 < event.written_at < each.since
    ]
    if receivers:
        send_queue.check_capacity(txn)
        _forward(context, hub_id, event, receivers)
    txn.put(_event_key(hub_id, hub.end), pack_record(event))
    if receipts.must_read(txn, hub_id):
        receipts.mark(txn, hub_id, delivered_id)
    hub = hub._replace(end=hub.end + 1, size=hub.size + len(payload))
    while hub.events > 1 and (hub.events > KEPT_EVENTS_MAX or hub.size > KEPT_BYTES_MAX):
        oldest = _event(txn, hub_id, hub.first)
        hub = _drop_oldest(txn, hub_id, hub, oldest)._replace(dropped_at=oldest.at)
    _put(txn, hub_id, hub)
    return hub


def _forward(
    context: CommandContext, hub_id: str, event: _Event, receivers: list[tuple[RunId, Subscriber]]
) -> None:
    shared = send_queue.share_payload(context.txn, event.payload, len(receivers))
    sent_at = event.written_at if event.is_resent else 0
    wants_receipt = context.supports("alerts") and (
        receipts.must_read(context.txn, hub_id) or not find(context.txn, hub_id).keep
    )
    for run_id, each in receivers:
        command = commands.DeliverEvent(
            run_id, RunId(hub_id), each.token, event.delivered_id, b"", sent_at, wants_receipt
        )
        message = send_queue.Forward(
            run_id, command.encode(), "", shared, len(event.payload), each.encrypted
        )
        last = send_queue.post(context, message)
        context.txn.put(_subscriber_key(hub_id, run_id), pack_record(each._replace(last=last)))


def _drop_oldest(txn: Transaction, hub_id: str, hub: Hub, oldest: _Event) -> Hub:
    txn.delete(_event_key(hub_id, hub.first))
    receipts.on_dropped(txn, hub_id, oldest.delivered_id)
    return hub._replace(first=hub.first + 1, size=hub.size - len(oldest.payload))


def set_must_read(txn: Transaction, hub_id: str, *, must_read: bool) -> None:
    """Take the topic's ``must_read`` from a step of the hub's code, before `drop_expired` takes its ``keep``."""
    if must_read == receipts.must_read(txn, hub_id):
        return
    if not must_read:
        receipts.stop(txn, hub_id)
        return
    hub = find(txn, hub_id)
    asked = () if hub.keep else range(hub.first, hub.end)
    receipts.start(txn, hub_id, [_event(txn, hub_id, each).delivered_id for each in asked])


def drop_expired(context: CommandContext, hub_id: str, keep: int) -> None:
    """Delete the events that are ``keep`` milliseconds old."""
    txn, until = context.txn, context.now - keep
    hub = find(txn, hub_id)._replace(keep=keep)
    while hub.events and (oldest := _event(txn, hub_id, hub.first)).at <= until:
        hub = _drop_oldest(txn, hub_id, hub, oldest)
    _put(txn, hub_id, hub._replace(dropped_at=0) if hub.dropped_at <= until else hub)


def next_expiry(reader: Reader, hub_id: str, hub: Hub) -> int:
    """Return when to delete the oldest event. That is an eighth of ``keep`` late, so that others go with it."""
    return _event(reader, hub_id, hub.first).at + hub.keep + hub.keep // 8


def is_needed(context: CommandContext, hub_id: str) -> bool:
    """Return whether a hub that was stopped still has a subscriber, or an event that has not expired."""
    hub = find(context.txn, hub_id)
    if hub.subscribers or not hub.events:
        return bool(hub.subscribers)
    return _event(context.txn, hub_id, hub.end - 1).at + hub.keep > context.now


# ------------------------------------------------------------------ subscribers
def _subscriber_key(hub_id: str, run_id: str) -> bytes:
    return keyspace.run_prefix(hub_id) + SUBSCRIBERS + run_id.encode()


def _subscriber(reader: Reader, hub_id: str, run_id: str) -> Subscriber | None:
    data = reader.get(_subscriber_key(hub_id, run_id))
    return None if data is None else Subscriber(*unpack_record(data))


def subscribers(reader: Reader, hub_id: str) -> Iterator[tuple[RunId, Subscriber]]:
    """Yield the subscribers of a hub, ordered by id."""
    prefix = _subscriber_key(hub_id, "")
    for key, data in reader.scan(prefix):
        yield RunId(key[len(prefix) :].decode()), Subscriber(*unpack_record(data))


def first_subscribers(reader: Reader, hub_id: str, limit: int) -> list[str]:
    """Return the ids of some subscribers."""
    return [run_id for run_id, _ in islice(subscribers(reader, hub_id), limit)]


def add_subscriber(context: CommandContext, command: commands.AddSubscriber, token: int) -> None:
    """Store a subscriber in place of any with its id, and post it the kept events."""
    txn, hub_id, run_id = context.txn, command.run_id, command.subscriber
    hub = find(txn, hub_id)
    if _subscriber(txn, hub_id, run_id) is None:
        if not command.is_renewal:
            _check_room(hub, hub_id, command.since)
        _put(txn, hub_id, hub._replace(subscribers=hub.subscribers + 1))
    subscriber = Subscriber(token, command.encrypted, since=command.since)
    txn.put(_subscriber_key(hub_id, run_id), pack_record(subscriber))
    for number in range(hub.first, hub.end):
        event = _event(txn, hub_id, number)
        if (event.written_at or event.at) >= command.since:
            _forward(context, hub_id, event, [(run_id, subscriber)])


def _check_room(hub: Hub, hub_id: str, since: int) -> None:
    if hub.subscribers >= SUBSCRIBERS_MAX:
        raise Refused(
            "limit_exceeded",
            f"{hub_id} has {SUBSCRIBERS_MAX:,} subscribers, which is the limit, so one must end first",
        )
    if hub.dropped_at and since <= hub.dropped_at:
        at = instant_of(hub.dropped_at).isoformat(timespec="milliseconds")
        raise Refused(
            "limit_exceeded",
            f"{hub_id} has had more events than it can keep, so the run would miss those until {at}. Wait until "
            "they would have expired, or start another run that subscribes with a later `since`",
        )


def remove_subscriber(txn: Transaction, command: commands.RemoveSubscriber) -> None:
    """Delete a subscriber, unless it has subscribed again since."""
    hub_id = command.run_id
    stored = _subscriber(txn, hub_id, command.subscriber)
    if stored is not None and command.token in (0, stored.token):
        txn.delete(_subscriber_key(hub_id, command.subscriber))
        hub = find(txn, hub_id)
        _put(txn, hub_id, hub._replace(subscribers=hub.subscribers - 1))


def check_no_subscribers(reader: Reader, run_id: str) -> None:
    """Refuse to delete a hub whose subscribers would then wait in vain."""
    if count := find(reader, run_id).subscribers:
        names = ", ".join(first_subscribers(reader, run_id, 3))
        raise Refused(
            "run_conflict",
            f"run {run_id} cannot be deleted: {count:,} run(s) subscribe to its key, such as {names:.600}. Wait "
            "until they have completed, or end and delete them first",
        )


def undelivered(reader: Reader, hub_id: str, run_id: str) -> str:
    """Return the mailbox id of the newest event that is on its way to a subscriber, or "" if none is."""
    subscriber = _subscriber(reader, hub_id, run_id)
    message = None if subscriber is None else send_queue.find(reader, subscriber.last)
    if not isinstance(message, send_queue.Forward):
        return ""
    command = commands.decode(message.command)
    assert isinstance(command, commands.DeliverEvent)
    return command.event_id
