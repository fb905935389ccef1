"""The sender's side of an *ask*, a step that signals, updates, cancels or awaits another run.

order-7 sends the update `reserve` to stock-3, and waits for the response. The two runs may be in different Raft groups,
so no log entry can change both. Each group posts messages to its *send queue*, whose leader resends them until they are
handled (`raftoral.machines.send_queue`). The run's *owner* is the node that executes it:

    1. The owner of order-7 appends `RunAsked`.    `request` stores an `OpenAsk`, and posts message 41.
    2. The group of stock-3 gets the message.      `raftoral.machines.ask_delivery`; the reply is a message too.
    3. The reply to message 41 arrives.            `on_reply` stores it in the `OpenAsk`, and wakes the owner.
    4. The owner appends `AskEnded`.               `close` removes the record.

The reply waits in the record, so the owner can delay the step's end, as during a pause. After a retry of the run, or a
recovery of the cluster from old disks, the same step may be sent again. A reply names the number of its message, so one
to the earlier message is dropped.

A sender that no longer wants an update *withdraws* it (`withdraw`), and the target drops it if it is still unread. If
the target's code cannot read a message, the sender may *park*: it is blocked until a deploy or an operator resumes it,
and the message is then sent again (`resend_refused`).

A *topic* delivers events to runs by a business key, such as an order's number. Each key has a built-in run, its *hub*,
which keeps the events (`raftoral.machines.topics.hubs`). To subscribe is to ask that run. Two such asks need no
message, since the sender's own group replies (`_post_for_topic`):

- A run subscribes to a key to which it is subscribed already.
- A hub asks when its next event expires, so that it can sleep until then.

``context.supports(feature)`` is false for a log entry that was written before the cluster had that feature. Such an
entry must keep the effect that it had then, or replicas would differ.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack, pack_record, unpack_record, unpack_trusted
from raftoral.errors import CorruptionError, UsageError
from raftoral.ids import RunId
from raftoral.machines import commands, keyspace, send_queue
from raftoral.machines.asks import waiters
from raftoral.machines.base import ok_result
from raftoral.machines.context import Refused, is_too_large_for, unpack_value
from raftoral.machines.events import Signalled
from raftoral.machines.records import idle_runs, runs
from raftoral.machines.retry.refused_children import START_ERRORS
from raftoral.machines.topics import hubs, subscriptions
from raftoral.replay import history, topic_ids
from raftoral.replay.history import AttemptOutcome
from raftoral.replay.stored_failures import failure_name
from raftoral.values.limits import VALUE_BYTES_MAX

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run

REPLY: Final = "/"
"""A reply wakes the owner like a signal for a mailbox named `REPLY` plus the step's path. No real name has a slash."""

FITS_LATER: Final = pack(
    ["InvalidInput", "the message fits only a later version of its target", {}]
)
"""The reply to a message that only a later version of the target's workflow could read.

The sender parks instead of failing, since the target may yet be moved to that version. So no workflow code sees this
reply, and it is never encrypted.
"""

LAST_DATE_MS: Final = 253_370_764_800_000
"""The start of the year 9999. A hub sleeps no longer, since Python has no date after that year."""

PARK_REASON: Final = "the target of a message is on a version that refuses it: "
"""The start of the text that tells an operator why a sender has parked."""


class OpenAsk(NamedTuple):
    """The record of an ask that was posted as message ``number``, which is 0 if it needed no message.

    ``verb`` is "signal", "update", "cancel" or "result", and ``id`` lets the ``target`` recognize a duplicate. The last
    three fields are those of the reply: ``value`` is its packed result or failure, and is empty until it has come.
    After a failure, ``outcome`` is an `AttemptOutcome`, which says whether the ask may have had an effect.
    """

    verb: str
    target: str
    id: str
    number: int
    is_withdrawn: bool = False
    ok: bool = False
    value: bytes = b""
    outcome: str = ""

    @property
    def refusal(self) -> str:
        """The name of the error, if the reply says that the target's code does not take the message; else ""."""
        if self.ok or not self.value or self.outcome != AttemptOutcome.NOT_STARTED:
            return ""
        # `START_ERRORS` are "UnknownDefinition" and "InvalidInput": the code is missing, or rejects the payload.
        name = failure_name(unpack_trusted(self.value))
        return name if name in START_ERRORS and self.verb in ("signal", "update") else ""


def find(reader: Reader, run_id: RunId, path: str) -> OpenAsk | None:
    """Return the record of a step; None unless the run's current history has posted it, and has not ended it."""
    data = reader.get(keyspace.ask_key(run_id, path))
    return None if data is None else OpenAsk(*unpack_record(data))


def open_asks(reader: Reader, run_id: RunId) -> dict[str, OpenAsk]:
    """Return the records of a run, by path."""
    prefix = keyspace.ask_key(run_id, "")
    return {
        key[len(prefix) :].decode(): OpenAsk(*unpack_record(data))
        for key, data in reader.scan(prefix)
    }


def _put(txn: Transaction, run: Run, path: str, ask: OpenAsk) -> None:
    txn.put(keyspace.ask_key(run.id, path), pack_record(ask))


def _command(run: Run, path: str, ask: OpenAsk) -> commands.AskRun:
    return commands.AskRun(RunId(ask.target), ask.verb, ask.id, run.id, path, run.encrypted)


def request(context: CommandContext, run: Run, event: history.RunAsked) -> Run:
    """Post an ask."""
    if find(context.txn, run.id, event.path) is not None:
        raise Refused("stale", f"step `{event.path}` was sent already")
    send_queue.check_capacity(context.txn)
    _post(context, run, event)
    if subscriptions.step_name(event) == topic_ids.SUBSCRIBE and context.supports("topics"):
        # This flag tells later commands that the run may have subscriptions to look up.
        return run._replace(subscribes=True)
    return run


def _post(context: CommandContext, run: Run, event: history.RunAsked) -> None:
    if event.target.startswith(topic_ids.PREFIX) and context.supports("topics"):
        _post_for_topic(context, run, event)
    else:
        _send(context, run, event)


def _send(context: CommandContext, run: Run, event: history.RunAsked) -> int:
    """Store the record of an ask, post its message, and return that message's number."""
    ask = OpenAsk(event.verb, event.target, event.id, number=0)
    # The target's group will apply `command`. The payload travels beside it, in the encoded event.
    command = _command(run, event.path, ask).encode()
    message = send_queue.Ask(event.target, command, event=history.encode(event, floats=True))
    number = send_queue.post(context, message)
    _put(context.txn, run, event.path, ask._replace(number=number))
    return number


def _post_for_topic(context: CommandContext, run: Run, event: history.RunAsked) -> None:
    """Handle an ask whose target belongs to a topic: a hub's own step, a `Subscribe`, an `Unsubscribe` or any other."""
    txn, step = context.txn, subscriptions.step_name(event)
    unsent = OpenAsk(event.verb, event.target, event.id, number=0)
    # A hub asks when its next event expires. That concerns no other run, so the target is just the prefix of hub ids.
    # The ask's name carries the topic's settings, since the group can read a name even if the run is encrypted. With
    # "expire 60000 must_read", `keep_ms` is 60000, and each event must be read.
    if event.target == topic_ids.PREFIX and (keep_ms := topic_ids.keep_in(event.name)):
        hubs.set_must_read(txn, run.id, must_read=event.name.endswith(topic_ids.MUST_READ))
        hubs.drop_expired(context, run.id, keep_ms)
        _put(txn, run, event.path, unsent)
        _reply_to_hub(context, run, event.path, unsent)
    elif step == topic_ids.SUBSCRIBE:
        earlier = subscriptions.find(txn, run.id, event.target)
        # The run is subscribed already, so the hub need not be asked.
        if earlier is not None and earlier.is_confirmed:
            _reply_here(context, run, event.path, unsent, value=None)
        else:
            # The message's number identifies this subscription. The hub sends that token back with each event.
            token = _send(context, run, event)
            subscription = subscriptions.Subscription(token, history.encode(event, floats=True))
            subscriptions.add(txn, run.id, event.target, subscription)
    else:
        if step == topic_ids.UNSUBSCRIBE:
            subscriptions.end(txn, run.id, event.target)
        _send(context, run, event)


def wake_hub(context: CommandContext, run: Run) -> None:
    """Reply to the step in which a hub without events waits, if it now has one or has no subscriber left."""
    for path, ask in open_asks(context.txn, run.id).items():
        is_waiting_hub_step = ask.target == topic_ids.PREFIX and not ask.value
        if is_waiting_hub_step and _reply_to_hub(context, run, path, ask):
            # A node need not load a run that is marked as idle. The hub has a reply to handle, so clear that mark.
            idle_runs.wake(context.txn, run)


def _reply_to_hub(context: CommandContext, run: Run, path: str, ask: OpenAsk) -> bool:
    """Reply to a hub's own step with the time at which its next event expires, or with None if the hub is unused.

    A hub with subscribers but no events has nothing to do yet. It gets no reply, and the result is False.
    """
    hub = hubs.find(context.txn, run.id)
    if hub.subscribers and not hub.events:
        return False
    due = min(hubs.next_expiry(context.txn, run.id, hub), LAST_DATE_MS) if hub.events else None
    _reply_here(context, run, path, ask, due)
    return True


def _reply_here(
    context: CommandContext, run: Run, path: str, ask: OpenAsk, value: int | None
) -> None:
    """Store a successful reply that needs no message, and wake the owner."""
    _put(context.txn, run, path, ask._replace(ok=True, value=pack(value)))
    context.events.append(Signalled(run.id, REPLY + path))


def request_again(context: CommandContext, run_id: RunId) -> None:
    """Post each ask without a reply again, after a recovery that may have lost the message or the reply."""
    if (run := runs.find(context.txn, run_id)) is None:
        return
    # A hub may have lost this run's subscription too.
    if run.subscribes:
        subscriptions.request_again(context, run)
    if lost := {path: ask for path, ask in open_asks(context.txn, run_id).items() if not ask.value}:
        _post_again(context, run, lost)


def resend_refused(context: CommandContext, run: Run) -> None:
    """Post the asks again for which a run has parked."""
    refused = {}
    for path, ask in open_asks(context.txn, run.id).items():
        # In a cluster without the feature "parked_starts", only the asks that got `FITS_LATER` are sent again.
        is_refused = ask.value == FITS_LATER or (ask.refusal and context.supports("parked_starts"))
        if is_refused and not ask.is_withdrawn:
            refused[path] = ask
    _post_again(context, run, refused)


def _post_again(context: CommandContext, run: Run, lost: dict[str, OpenAsk]) -> None:
    """Post the asks in ``lost`` again, in their first order, each in place of its earlier message."""
    # An `OpenAsk` does not hold the payload, so take each request from the run's history.
    events = map(history.decode, runs.history(context.txn, run.id))
    requests = {each.path: each for each in events if isinstance(each, history.RunAsked)}
    for path in sorted(lost, key=lambda path: lost[path].number):
        send_queue.drop(context.txn, lost[path].number)
        _post(context, run, requests[path])


def on_reply(context: CommandContext, command: commands.ReplyToAsk) -> Result:
    """Store the first reply to an open ask, for the run's owner."""
    value = unpack_value(command.value)
    # The owner will put this reply into an `AskEnded`, so check now that such an event would be valid.
    end = history.AskEnded(
        path="", call=b"", ok=command.ok, value=value, attempts=0, outcome=command.outcome
    )
    try:
        history.check(end)
    except CorruptionError as error:
        raise UsageError(str(error)) from None
    run = runs.find(context.txn, command.run_id)
    ask = find(context.txn, command.run_id, command.path)
    # The run or the step has ended.
    if run is None or ask is None:
        return ok_result("dropped")
    has_reply = bool(ask.value)
    is_for_earlier_message = (ask.id, ask.number) != (command.id, command.number)
    if has_reply or is_for_earlier_message:
        return ok_result("dropped")
    replied = ask._replace(ok=command.ok, value=command.value, outcome=command.outcome)
    # A run keeps the size limit for values of the release that started it. So an old sender may be unable to store a
    # newer target's reply. The step then fails with the outcome `PARTIAL`: the target has done its work, and only the
    # response is missing. `Piece` is the command that carries large values, so it stands for that feature here.
    if context.supports(commands.Piece.tag) and is_too_large_for(context.txn, run, command.value):
        failure = ["LimitExceeded", waiters.too_large_text(command.value, VALUE_BYTES_MAX), {}]
        replied = ask._replace(ok=False, value=pack(failure), outcome=AttemptOutcome.PARTIAL.value)
    _put(context.txn, run, command.path, replied)
    # If this is a hub's reply to a `Subscribe`, the subscription is in force. For any other ask, this does nothing.
    if run.subscribes and command.ok:
        subscriptions.confirm(context.txn, run.id, ask.target, ask.number)
    idle_runs.wake(context.txn, run)
    context.events.append(Signalled(run.id, REPLY + command.path))
    return ok_result("told")


def withdraw(context: CommandContext, run: Run, path: str) -> None:
    """Tell the target to drop an update if it is unread. The step stays open, since only the reply shows if it was."""
    ask = find(context.txn, run.id, path)
    if ask is not None and not ask.is_withdrawn:
        _put(context.txn, run, path, ask._replace(is_withdrawn=True))
        _post_withdrawal(context, run, path, ask, awaits=True)


def close(context: CommandContext, run: Run, path: str) -> None:
    """Remove the record of a step that has ended. If it has no reply, its target need not send one."""
    if (ask := find(context.txn, run.id, path)) is not None:
        context.txn.delete(keyspace.ask_key(run.id, path))
        _post_withdrawal(context, run, path, ask, awaits=False)


def close_all(context: CommandContext, run: Run) -> None:
    """Close the asks of a run that ends."""
    for path in open_asks(context.txn, run.id):
        close(context, run, path)


def _post_withdrawal(
    context: CommandContext, run: Run, path: str, ask: OpenAsk, *, awaits: bool
) -> None:
    """Tell the target to forget an ask that has no reply yet.

    With ``awaits``, the sender still wants a reply: `Cancelled` if its update was unread, and otherwise the response.
    """
    # A signal or a cancellation leaves nothing to take back. An update may still be unread in the target's mailbox, and
    # a "result" ask is registered there until the target ends.
    if ask.verb in ("update", "result") and not ask.value:
        # `withdraws` names the message to take back. `Say` is a message that carries only a command, and no payload.
        command = replace(_command(run, path, ask), withdraws=ask.number, awaits=awaits)
        send_queue.post(context, send_queue.Say(ask.target, command.encode()))
