"""Accepts each signal for a run once, and tells its sender if it has come too late.

A cart waits an hour for the signal `add_item`, times out, and returns. A signal that arrives just after that timeout
finds the run still *live*, since its end is not committed yet. But no code will read it, and a plain acknowledgement
would let the customer believe that the item was added. So `signal` notes when a signal directly follows a timeout, and
`is_late` tells afterwards whether its sender must get `RunEnded`.

A signal waits in a *mailbox* (`raftoral.machines.runs.mail`), or is *set aside*: kept for an operator to see, but never
read. The record of its id, called ``seen`` below, stays when the run has read it, and so identifies a duplicate::

    name, number   its mailbox and its place there; `number` is 0 until `mail.deliver` assigns it
    after_timer    the generation and the length of the run's history, if the signal directly followed a timeout
    outlived       its sender has got `RunEnded`, and the run was then retried or restarted

Besides a plain signal, three things come this way:

- A signal from an *outbox*, a table in the application's database whose rows are relayed as signals (`known_id`).
- A signal *with start*, which starts its run if necessary. Such a run is `restartable`: it starts again after it has
  completed. Each restart or retry begins a new history, which ``run.generation`` numbers.
- An *event* of a topic, which a built-in run, the topic's *hub*, forwards to the runs that subscribe to its key.

``context.supports(feature)`` is false for a log entry from before the cluster had that feature. Such an entry must have
the effect that it had then, or replicas would differ.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from raftoral.codec import (
    unpack_record,
)
from raftoral.errors import UsageError
from raftoral.ids import RunId
from raftoral.machines import keyspace, results, send_queue
from raftoral.machines.base import ok_result
from raftoral.machines.commands import EventRead
from raftoral.machines.context import (
    Refused,
    get_run,
)
from raftoral.machines.records import runs
from raftoral.machines.runs import mail
from raftoral.machines.runs.mail import ID_LENGTH_MAX, SIGNAL, MessageRecord
from raftoral.replay import history, topic_ids
from raftoral.replay.history import SignalReceived, TimerFired

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run

ALIASES: Final = b"ia/"
"""Precedes the keys that map the digest of a signal's id to that id; see `known_id`."""

AFTER_TIMER: Final = "after_timer"
"""Last item of a signal's result if it arrived directly after a timer fired, and so may be too late (`is_late`)."""


def signal(context: CommandContext, command: commands.Signal) -> Result:
    """Add a signal to its mailbox, unless it is a duplicate."""
    run = get_run(context, command.run_id)
    # A topic's hub reads no mailbox, so refuse the signal. Messages with start keep a hub going, so it is
    # `restartable`, and that cheap test comes first.
    if run.restartable and context.supports("topics") and topic_ids.is_hub(run.id, run.name):
        raise hub_error(run.id)
    signal_id = known_id(context, run.id, command.signal_id)
    seen = SIGNAL.find(context.txn, run.id, signal_id)
    if seen is not None:
        return _result_for_duplicate(context, run, command, signal_id, seen)
    seen = MessageRecord(command.name, number=0, sent_at=command.sent_at)
    # The signal comes from an outbox, and counts as sent when its row was written.
    if command.written_at:
        seen = seen._replace(at=_time_of_row(context, run, command.written_at))
    # With `ordered`, the signal's position in the log orders it among the messages of other mailboxes. Only the
    # commands of early releases lack this flag.
    if command.ordered:
        seen = seen._replace(log_index=context.index)
        # The last event is a timeout, after which the code may have returned already, although the run's end is not
        # committed yet. Note this position in the history, so that `is_late` can tell afterwards.
        if run.live and history.is_kind(runs.last_event(context.txn, run), TimerFired):
            seen = seen._replace(after_timer=(run.generation, run.length))
    mail.deliver(context, run, SIGNAL, seen, command.signal_id, command.payload)
    # Only an outbox sets these two dates. A signal without them counts as sent directly, and leaves an alias by which
    # its copy from an outbox is recognized as a duplicate (`known_id`).
    if not (command.written_at or command.sent_at):
        _add_alias(context, run.id, command.signal_id)
    return (
        ok_result(*results.Signaled("delivered", AFTER_TIMER))
        if seen.after_timer
        else ok_result("delivered")
    )


def _result_for_duplicate(
    context: CommandContext, run: Run, command: commands.Signal, signal_id: str, seen: MessageRecord
) -> Result:
    """Respond to a signal that the run already knows as ``signal_id``.

    Its sender may have missed the first response, and must still hear if the signal came too late.
    """
    mail.check_name(run, SIGNAL, command.signal_id, seen, command.name)
    if is_late(context.txn, run, signal_id):
        raise Refused("run_ended", late_message(run.id, command.name))
    may_yet_be_late = seen.after_timer and run.live
    return (
        ok_result(*results.Signaled("seen", AFTER_TIMER)) if may_yet_be_late else ok_result("seen")
    )


def _alias_key(run_id: RunId, digest: str) -> bytes:
    return keyspace.run_prefix(run_id) + ALIASES + digest.encode()


def _add_alias(context: CommandContext, run_id: RunId, signal_id: str) -> None:
    """Let `known_id` find a direct signal by the digest of its id."""
    if len(signal_id) <= ID_LENGTH_MAX and context.supports("shared_signal_ids"):
        context.txn.put(_alias_key(run_id, topic_ids.event_id(signal_id)), signal_id.encode())


def known_id(context: CommandContext, run_id: RunId, signal_id: str) -> str:
    """Return the id under which a run already knows a signal, or else ``signal_id``.

    An application may send one signal both directly and through its outbox, and the run must get it once. But the row
    of an outbox has only the digest of the signal's id. So a direct signal leaves that digest as an *alias*, and each
    way looks for the other's id.
    """
    if not context.supports("shared_signal_ids"):
        return signal_id
    digest, txn = topic_ids.event_id(signal_id), context.txn
    if txn.get(SIGNAL.seen_key(run_id, digest)) is not None:
        # This signal is direct, and its copy from the outbox has come first.
        other = digest
    elif len(signal_id) == len(digest) and (direct := txn.get(_alias_key(run_id, signal_id))):
        # This signal's id is a digest, so it is from the outbox. Its direct copy has come first.
        other = direct.decode()
    else:
        return signal_id
    # Use the other id only if this one has no record and the other still has. `forget_read_signals` deletes records,
    # but leaves their aliases.
    is_own = txn.get(SIGNAL.seen_key(run_id, signal_id)) is not None
    return signal_id if is_own or SIGNAL.find(txn, run_id, other) is None else other


def forget_read_signals(txn: Transaction, run: Run) -> None:
    """Free the ids of the signals that an ended run has read, when a new run with its id replaces it.

    The new run starts from the beginning and waits for those signals again, so a repeated one must not count as a
    duplicate. But a run that signals restart has had several histories. What an earlier one has read is work that is
    done, so those ids stay taken.
    """
    run_id, prefix = run.id, SIGNAL.seen_key(run.id, "")
    received = (each for each in runs.history(txn, run_id) if history.is_kind(each, SignalReceived))
    last_read = {
        cast("SignalReceived", history.decode_lightly(each)).signal_id for each in received
    }
    for key, data in [*txn.scan(prefix)]:
        seen = MessageRecord(*unpack_record(data))
        encoded_id = key.removeprefix(prefix)
        # `last_read` has only the signals that the last history has read. In a run that restarts, any other signal was
        # read by an earlier history, or is unread. Either way it keeps its id.
        if (seen.with_start or run.restartable) and encoded_id.decode() not in last_read:
            continue
        is_unread = txn.get(SIGNAL.mail_key(run_id, seen.name, seen.number)) is not None
        # Unread and set-aside signals pass to the new run, and keep their ids.
        if not is_unread and txn.get(mail.aside_prefix(run_id) + encoded_id) is None:
            txn.delete(key)


def _time_of_row(context: CommandContext, run: Run, written_at: int) -> int:
    """Return the `_log_time` of an outbox's signal. A run's rows keep their order, whatever their dates."""
    # No mailbox has the name "/", so its counter is free to hold the time of the run's latest row.
    key = SIGNAL.count_key(run.id, "/")
    at = max(keyspace.number_of(context.txn.get(key)), _log_time(context, written_at))
    context.txn.put(key, keyspace.u64(at))
    return at


def _log_time(context: CommandContext, date: int) -> int:
    """Convert a date to the scale of the log's timestamps, which never decrease.

    ``offset`` is by how much the clock has been set back in total. The result is at most the present, and at least 1,
    since 0 means "no time".
    """
    return max(1, min(date, context.now) + context.offset)


def is_after_timer(result: Result) -> bool:
    """Return whether an accepted signal arrived just after a timer had fired."""
    return results.read(results.Signaled, result).timing == AFTER_TIMER


def is_duplicate_with_start(reader: Reader, run: Run, command: commands.SignalWithStart) -> bool:
    """Return whether a signal with start is a duplicate that has nothing left to do.

    Its id may first have been sent without a start. It is then no duplicate if that signal is still unread, or was
    refused because the run had ended. In both cases the run must still be made to receive it.
    """
    seen = SIGNAL.find(reader, run.id, command.signal_id)
    if seen is None:
        return False
    mail.check_name(run, SIGNAL, command.signal_id, seen, command.name)
    is_unread = reader.get(SIGNAL.mail_key(run.id, seen.name, seen.number)) is not None
    return seen.with_start or not (is_unread or seen.outlived)


def deliver_with_start(
    context: CommandContext, run: Run, command: commands.SignalWithStart, *, bounded: bool
) -> None:
    """Add a signal with start to a live run's mailbox, or mark the unread signal that has its id as one.

    Unless ``bounded``, the mailbox may exceed `mail.MAILBOX_MAX`.
    """
    signal_id = command.signal_id
    seen = SIGNAL.find(context.txn, run.id, signal_id)
    # The same signal was sent without a start, and is still unread. With a start it can no longer be too late, so
    # `after_timer` is cleared.
    if seen is not None and not seen.outlived:
        SIGNAL.put(context.txn, run.id, signal_id, seen._replace(after_timer=(), with_start=True))
        return
    # The run's end had refused this signal and set it aside. It is now delivered afresh.
    if seen is not None:
        context.txn.delete(mail.aside_prefix(run.id) + signal_id.encode())
    seen = MessageRecord(command.name, number=0, log_index=context.index, with_start=True)
    mail.deliver(context, run, SIGNAL, seen, signal_id, command.payload, bounded=bounded)
    _add_alias(context, run.id, signal_id)


def hub_error(run_id: RunId) -> UsageError:
    """Return the refusal of a message to a topic's hub, which reads no mailbox."""
    return UsageError(f"run {run_id} belongs to a topic; send its events with `publish`")


def record_event_id(txn: Transaction, hub_id: RunId, event_id: str) -> None:
    """Record the id of an event at its hub, so that `is_duplicate_with_start` finds it."""
    if len(event_id) > ID_LENGTH_MAX:
        raise UsageError(f"the id of an event has at most {ID_LENGTH_MAX} characters")
    SIGNAL.put(txn, hub_id, event_id, MessageRecord(topic_ids.EVENT, number=0, with_start=True))


def deliver_event(context: CommandContext, run: Run, command: commands.DeliverEvent) -> None:
    """Add a topic's event to a mailbox, beyond its limit, and also after the run's end: a retry receives it."""
    name, event_id, payload = topic_ids.topic_of(command.hub), command.event_id, command.payload
    seen = MessageRecord(name, number=0, log_index=context.index, sent_at=command.sent_at)
    if command.published_at:
        seen = seen._replace(at=_log_time(context, command.published_at))
    if command.wants_receipt:
        seen = seen._replace(receipt_to=command.hub)
    # `set_aside_events` may have set this event aside when an earlier history of the run ended.
    if run.generation:
        context.txn.delete(mail.aside_prefix(run.id) + event_id.encode())
    mail.deliver(context, run, SIGNAL, seen, event_id, payload, bounded=False, needs_live=False)


def set_aside_events(context: CommandContext, run: Run, *, forgets_read: bool) -> None:
    """Set aside the unread events of a run that starts from the beginning, and so has lost its subscriptions.

    Their ids are freed, so the run gets an event again if it subscribes to its key and the topic has kept it. With
    ``forgets_read``, that also holds for the events that the run has read.
    """
    txn = context.txn
    # The id of each event starts with `DELIVERED`, so this scan skips the ordinary signals.
    for key, data in [*txn.scan(SIGNAL.seen_key(run.id, topic_ids.DELIVERED))]:
        seen = MessageRecord(*unpack_record(data))
        is_unread = txn.get(SIGNAL.mail_key(run.id, seen.name, seen.number)) is not None
        if is_unread:
            reason = "it was published to a subscription that the run had before it started anew"
            mail.move_aside(context, run, seen.name, seen.number, reason)
        if is_unread or forgets_read:
            txn.delete(key)


def receive_signal(context: CommandContext, run: Run, event: SignalReceived) -> None:
    """Remove a received signal from its mailbox; refuse unless it is the oldest."""
    seen = mail.remove_oldest(context.txn, run, SIGNAL, event.signal_id, event.value)
    # The signal is a topic's event, and its hub wants to know that it was read. The send queue delivers that receipt.
    if seen.receipt_to:
        receipt = EventRead(RunId(seen.receipt_to), event.signal_id)
        send_queue.post(context, send_queue.Say(seen.receipt_to, receipt.encode()))


# This serves a step of another run that has sent the signal (`ask_delivery`).
def acknowledge_signal(txn: Transaction, run_id: RunId, signal_id: str) -> None:
    """Record that a signal's sender has got an acknowledgement, so that it never counts as late (`is_late`)."""
    if (seen := SIGNAL.find(txn, run_id, signal_id)) is not None:
        SIGNAL.put(txn, run_id, signal_id, seen._replace(after_timer=()))


def refuse_late_signals(context: CommandContext, run: Run) -> None:
    """Set aside the signals of a completed run whose senders got `RunEnded`, before the run is restarted."""
    for signal_id, seen in [*SIGNAL.pending(context.txn, run.id)]:
        if seen.after_timer and is_late(context.txn, run, signal_id):
            mail.move_aside(
                context, run, seen.name, seen.number, "it arrived after the code had returned"
            )
            SIGNAL.put(context.txn, run.id, signal_id, seen._replace(outlived=True))


def is_late(reader: Reader, run: Run, signal_id: str) -> bool:
    """Return whether a signal arrived after the workflow's last timer fired, but before its result was committed.

    A cart waits an hour for `add_item`, times out, and returns. A signal that arrives between that `TimerFired` and the
    run's end finds the run live, but no code could have received it. So its sender gets `RunEnded`.
    """
    is_completed = run.status == runs.COMPLETED
    # A `restartable` run may have completed and started again since.
    seen = SIGNAL.find(reader, run.id, signal_id) if is_completed or run.restartable else None
    if seen is None or not seen.after_timer:
        return False
    # `after_timer` is a position in the history that the signal arrived in. That history decides only if it is still
    # the current one, and has completed. If the run was restarted instead, `refuse_late_signals` has set `outlived` on
    # each late signal.
    generation, length = seen.after_timer
    if not is_completed or generation != run.generation:
        return seen.outlived
    later = range(length, run.length)
    events = (history.decode(runs.event(reader, run, position)) for position in later)
    # It is late if the code has since only run to its end, without a wait in which it could have read the signal.
    # `Yielded` events are those that follow from the code alone. A pause and its end give the code no such wait either.
    return all(
        isinstance(event, history.Yielded | history.Paused | history.Resumed) for event in events
    )


def late_message(run_id: RunId, name: str) -> str:
    """Return the message for the sender of a signal that `is_late`."""
    return f"run {run_id} has ended; the signal {name} arrived after its code had returned, and was not received"
