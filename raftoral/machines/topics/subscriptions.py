"""A run's own records of its subscriptions to topics. Only a run with `Run.subscribes` has any.

A *topic* delivers events to runs by a business key. order-7 subscribes to the payment ``pay_2007``. That key has a
built-in run, its *hub*, which from then on sends its events to the id order-7 (`raftoral.machines.topics.hubs`).
Suppose that the order is replaced by a new run with the same id while an event is on its way. The new run has never
subscribed, and must not get it.

So a subscription has a *token*: the number of the message that has requested it. The hub sends the token with each
event, and the run's Raft group accepts only an event whose token it finds here.

A subscription lasts until the run unsubscribes, completes, or is replaced or purged. A run that has failed keeps it,
since it may be retried. A subscription that `Unsubscribe` has ended is remembered for the rest of the run's current
history. Events that were published before may still be on their way, and the run must get them.

`Subscribe` and `Unsubscribe` are steps of the run's code. A *message* goes from one Raft group to another through the
sender's `send_queue`, which numbers it, and resends it until it is handled.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.ids import RunId
from raftoral.machines import commands, keyspace, send_queue
from raftoral.replay import history, topic_ids

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run

OPEN, ENDED = b"T/", b"X/"
"""Precede a hub's id in the keys of a run's current subscriptions, and of those that it has ended."""

RENEWAL_PATH: Final = ""
"""Stands in for the path of the requesting step in `request_again`, where no step waits for the reply."""


class Subscription(NamedTuple):
    """A run's record of one subscription.

    ``request`` is the encoded event of its `Subscribe` step, with which it can be renewed. It ``is_confirmed`` once the
    hub has accepted that request.
    """

    token: int
    request: bytes
    is_confirmed: bool = False


def step_name(event: history.Event) -> str:
    """Return `topic_ids.SUBSCRIBE` or `topic_ids.UNSUBSCRIBE` if an event requests that step, or else ""."""
    # Both steps are recorded as a signal to the hub. `RunAsked` is the event of any step that addresses another run.
    if not isinstance(event, history.RunAsked):
        return ""
    return event.name if topic_ids.is_subscription(event.verb, event.target, event.name) else ""


def _key(run_id: str, section: bytes, hub_id: str) -> bytes:
    return keyspace.run_prefix(run_id) + section + hub_id.encode()


def find(reader: Reader, run_id: str, hub_id: str, section: bytes = OPEN) -> Subscription | None:
    """Return a run's subscription to a hub, or None."""
    data = reader.get(_key(run_id, section, hub_id))
    return None if data is None else Subscription(*unpack_record(data))


def of_run(reader: Reader, run_id: str, section: bytes = OPEN) -> dict[RunId, Subscription]:
    """Return a run's subscriptions, by hub."""
    prefix = _key(run_id, section, "")
    return {
        RunId(key[len(prefix) :].decode()): Subscription(*unpack_record(data))
        for key, data in reader.scan(prefix)
    }


def has_topic(reader: Reader, run_id: str, name: str) -> bool:
    """Return whether a run subscribes to any key of the topic with this name."""
    # A hub's id has the form ``topic.NAME:KEY``.
    prefix = _key(run_id, OPEN, f"{topic_ids.PREFIX}{name}:")
    return next(reader.scan(prefix), None) is not None


def has_token(reader: Reader, run_id: str, hub_id: str, token: int) -> bool:
    """Return whether the events with this token are meant for a run."""
    # An ended subscription counts too, for the events that were on their way.
    found = find(reader, run_id, hub_id) or find(reader, run_id, hub_id, ENDED)
    return found is not None and found.token == token


def add(txn: Transaction, run_id: str, hub_id: str, subscription: Subscription) -> None:
    """Store a subscription, in place of any earlier one to that hub."""
    txn.delete(_key(run_id, ENDED, hub_id))
    txn.put(_key(run_id, OPEN, hub_id), pack_record(subscription))


def confirm(txn: Transaction, run_id: str, hub_id: str, token: int) -> None:
    """Record that a hub has accepted the request with this token."""
    if (found := find(txn, run_id, hub_id)) is not None and found.token == token:
        add(txn, run_id, hub_id, found._replace(is_confirmed=True))


def end(txn: Transaction, run_id: str, hub_id: str) -> None:
    """Record that a run has asked a hub to end its subscription."""
    if (found := find(txn, run_id, hub_id)) is not None:
        txn.delete(_key(run_id, OPEN, hub_id))
        txn.put(_key(run_id, ENDED, hub_id), pack_record(found))


def end_all(context: CommandContext, run: Run) -> None:
    """End the subscriptions of a run that can no longer continue, and tell their hubs."""
    for hub_id, each in of_run(context.txn, run.id).items():
        tell_hub(context, commands.RemoveSubscriber(hub_id, run.id, each.token))
    for section in (OPEN, ENDED):
        keyspace.clear(context.txn, _key(run.id, section, ""))


def tell_hub(context: CommandContext, command: commands.RemoveSubscriber) -> None:
    """Post the end of a subscription."""
    # `Say` carries the command to the group of the hub, ``command.run_id``, and is resent until it is handled.
    send_queue.post(context, send_queue.Say(command.run_id, command.encode()))


def request_again(context: CommandContext, run: Run) -> None:
    """Renew the confirmed subscriptions after the cluster was recovered from old disks.

    A hub's state may then be older than this run's, and lack the subscription. The hub sends its kept events again, and
    the run's mailbox ignores those that it has had. Unconfirmed subscriptions are still open steps, which the caller
    sends again.
    """
    for hub_id, each in of_run(context.txn, run.id).items():
        if each.is_confirmed:
            # Send the signal of the original `Subscribe` step again. The new message's number becomes the new token.
            ask = commands.AskRun(
                hub_id,
                verb="signal",
                id="renewal",
                sender=run.id,
                path=RENEWAL_PATH,
                encrypted=run.encrypted,
            )
            # An `Ask` carries a step's message to another run, together with the event that has requested that step.
            token = send_queue.post(
                context, send_queue.Ask(hub_id, ask.encode(), event=each.request)
            )
            add(context.txn, run.id, hub_id, each._replace(token=token))
