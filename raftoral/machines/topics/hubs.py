"""What a *hub*, the run of one key of a topic, stores: its kept events and its subscribers.

A *topic* delivers events to runs by a business key. A payment provider's webhook knows only the payment ``pay_2007``,
and not which order waits for it. It may even come before the order has subscribed:

    10:00:00   The webhook publishes an event for the key. That starts its hub, which keeps the event.
    10:00:02   order-7 subscribes. `add_subscriber` posts it the kept event.
    10:05:00   A second event comes. `add_event` keeps it, and posts it to order-7 in the same log entry.

To *post* is to store a message for the subscriber's Raft group, which the leader resends until it is handled
(`raftoral.machines.send_queue`). The messages to one run keep their order, and no subscriber refuses one. So a hub
needs no cursor for each subscriber, and an event may leave it as soon as it is posted. It is kept only for later
subscribers, for a time that the topic declares as ``keep``.

The hub's own workflow code does little: it sleeps until an event expires, and then takes a step that calls
`drop_expired`. That step also tells the group the topic's settings. `raftoral.machines.topic_delivery` applies the
commands, `subscriptions` is the subscriber's side, and `receipts` and `addressees` find events that reached no run.

A subscriber may want only the events ``since`` some time. So an event that comes late carries the time of its first
publication. That happens if it is relayed from an *outbox*, a table in the application's database, or if an operator
repeats it after a restore from a backup.

A repeated event may also come without that time, and is then *undated*. Suppose that the backup is from 09:00, the
restore from 11:00, and a run subscribes ``since`` 10:00. Nobody can tell whether it should get an undated event. So
whichever of the two comes second is refused, until the event is published with its time (`date_event`).

``context.supports(feature)`` is false for a log entry from before the cluster had that feature. Such an entry must have
the effect that it had then, or replicas would differ. A run's *mailbox* stores the messages that it has yet to read.

The functions for events come first, and then those for subscribers.
"""

from __future__ import annotations

from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import UsageError
from raftoral.ids import RunId
from raftoral.machines import commands, keyspace, send_queue
from raftoral.machines.context import Refused
from raftoral.machines.topics import addressees, receipts
from raftoral.replay import topic_ids
from raftoral.values import instant_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.kv import Reader, Transaction
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run

KEPT_EVENTS_MAX: Final = 1_000
KEPT_BYTES_MAX: Final = 2 * 1024 * 1024
SUBSCRIBERS_MAX: Final = 10_000

BACKLOG_MAX: Final = 1_000
BACKLOG_PER_MS: Final = 4
FEW_EVENTS: Final = 10
"""The limits of `_throttle_subscription`.

A new subscriber is posted all kept events. So 150 subscribers of a full hub would post 150,000 messages within a few
log entries, and the node would miss its heartbeats. Subscriptions to hubs with more than `FEW_EVENTS` are therefore
spaced out while the group has `BACKLOG_MAX` or more pending messages: by a millisecond for every `BACKLOG_PER_MS` of
those.
"""

IDS_EXPIRED_AT_ONCE: Final = 500
"""The most ids of events that one log entry forgets."""

STATE, EVENTS, SUBSCRIBERS = b"E", b"E/", b"S/"
ID_TIMES, SHARED, HAS_UNDATED = b"Ei/", b"Ep/", b"Eu"
"""The keys and prefixes below a hub's own prefix.

    STATE         the `Hub`
    EVENTS        each `_Event`, by number
    SUBSCRIBERS   each `Subscriber`, by its run's id
    ID_TIMES      the ids of events, by time of arrival; duplicates are recognized until the id expires
    SHARED        for a kept event, the number under which the send queue has a copy of its payload
    HAS_UNDATED   present once the hub has had an undated event
"""


class Hub(NamedTuple):
    """The totals of a hub. Its kept events have the numbers from ``first`` to below ``end``, and ``size`` bytes."""

    first: int = 0
    end: int = 0
    size: int = 0
    subscribers: int = 0
    keep: int = 0
    """The topic's ``keep`` in milliseconds, as the hub's code has last stated it; 0 before its first step."""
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
    """A kept event. ``at`` is when the hub got it, and ``delivered_id`` is its id in the subscribers' mailboxes.

    ``written_at`` is the time of its first publication if it has come late, or else 0. It ``is_resent`` if that was
    before a restore. It ``is_undated`` if it has come after a restore without that time, and so may be a repetition of
    unknown age.
    """

    at: int
    delivered_id: str
    payload: bytes
    written_at: int = 0
    is_resent: bool = False
    is_undated: bool = False

    def packed(self) -> bytes:
        """Return its stored form. The last field is left out unless it is set, since earlier releases lack it."""
        return pack_record(self if self.is_undated else self[:-1])


class Subscriber(NamedTuple):
    """A hub's record of a subscribed run.

    ``token`` is sent with each event, and tells this subscription from others of runs with the same id. ``encrypted``
    says whether the run's values are encrypted. ``last`` is the number of the last message that was posted to it. It
    wants only the events that were published at the time ``since`` or later.
    """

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


def kept_event(reader: Reader, hub_id: str, number: int) -> tuple[str, int, bytes]:
    """Return the id that an event has in mailboxes, the time of its publication, and its payload as it is stored."""
    event = _event(reader, hub_id, number)
    return event.delivered_id, event.written_at or event.at, event.payload


def add_event(
    context: CommandContext, command: commands.SignalWithStart, lost: range | None
) -> Hub:
    """Keep an event and post it to all subscribers. Return the new totals.

    From a restore until the cluster is reopened, ``lost`` has the dates since the backup. An event that comes then may
    have been published first at any of them.
    """
    txn, hub_id, payload = context.txn, command.run_id, command.payload
    hub, delivered_id = find(txn, hub_id), topic_ids.delivered_id(hub_id, command.signal_id)
    event = _Event(context.now, delivered_id, payload, command.written_at, command.is_resent)
    # The event may be a repetition after a restore, and has come without the time of its first publication.
    if lost is not None and not command.written_at and context.supports("bounded_topics"):
        _check_needs_no_date(context, hub_id, lost)
        event = event._replace(is_undated=True)
        txn.put(keyspace.run_prefix(hub_id) + HAS_UNDATED, b"")
    # Skip the subscribers for which the event is too old, as when an outbox delivers it late. `written_at` is 0 for an
    # event that is not late.
    receivers = [
        (run_id, each)
        for run_id, each in (subscribers(txn, hub_id) if hub.subscribers else ())
        if not 0 < event.written_at < each.since
    ]
    if receivers:
        send_queue.check_capacity(txn)
        # The messages to all subscribers refer to one stored copy of the payload.
        shared = send_queue.share_payload(txn, payload, len(receivers))
        _forward(context, hub_id, event, shared, receivers)
    txn.put(_event_key(hub_id, hub.end), event.packed())
    # Record to which runs the event has gone, so that an operator can find one that reached none.
    if context.supports("traced_events"):
        addressees.start(txn, hub_id, hub.end, [run_id for run_id, _ in receivers])
    # If the topic is declared with `must_read`, the event stays marked until a run reports that it has read it. An
    # operator is told of an event that leaves the hub while it is marked.
    if receipts.must_read(txn, hub_id):
        receipts.mark(txn, hub_id, delivered_id)
    hub = hub._replace(end=hub.end + 1, size=hub.size + len(payload))
    hub = _trim(txn, hub_id, hub)
    _put(txn, hub_id, hub)
    return hub


def _trim(txn: Transaction, hub_id: str, hub: Hub) -> Hub:
    """Drop the oldest events while a hub is over its limits, and return the new totals.

    The present subscribers have been sent them. ``dropped_at`` lets `_check_room` refuse a later one that wants them.
    """
    while hub.events > 1 and (hub.events > KEPT_EVENTS_MAX or hub.size > KEPT_BYTES_MAX):
        oldest = _event(txn, hub_id, hub.first)
        hub = _drop_oldest(txn, hub_id, hub, oldest)._replace(dropped_at=oldest.at)
    return hub


def _check_needs_no_date(context: CommandContext, hub_id: str, lost: range) -> None:
    """Refuse an undated event if only its first time could tell whether a subscriber gets it."""
    for run_id, each in subscribers(context.txn, hub_id):
        if each.since in lost:
            raise UsageError(
                f"run {run_id} takes only the events since {_text_of(each.since)}, and the restore has lost "
                "whether this one is older. Give the time at which it was first published, with `--published-at`"
            )


def date_event(context: CommandContext, command: commands.SignalWithStart) -> None:
    """Give a kept, undated event its time of publication, if ``command`` is a duplicate of it that has that time."""
    txn, hub_id = context.txn, command.run_id
    if not command.is_resent or txn.get(keyspace.run_prefix(hub_id) + HAS_UNDATED) is None:
        return
    hub, delivered_id = find(txn, hub_id), topic_ids.delivered_id(hub_id, command.signal_id)
    for number in range(hub.first, hub.end):
        event = _event(txn, hub_id, number)
        if event.is_undated and event.delivered_id == delivered_id:
            dated = event._replace(written_at=command.written_at, is_resent=True, is_undated=False)
            txn.put(_event_key(hub_id, number), dated.packed())


def _text_of(date: int) -> str:
    return instant_of(date).isoformat(timespec="milliseconds")


def _forward(
    context: CommandContext,
    hub_id: str,
    event: _Event,
    shared: int,
    receivers: list[tuple[RunId, Subscriber]],
) -> None:
    """Post an event to some subscribers. The send queue has its payload under the number ``shared``."""
    wants_receipt = _wants_receipt(context, hub_id)
    # The subscriber gets at most one of two times. An event that was first published before a restore has that time as
    # `sent_at`. Any other has `published_at`, which orders it among the subscriber's other messages.
    sent_at = event.written_at if event.is_resent else 0
    is_ordered = context.supports("ordered_inlets") and not event.is_resent
    published_at = (event.written_at or event.at) if is_ordered else 0
    # Each command has an empty payload, since the send queue adds the shared copy.
    messages = []
    for run_id, each in receivers:
        command = commands.DeliverEvent(
            run_id,
            RunId(hub_id),
            each.token,
            event.delivered_id,
            payload=b"",
            sent_at=sent_at,
            published_at=published_at,
            wants_receipt=wants_receipt,
        )
        messages.append(
            send_queue.Forward(
                run_id,
                command.encode(),
                shared=shared,
                size=len(event.payload),
                encrypted=each.encrypted,
            )
        )
    numbers = send_queue.post_all(context, messages)
    # Store each `Subscriber` again, with the number of its new message as `last`. `undelivered` looks that message up.
    prefix = _subscriber_key(hub_id, "")
    for (run_id, each), last in zip(receivers, numbers, strict=True):
        record = pack_record([each.token, each.encrypted, last, each.since])
        context.txn.put(prefix + run_id.encode(), record)


def _wants_receipt(context: CommandContext, hub_id: str) -> bool:
    """Return whether a subscriber must report that it has read an event, as a topic with ``must_read`` demands.

    The hub learns of that setting, and of ``keep``, from the first step of its code. Until then, it asks in any case.
    """
    if not context.supports("alerts"):
        return False
    return receipts.must_read(context.txn, hub_id) or not find(context.txn, hub_id).keep


def _shared_key(hub_id: str, number: int) -> bytes:
    return keyspace.run_prefix(hub_id) + SHARED + keyspace.u64(number)


def _share_kept(context: CommandContext, hub_id: str, number: int, event: _Event) -> int:
    """Return the number under which the send queue has a kept event's payload, for one more message.

    Subscribers that come together share one copy, for as long as any of their messages is pending.
    """
    txn, key = context.txn, _shared_key(hub_id, number)
    # `earlier` is the number of the copy that was made for a previous subscriber, or 0. `share_again` returns False if
    # the send queue has deleted that copy since.
    if (earlier := keyspace.number_of(txn.get(key))) and send_queue.share_again(txn, earlier):
        return earlier
    shared = send_queue.share_payload(txn, event.payload, users=1)
    if context.supports("bounded_topics"):
        txn.put(key, keyspace.u64(shared))
    return shared


def _drop_oldest(txn: Transaction, hub_id: str, hub: Hub, oldest: _Event) -> Hub:
    """Delete the oldest event with all that is stored about it, and return the new totals."""
    txn.delete(_event_key(hub_id, hub.first))
    receipts.on_dropped(txn, hub_id, oldest.delivered_id)
    addressees.remove(txn, hub_id, hub.first)
    if txn.get(shared := _shared_key(hub_id, hub.first)) is not None:
        txn.delete(shared)
    return hub._replace(first=hub.first + 1, size=hub.size - len(oldest.payload))


def set_must_read(txn: Transaction, hub_id: str, *, must_read: bool) -> None:
    """Store whether the topic wants each event read by a run, as a step of the hub's code states it.

    Call this before `drop_expired`. That stores ``keep``, whose absence shows here that this is the code's first step.
    """
    if must_read == receipts.must_read(txn, hub_id):
        return
    if not must_read:
        receipts.stop(txn, hub_id)
        return
    hub = find(txn, hub_id)
    # The setting is being turned on. If this is the code's first step (`keep` is 0), `_forward` has sent all kept
    # events with a request for a receipt, so expect one for each. Otherwise the topic has been changed later, and no
    # receipt would come for the events that were sent without that request.
    asked = () if hub.keep else range(hub.first, hub.end)
    receipts.start(txn, hub_id, [_event(txn, hub_id, each).delivered_id for each in asked])


def drop_expired(context: CommandContext, hub_id: str, keep: int) -> None:
    """Delete the events that are ``keep`` milliseconds old."""
    txn, until = context.txn, context.now - keep
    hub = find(txn, hub_id)._replace(keep=keep)
    while hub.events and (oldest := _event(txn, hub_id, hub.first)).at <= until:
        hub = _drop_oldest(txn, hub_id, hub, oldest)
    # Once the events that were dropped early would have expired anyway, no subscriber misses anything.
    _put(txn, hub_id, hub._replace(dropped_at=0) if hub.dropped_at <= until else hub)


def note_id(context: CommandContext, hub_id: str, event_id: str) -> None:
    """Record the log time at which a hub has got the id of an event."""
    key = (
        keyspace.run_prefix(hub_id) + ID_TIMES + keyspace.u64(context.log_time) + event_id.encode()
    )
    context.txn.put(key, b"")


def take_expired_ids(context: CommandContext, hub: Run) -> list[str]:
    """Return some ids of events that the hub need no longer recognize as duplicates, and forget their times.

    An unused hub is deleted with all its ids, once its last event has expired (see `next_expiry`) and the retention
    time of its ended run has passed. A hub that stays in use never ends, so here it forgets each id after that same
    time.
    """
    keep, prefix = find(context.txn, hub.id).keep, keyspace.run_prefix(hub.id) + ID_TIMES
    # An event is deleted an eighth of `keep` late; see `next_expiry`.
    event_lifetime = keep + keep // 8
    until = context.log_time - event_lifetime - hub.retention
    # The hub's code has not stated `keep` yet, or no id can be that old.
    if not keep or until <= 0:
        return []
    end = prefix + keyspace.u64(until)
    keys = (key for key, _ in islice(context.txn.scan(prefix), IDS_EXPIRED_AT_ONCE))
    # The keys are sorted by time, so take those below `end`.
    expired = [*takewhile(lambda key: key < end, keys)]
    for key in expired:
        context.txn.delete(key)
    # A key is the prefix, the time and the id, and `end` is as long as the first two.
    return [key[len(end) :].decode() for key in expired]


def next_expiry(reader: Reader, hub_id: str, hub: Hub) -> int:
    """Return when to delete the oldest event. That is an eighth of ``keep`` late, so that others go with it."""
    return _event(reader, hub_id, hub.first).at + hub.keep + hub.keep // 8


def is_needed(context: CommandContext, hub_id: str) -> bool:
    """Return whether an ended hub must not be purged: it has a subscriber, or an event that has not expired."""
    hub = find(context.txn, hub_id)
    if hub.subscribers:
        return True
    if not hub.events:
        return False
    newest = _event(context.txn, hub_id, hub.end - 1)
    return newest.at + hub.keep > context.now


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


def add_subscriber(
    context: CommandContext, command: commands.AddSubscriber, token: int, lost: range
) -> None:
    """Store a subscriber in place of any with its id, and post it the kept events.

    ``token`` is as in `Subscriber`. ``lost`` has the dates between the last backup and the restore from it, if any.
    """
    txn, hub_id, run_id = context.txn, command.run_id, command.subscriber
    hub = find(txn, hub_id)
    if _subscriber(txn, hub_id, run_id) is None:
        # A *renewal* requests an existing subscription again, since a hub that was recovered from an old disk may have
        # lost it. No step waits for a renewal, so nobody would learn of a refusal. It is therefore exempt from these
        # limits, and from the check of dates below.
        if not command.is_renewal:
            _check_room(hub, hub_id, command.since)
        _put(txn, hub_id, hub._replace(subscribers=hub.subscribers + 1))
    subscriber = Subscriber(token, command.encrypted, since=command.since)
    txn.put(_subscriber_key(hub_id, run_id), pack_record(subscriber))
    if hub.events > FEW_EVENTS and context.supports("bounded_topics"):
        _throttle_subscription(context, hub_id)
    _post_kept_events(context, command, hub, subscriber, lost)


def _post_kept_events(
    context: CommandContext,
    command: commands.AddSubscriber,
    hub: Hub,
    subscriber: Subscriber,
    lost: range,
) -> None:
    """Post a new subscriber the kept events that were published at its time ``since`` or later."""
    txn, hub_id, run_id = context.txn, command.run_id, command.subscriber
    # An undated event was first published at some time in `lost`. If `since` is in there too, their order is unknown.
    needs_dates = not command.is_renewal and command.since in lost
    for number in range(hub.first, hub.end):
        event = _event(txn, hub_id, number)
        if event.is_undated and needs_dates:
            raise Refused(
                "limit_exceeded",
                f"{hub_id} has an event that was sent again after the restore, and may be older than `since`. Publish "
                "the events of that key again with their ids and `--published-at`, and then resume the run",
            )
        if (event.written_at or event.at) >= command.since:
            shared = _share_kept(context, hub_id, number, event)
            _forward(context, hub_id, event, shared, [(run_id, subscriber)])
            addressees.add(txn, hub_id, number, run_id)


def _throttle_subscription(context: CommandContext, hub_id: str) -> None:
    """Refuse a subscription for now if it would add to a backlog too soon after the last one; see `BACKLOG_MAX`."""
    backlog = send_queue.count(context.txn)
    last = keyspace.number_of(context.txn.get(keyspace.LAST_SUBSCRIPTION))
    if backlog >= BACKLOG_MAX and context.log_time < last + backlog // BACKLOG_PER_MS:
        raise Refused("unavailable", f"the group of {hub_id} is sending the events of other keys")
    context.txn.put(keyspace.LAST_SUBSCRIPTION, keyspace.u64(context.log_time))


def _check_room(hub: Hub, hub_id: str, since: int) -> None:
    """Refuse a new subscriber if the hub is full, or has dropped events that the subscriber wants."""
    if hub.subscribers >= SUBSCRIBERS_MAX:
        raise Refused(
            "limit_exceeded",
            f"{hub_id} has {SUBSCRIBERS_MAX:,} subscribers, which is the limit. A run that has failed, or was "
            "cancelled or terminated, counts until it expires, since it may be retried; `raftoral bulk delete` "
            "makes room sooner",
        )
    if hub.dropped_at and since <= hub.dropped_at:
        at = _text_of(hub.dropped_at)
        raise Refused(
            "limit_exceeded",
            f"{hub_id} has had more events than it can keep, so the run would miss those until {at}. Wait until "
            "they would have expired, or start another run that subscribes with a later `since`",
        )


def remove_subscriber(txn: Transaction, command: commands.RemoveSubscriber) -> None:
    """Delete a subscriber, unless it has subscribed again since."""
    hub_id = command.run_id
    stored = _subscriber(txn, hub_id, command.subscriber)
    # A different token means that the request is for an earlier subscription. But a run's own step that unsubscribes
    # sends the token 0, which matches any.
    if stored is not None and command.token in (0, stored.token):
        txn.delete(_subscriber_key(hub_id, command.subscriber))
        hub = find(txn, hub_id)
        _put(txn, hub_id, hub._replace(subscribers=hub.subscribers - 1))


def check_no_subscribers(reader: Reader, run_id: str) -> None:
    """Refuse to delete a hub whose subscribers would then wait in vain."""
    if count := find(reader, run_id).subscribers:
        names = ", ".join(first_subscribers(reader, run_id, limit=3))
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
