"""Applies the commands of topics, in the group of a key and in the groups of its subscribers.

A *topic* delivers events to runs by a business key. order-7 subscribes to the payment ``pay_2007``, and a webhook
publishes an event for that key. Each key has a built-in run, its *hub*, which keeps the events and the subscribers.
`raftoral.machines.topics.hubs` explains it, and `raftoral.machines.starts.signal_starts` starts it if necessary.

    in the hub's group           receive             a subscription or an event arrives
    in the subscriber's group    deliver_event       the event enters the run's mailbox
    in the hub's group           on_event_read       the run's code has received it, if the hub wants to know
    in the hub's group           remove_subscriber   the subscription ends

Raft groups send each other commands as numbered messages, through a *send queue*. A publication reaches its hub as a
`SignalWithStart`: a signal that starts its run if that does not exist.

A subscription's *token* is the number of the message that has requested it. It tells the subscriber from a later run
with the same id.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.errors import UsageError
from raftoral.machines import commands
from raftoral.machines.asks import asks
from raftoral.machines.base import ok_result
from raftoral.machines.context import check_sealed, kept_packed, unpack_canonical
from raftoral.machines.records import runs
from raftoral.machines.runs import mail, restored_runs, signal_mail
from raftoral.machines.topics import hubs, receipts, subscriptions
from raftoral.replay import topic_ids

if TYPE_CHECKING:
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run


def receive(
    context: CommandContext,
    hub: Run,
    command: commands.SignalWithStart | commands.UpdateWithStart | commands.AddSubscriber,
    *,
    is_repeated: bool,
) -> None:
    """Give a live hub a new event or a subscriber. A publication arrives as a signal with start.

    ``is_repeated`` is set from a restore of a backup until an operator reopens the cluster. Publishers then send their
    events again, so an event may be older than it seems.
    """
    if isinstance(command, commands.AddSubscriber):
        if context.origin is None:
            raise UsageError("a subscription comes from a send queue")
        runs.check_known_id(command.subscriber)
        # ``context.origin`` says which message has brought this command.
        _sending_group, message_number = context.origin
        # ``lost`` is the period from a backup to its restore, whose work the cluster has lost. It is usually empty.
        hubs.add_subscriber(
            context, command, token=message_number, lost=restored_runs.lost_dates(context)
        )
        return
    # A hub takes no other signal, and no update.
    if not isinstance(command, commands.SignalWithStart) or command.name != topic_ids.EVENT:
        raise signal_mail.hub_error(hub.id)
    # A long, unencrypted payload stays as bytes, which spares every member its decoding. For any other payload,
    # `packed` is None.
    packed = kept_packed(context, command.payload)
    payload = packed or unpack_canonical(command.payload, "the payload of an event")
    # A hub that was encrypted from its start refuses a plain event (`check_sealed`). A plain hub takes both kinds. It
    # may date from before the cluster had keys and never end, and its code reads no payload.
    if hub.encrypted:
        check_sealed(hub, payload)
    # Remember the event's id, so that a second publication of it is recognized.
    signal_mail.record_event_id(context.txn, hub.id, command.signal_id)
    # The expiry of ids came with a later release. A log entry from before that must have the effect that it had then,
    # or the replicas would differ.
    if context.supports("bounded_topics"):
        # A hub's ids are deleted with the hub. But if its key stays in use, it never ends, so old ids must expire here.
        for expired in hubs.take_expired_ids(context, hub):
            context.txn.delete(mail.SIGNAL.seen_key(hub.id, expired))
        hubs.note_id(context, hub.id, command.signal_id)
    # An event that is published again after a restore may first have been published at any time in the lost period.
    lost = restored_runs.lost_dates(context) if is_repeated else None
    # While a hub has no event, its code waits to be woken. Wake it for the first event, so that it sets a timer for
    # that event's expiry.
    if hubs.add_event(context, command, lost).events == 1:
        asks.wake_hub(context, hub)


def remove_subscriber(context: CommandContext, command: commands.RemoveSubscriber) -> Result:
    """End a subscription at its hub, which completes if that leaves it unused."""
    if (hub := runs.find(context.txn, command.run_id)) is not None:
        hubs.remove_subscriber(context.txn, command)
        asks.wake_hub(context, hub)
    return ok_result("unsubscribed")


def deliver_event(context: CommandContext, command: commands.DeliverEvent) -> Result:
    """Put an event into a subscriber's mailbox, even if that is full or the run waits for a retry."""
    txn, run_id, hub_id = context.txn, command.run_id, runs.check_run_id(command.hub)
    run = runs.find(txn, run_id)
    # The subscriber is gone, or another run has its id. Have the hub stop sending.
    if run is None or not subscriptions.has_token(txn, run_id, hub_id, command.token):
        subscriptions.tell_hub(context, commands.RemoveSubscriber(hub_id, run_id, command.token))
        return ok_result("unsubscribed")
    # A duplicate. In the subscriber's mailbox, an event is a signal with the event's id.
    if mail.SIGNAL.find(txn, run_id, command.event_id) is not None:
        return ok_result("seen")
    signal_mail.deliver_event(context, run, command)
    return ok_result("delivered")


def on_event_read(context: CommandContext, command: commands.EventRead) -> Result:
    """Record that a subscriber's code has received an event, unless the event's hub is gone."""
    txn, hub_id = context.txn, command.run_id
    # Ignore an id that lacks the form which a hub gives to the events that it forwards.
    if topic_ids.is_delivered_id(command.event_id) and runs.find(txn, hub_id) is not None:
        # A hub gets its topic's settings from the first step of its own code. Until then ``keep``, the time for which
        # it keeps events, is 0. A report that early is stored, in case the hub must track which events are read.
        receipts.on_read(txn, hub_id, command.event_id, is_early=not hubs.find(txn, hub_id).keep)
    return ok_result("told")
