"""Keeps a run's mailboxes, which hold its pending signals and updates. An update also gets a response.

A customer sends the signal `add_item` while the run is busy with a step. The signal cannot enter the history yet, since
only the code decides when it is read. So it waits in the mailbox of its name, and its sender gets an acknowledgement.
When the code waits for that name, the run's *owner*, the node that executes it, proposes `SignalReceived`, which
removes the signal. The sender may also time out and send it again, even after that.

So a signal has three keys below its run's prefix. Those of an update start with ``u/``, ``j/`` and ``f/u/``. The name
``seen`` refers to the record of an id, a `_MessageRecord`.

    m/    by name and number    the id and the payload, until the run receives the signal
    i/    by id                 a `_MessageRecord`, which stays, and so identifies a duplicate
    f/m/  by name               how many signals that mailbox has had, which numbers the next

Invariants:

- Messages are deduplicated by id until the run is purged. An id is refused for another name, and an update's id also
  for another payload.
- Only the oldest message of a mailbox can be received, and only once.
- An update's response is kept, and a refused update stays refused after a retry. `raftoral.machines.runs.open_updates`
  has the rules for one that the code responds to later.
- An acknowledged message that the run never received stays in its mailbox, where `describe_unread` finds it. A signal
  that the code cannot accept is *set aside*, under ``x/``.

The file has four parts: delivering a message to a mailbox, receiving it from there, what a retry of an ended run does
to its messages, and reading mailboxes for callers.

A *retry* continues an ended run from an earlier point, in a new history. ``run.generation`` numbers those histories. A
`restartable` run has had a message *with start*, which starts the run again if it has completed. A *live* run has
not ended.

The mailboxes of signals also hold the *events* of topics, which a run gets by subscribing to a key. A *hub* is the
built-in run that keeps and forwards the events for one key.

The cluster's *format* is the version of what its nodes may write. A log entry of an older format must have the effect
that it had then, so the code asks whether the entry ``supports`` a feature. Before format 4, commands do not set the
fields of `_MessageRecord` after ``response``.
"""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import blake2b
from itertools import chain, islice
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from raftoral.codec import (
    Encoded,
    may_be_sealed,
    normalize_packed,
    pack,
    pack_record,
    trim_defaults,
    unpack,
    unpack_record,
    unpack_unless_long,
)
from raftoral.errors import UsageError
from raftoral.ids import RunId
from raftoral.machines import keyspace, results, send_queue
from raftoral.machines.asks import waiters
from raftoral.machines.base import ok_result, refusal_message, refused_result
from raftoral.machines.commands import EventRead
from raftoral.machines.context import (
    Refused,
    check_sealed,
    check_size_for,
    get_run,
    kept_packed,
    unpack_canonical,
    unpack_value,
)
from raftoral.machines.events import Answered, Signalled, Warned
from raftoral.machines.records import idle_runs, runs
from raftoral.machines.runs import callback_results
from raftoral.replay import history, topic_ids
from raftoral.replay.effects import check_key
from raftoral.replay.history import EVENT_BYTES_MAX, AttemptOutcome, SignalReceived, TimerFired
from raftoral.values.limits import VALUE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftoral.ids import Millis
    from raftoral.kv import Reader, Transaction
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.replay.history import MailReceived, UpdateAccepted, UpdateAnswered
    from raftoral.values import Value

MAILBOX_MAX: Final = 1_000
"""How many unread messages one mailbox takes. A delivery that is not ``bounded`` may exceed that."""
LARGE_UNREAD_BYTES_MAX: Final = 32 * 1024 * 1024
"""How many bytes the large messages, those above `VALUE_BYTES_MAX`, may take in all mailboxes of a run together."""
REASON_LENGTH_MAX: Final = 500
ID_LENGTH_MAX: Final = 200

MAILBOX_FULL: Final = "which is the limit; try again when the run has received some"
"""Ends the refusal by a full mailbox. Senders tell that from a permanent limit only by this text, so it must stay."""

ALIASES: Final = b"ia/"
"""Precedes the keys that map the digest of a signal's id to that id; see `known_id`."""

AFTER_TIMER: Final = "after_timer"
"""Last item of a signal's result if it arrived directly after a timer fired, and so may be too late (`is_late`)."""


class _MessageRecord(NamedTuple):
    """The stored record of a message id. ``number`` is the message's position in the mailbox ``name``.

    A new record has the number 0, until `_deliver` assigns the real one.
    """

    name: str
    number: int
    ok: bool | None = None
    """True if the update has a response, False if it was refused, and None until either. Compare ``accepted``."""
    response: bytes | None = None
    log_index: int = 0
    """The log entry that delivered the message; 0 before format 4."""
    digests: Sequence[bytes] = ()
    """Digests of an update's payload, as it was sent and as it is stored."""
    after_timer: Sequence[int] = ()
    """The number and the length of the run's history when a signal arrived, if its last event was `TimerFired`."""
    outlived: bool = False
    """Whether the sender was told that the run had ended, and the run was then retried or restarted."""
    with_start: bool = False
    """Whether it is a message *with start*, which starts its run if necessary (`machines.starts.signal_starts`).

    It also restarts a run that completes without receiving it.
    """
    accepted: str = ""
    """The path of the step that has accepted the update to respond later, even if a retry has dropped that step.

    It stays empty for an update that its handler responds to at once.
    """
    unanswered: str = ""
    """Why an accepted update gets no response."""
    sent_at: int = 0
    """When it was first sent, if an *outbox* delivers it again after a restore from a backup.

    An outbox is a table in the application's database, whose rows are relayed as signals.
    """
    at: int = 0
    """The *log time*, the timestamp of a log entry, at which it was acknowledged; 0 before format 10."""
    receipt_to: str = ""
    """For a topic's event: the id of the hub that wants to know when the run has received it."""


class Arrival(NamedTuple):
    """The place of a message in the order of all messages for its run. The fields are those of `_MessageRecord`."""

    at: int
    log_index: int


@dataclass(frozen=True, slots=True)
class _Kind:
    """The kind of message (signal or update), and the sections of a run's keys that store it.

    ``box`` is the key prefix of the mailboxes, and ``seen`` that of the records of message ids.
    """

    noun: str
    box: bytes
    seen: bytes

    def seen_key(self, run_id: RunId, mail_id: str) -> bytes:
        """Return the key that records a message id as seen."""
        return keyspace.run_prefix(run_id) + self.seen + b"/" + mail_id.encode()

    def find(self, reader: Reader, run_id: RunId, mail_id: str) -> _MessageRecord | None:
        """Return the record of a message id, or None if it is new."""
        data = reader.get(self.seen_key(run_id, mail_id))
        return None if data is None else _MessageRecord(*unpack_record(data))

    def put(self, txn: Transaction, run_id: RunId, mail_id: str, seen: _MessageRecord) -> None:
        """Store the record of a message id."""
        txn.put(self.seen_key(run_id, mail_id), pack_record(trim_defaults(seen)))

    def pending(self, reader: Reader, run_id: RunId) -> Iterator[tuple[str, _MessageRecord]]:
        """Yield the id and record of each message in the run's mailboxes of this kind."""
        for _, data in reader.scan(keyspace.run_prefix(run_id) + self.box + b"/"):
            mail_id, _payload = unpack_record(data)
            seen = self.find(reader, run_id, mail_id)
            assert seen is not None, "a message is stored with the record of its id"
            yield mail_id, seen

    def mail_key(self, run_id: RunId, name: str, number: int) -> bytes:
        """Return the key of a pending message."""
        return runs.mailbox_prefix(run_id, name, self.box) + keyspace.u64(number)

    def count_key(self, run_id: RunId, name: str) -> bytes:
        """Return the key of the total number of messages that a mailbox has received."""
        return keyspace.run_prefix(run_id) + b"f/" + self.box + b"/" + name.encode()


SIGNAL: Final = _Kind("signal", box=b"m", seen=b"i")
UPDATE: Final = _Kind("update", box=b"u", seen=b"j")


# ------------------------------------------------------------------ delivering
def signal(context: CommandContext, command: commands.Signal) -> Result:
    """Add a signal to its mailbox, unless it is a duplicate."""
    run = get_run(context, command.run_id)
    # A topic's hub reads no mailbox, so refuse the signal. Messages with start keep a hub going, so it is
    # `restartable`, and that cheap test comes first.
    if run.restartable and context.supports("topics") and topic_ids.is_hub(run.id, run.name):
        raise hub_error(run.id)
    signal_id = known_id(context, run.id, command.signal_id)
    seen = SIGNAL.find(context.txn, run.id, signal_id)
    # A duplicate. Its sender may have missed the first response, and must still hear if the signal came too late.
    if seen is not None:
        _check_name(run, SIGNAL, command.signal_id, seen, command.name)
        if is_late(context.txn, run, signal_id):
            raise Refused("run_ended", late_message(run.id, command.name))
        return (
            ok_result(*results.Signaled("seen", AFTER_TIMER))
            if seen.after_timer and run.live
            else ok_result("seen")
        )
    seen = _MessageRecord(command.name, number=0, sent_at=command.sent_at)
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
    _deliver(context, run, SIGNAL, seen, command.signal_id, command.payload)
    # Only an outbox sets these two dates. A signal without them counts as sent directly, and leaves an alias by which
    # its copy from an outbox is recognized as a duplicate (`known_id`).
    if not (command.written_at or command.sent_at):
        _add_alias(context, run.id, command.signal_id)
    return (
        ok_result(*results.Signaled("delivered", AFTER_TIMER))
        if seen.after_timer
        else ok_result("delivered")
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
        seen = _MessageRecord(*unpack_record(data))
        # `last_read` has only the signals that the last history has read. In a run that restarts, any other signal was
        # read by an earlier history, or is unread. Either way it keeps its id.
        if (seen.with_start or run.restartable) and key[len(prefix) :].decode() not in last_read:
            continue
        is_unread = txn.get(SIGNAL.mail_key(run_id, seen.name, seen.number)) is not None
        # Unread and set-aside signals pass to the new run, and keep their ids.
        if not is_unread and txn.get(_aside_prefix(run_id) + key[len(prefix) :]) is None:
            txn.delete(key)


def _time_of_row(context: CommandContext, run: Run, written_at: int) -> int:
    """Return the log time of an outbox's signal. A run's rows keep their order, whatever their dates."""
    # No mailbox has the name "/", so its counter is free to hold the time of the run's latest row.
    key = SIGNAL.count_key(run.id, "/")
    at = max(keyspace.number_of(context.txn.get(key)), _log_time(context, written_at))
    context.txn.put(key, keyspace.u64(at))
    return at


def _log_time(context: CommandContext, date: int) -> int:
    """Return the log time of a date, which is at most the present. It is at least 1, since 0 means "no time"."""
    return max(1, min(date, context.now) + context.offset)


def is_mailbox_full(refusal: Result) -> bool:
    """Return whether a message was refused only because its run has too many unread ones."""
    return refusal_message(refusal).endswith(MAILBOX_FULL)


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
    _check_name(run, SIGNAL, command.signal_id, seen, command.name)
    is_unread = reader.get(SIGNAL.mail_key(run.id, seen.name, seen.number)) is not None
    return seen.with_start or not (is_unread or seen.outlived)


def deliver_with_start(
    context: CommandContext, run: Run, command: commands.SignalWithStart, *, bounded: bool
) -> None:
    """Add a signal with start to a live run's mailbox, or mark the unread signal that has its id as one.

    Unless ``bounded``, the mailbox may exceed `MAILBOX_MAX`.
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
        context.txn.delete(_aside_prefix(run.id) + signal_id.encode())
    seen = _MessageRecord(command.name, number=0, log_index=context.index, with_start=True)
    _deliver(context, run, SIGNAL, seen, signal_id, command.payload, bounded=bounded)
    _add_alias(context, run.id, signal_id)


def hub_error(run_id: RunId) -> UsageError:
    """Return the refusal of a message to a topic's hub, which reads no mailbox."""
    return UsageError(f"run {run_id} belongs to a topic; send its events with `publish`")


def record_event_id(txn: Transaction, hub_id: RunId, event_id: str) -> None:
    """Record the id of an event at its hub, so that `is_duplicate_with_start` finds it."""
    if len(event_id) > ID_LENGTH_MAX:
        raise UsageError(f"the id of an event has at most {ID_LENGTH_MAX} characters")
    SIGNAL.put(txn, hub_id, event_id, _MessageRecord(topic_ids.EVENT, number=0, with_start=True))


def deliver_event(context: CommandContext, run: Run, command: commands.DeliverEvent) -> None:
    """Add a topic's event to a mailbox, beyond its limit, and also after the run's end: a retry receives it."""
    name, event_id, payload = topic_ids.topic_of(command.hub), command.event_id, command.payload
    seen = _MessageRecord(name, number=0, log_index=context.index, sent_at=command.sent_at)
    if command.published_at:
        seen = seen._replace(at=_log_time(context, command.published_at))
    if command.wants_receipt:
        seen = seen._replace(receipt_to=command.hub)
    # `set_aside_events` may have set this event aside when an earlier history of the run ended.
    if run.generation:
        context.txn.delete(_aside_prefix(run.id) + event_id.encode())
    _deliver(context, run, SIGNAL, seen, event_id, payload, bounded=False, needs_live=False)


def set_aside_events(context: CommandContext, run: Run, *, forgets_read: bool) -> None:
    """Set aside the unread events of a run that starts from the beginning, and so has lost its subscriptions.

    Their ids are freed, so the run gets an event again if it subscribes to its key and the topic has kept it. With
    ``forgets_read``, that also holds for the events that the run has read.
    """
    txn = context.txn
    # The id of each event starts with `DELIVERED`, so this scan skips the ordinary signals.
    for key, data in [*txn.scan(SIGNAL.seen_key(run.id, topic_ids.DELIVERED))]:
        seen = _MessageRecord(*unpack_record(data))
        is_unread = txn.get(SIGNAL.mail_key(run.id, seen.name, seen.number)) is not None
        if is_unread:
            reason = "it was published to a subscription that the run had before it started anew"
            _move_aside(context, run, seen.name, seen.number, reason)
        if is_unread or forgets_read:
            txn.delete(key)


def update(context: CommandContext, command: commands.Update) -> Result:
    """Add an update to its mailbox. For a duplicate, return its outcome if it has one."""
    run = get_run(context, command.run_id)
    seen = UPDATE.find(context.txn, run.id, command.update_id)
    if seen is None:
        seen = _MessageRecord(command.name, number=0)
        # `sent` is a digest of the payload as its caller sent it. The commands of early releases have none.
        if command.sent:
            seen = seen._replace(
                log_index=context.index, digests=_payload_digests(context, command)
            )
        _deliver(context, run, UPDATE, seen, command.update_id, command.payload)
        return ok_result("delivered")
    _check_same_update(context, run, seen, command)
    if seen.outlived:
        raise Refused("run_ended", outlived_message(run.id, command.update_id))
    response = _stored_response(context.txn, run, command.update_id)
    if response is not None:
        # `is_accepted` is the record's `ok`: False means that `data` is a refusal.
        is_accepted, data = response
        # A command's result must fit into one network message. So the caller reads a large response from the state.
        is_large = len(data) > EVENT_BYTES_MAX
        return (
            ok_result("seen")
            if is_large
            else ok_result(*results.Updated("answered", is_accepted, data))
        )
    if seen.unanswered:
        return ok_result("unanswered", unanswered_message(run.id, command.update_id, seen))
    if not run.live:
        raise Refused("run_ended", f"run {run.id} has ended without answering this update")
    return ok_result("seen")


def is_duplicate_update_with_start(
    context: CommandContext, run: Run, command: commands.UpdateWithStart
) -> bool:
    """Return whether an update with start is a duplicate: it came with a start before, or the run has received it."""
    seen = UPDATE.find(context.txn, run.id, command.update_id)
    if seen is None:
        return False
    _check_same_update(context, run, seen, command)
    return seen.with_start or seen.ok is not None or bool(seen.accepted)


def deliver_update_with_start(
    context: CommandContext, run: Run, command: commands.UpdateWithStart, *, bounded: bool
) -> None:
    """Add an update with start to a live run's mailbox, or mark the unread update that has its id as one."""
    update_id = command.update_id
    seen = UPDATE.find(context.txn, run.id, update_id)
    # The same update was sent without a start, and still waits in its mailbox.
    if seen is not None and not seen.outlived and is_unread_update(context.txn, run.id, seen):
        UPDATE.put(context.txn, run.id, update_id, seen._replace(with_start=True))
        return
    seen = _MessageRecord(
        command.name,
        number=0,
        log_index=context.index,
        digests=_payload_digests(context, command),
        with_start=True,
    )
    _deliver(context, run, UPDATE, seen, update_id, command.payload, bounded=bounded)


def _check_same_update(
    context: CommandContext,
    run: Run,
    seen: _MessageRecord,
    command: commands.Update | commands.UpdateWithStart,
) -> None:
    """Raise `Refused` if an update's id was already used with another name or payload."""
    _check_name(run, UPDATE, command.update_id, seen, command.name)
    if seen.digests and set(seen.digests).isdisjoint(_payload_digests(context, command)):
        raise Refused(
            "run_conflict",
            f"run {run.id} already has an update {seen.name} with the id {command.update_id} and another "
            "payload; use a new id for a new update",
        )


def _check_name(run: Run, kind: _Kind, mail_id: str, seen: _MessageRecord, name: str) -> None:
    """Raise `Refused` if a message id was already used with another name."""
    if seen.name != name:
        raise Refused(
            "run_conflict",
            f"run {run.id} already has the {kind.noun} {seen.name} with the id {mail_id}; "
            f"use another id for {name:.200}",
        )


def _payload_digests(
    context: CommandContext, command: commands.Update | commands.UpdateWithStart
) -> list[bytes]:
    """Return the digests of an update's payload as it was sent, and as it is stored. A duplicate has one of them.

    One would not do. Validation may fill in a random default, so one request can be stored in two ways. And two clients
    may spell one value differently.
    """
    # Check that the payload is a valid value. `kept_packed` accepts a long, plain one without decoding it.
    if kept_packed(context, command.payload) is None:
        unpack_canonical(command.payload, f"the payload of a {UPDATE.noun}")
    return [command.sent, payload_digest(command.payload)]


def payload_digest(data: bytes) -> bytes:
    """Return a digest of a packed value that ignores type tags and the random part of a ciphertext."""
    return blake2b(normalize_packed(data), digest_size=16).digest()


def _deliver(
    context: CommandContext,
    run: Run,
    kind: _Kind,
    seen: _MessageRecord,
    mail_id: str,
    payload: bytes,
    *,
    bounded: bool = True,
    needs_live: bool = True,
) -> None:
    """Validate a message, append it to its mailbox, and store ``seen`` as the record of its id.

    With ``bounded``, a full mailbox refuses the message. That is off for a topic's event, and for the message that has
    just started or restarted its run. With ``needs_live``, an ended run refuses it.
    """
    name = seen.name
    if needs_live and not run.live:
        raise Refused("run_ended", f"run {run.id} has ended; it accepts no more {kind.noun}s")
    check_key(name)
    if len(mail_id) > ID_LENGTH_MAX:
        raise UsageError(f"the id of a {kind.noun} has at most {ID_LENGTH_MAX} characters")
    # Check the payload. `_payload_digests` has validated that of an update with digests, which leaves only its
    # encryption to check: if the run is encrypted, or the payload may be (*sealed*).
    if not seen.digests or run.encrypted or may_be_sealed(payload):
        packed = kept_packed(context, payload)
        value = packed or unpack_canonical(payload, f"the payload of a {kind.noun}")
        # `check_sealed` refuses an encrypted payload for a plain run, and as a rule the reverse too. But an ended,
        # plain run may get an encrypted event: only a retry can read it, and a retry can encrypt the run.
        if run.live or run.encrypted or not context.supports("whole_encryption"):
            check_sealed(run, value)
    check_size_for(context.txn, run, payload, f"the payload of a {kind.noun}")
    count_key = kind.count_key(run.id, name)
    number = keyspace.number_of(context.txn.get(count_key))
    if bounded and number - _oldest_number(context.txn, run.id, kind, name, number) >= MAILBOX_MAX:
        raise Refused(
            "limit_exceeded",
            f"the mailbox `{name}` of run {run.id} holds {MAILBOX_MAX:,} unread {kind.noun}s, "
            + MAILBOX_FULL,
        )
    if len(payload) > VALUE_BYTES_MAX:
        _count_large(context.txn, run, [mailbox_name(kind, name), number, len(payload)], bounded)
    context.txn.put(count_key, keyspace.u64(number + 1))
    # A row of an outbox and an event may bring their own time. Any other message gets that of this log entry,
    # from format 10 on ("ordered_inlets").
    at = seen.at or (context.log_time if context.supports("ordered_inlets") else 0)
    kind.put(context.txn, run.id, mail_id, seen._replace(number=number, at=at))
    context.txn.put(kind.mail_key(run.id, name, number), pack_record([mail_id, payload]))
    # Have the owner look at the mailbox. An ended run has nobody to wake; only an event, which is delivered without
    # `needs_live`, gets here for such a run.
    if needs_live or run.live:
        idle_runs.wake(context.txn, run)
        context.events.append(Signalled(run.id, name, len(payload) > VALUE_BYTES_MAX))


def _count_large(txn: Transaction, run: Run, message: list[Any], bounded: bool) -> None:
    """Record a large ``message``, which is ``[mailbox, number, size]``.

    If ``bounded``, refuse it if the run's unread large messages would then exceed `LARGE_UNREAD_BYTES_MAX`.
    """
    # No mailbox has an empty name, so its counter is free to hold the list of large messages.
    key = SIGNAL.count_key(run.id, "")
    # Those that the run has received since are dropped from the list here.
    earlier = unpack_record(txn.get(key) or pack_record([]))
    numbers = {name: unread_numbers(txn, run.id, name) for name in {box for box, _, _ in earlier}}
    unread = [[box, number, size] for box, number, size in earlier if number in numbers[box]]
    if bounded and sum(size for _, _, size in [*unread, message]) > LARGE_UNREAD_BYTES_MAX:
        raise Refused(
            "limit_exceeded",
            f"the unread messages of over {VALUE_BYTES_MAX:,} bytes of run {run.id} would take more than "
            f"{LARGE_UNREAD_BYTES_MAX:,} bytes, {MAILBOX_FULL}",
        )
    txn.put(key, pack_record([*unread, message]))


def _oldest_number(reader: Reader, run_id: RunId, kind: _Kind, name: str, end: int) -> int:
    """Return the number of the oldest pending message, or ``end`` if there is none. Numbers are consecutive."""
    for key, _ in reader.scan(runs.mailbox_prefix(run_id, name, kind.box)):
        # A message's key ends with its number.
        return keyspace.number_of(key[-8:])
    return end


# ------------------------------------------------------------------ receiving
def receive_signal(context: CommandContext, run: Run, event: SignalReceived) -> None:
    """Remove a received signal from its mailbox; refuse unless it is the oldest."""
    seen = _remove_oldest(context.txn, run, SIGNAL, event.signal_id, event.value)
    # The signal is a topic's event, and its hub wants to know that it was read. The send queue delivers that receipt.
    if seen.receipt_to:
        receipt = EventRead(RunId(seen.receipt_to), event.signal_id)
        send_queue.post(context, send_queue.Say(seen.receipt_to, receipt.encode()))


def receive_update(
    context: CommandContext, run: Run, event: UpdateAnswered | UpdateAccepted
) -> _MessageRecord:
    """Remove a received update from its mailbox and return its record; refuse unless it is the oldest."""
    return _remove_oldest(context.txn, run, UPDATE, event.update_id, event.value)


def respond_to_update(context: CommandContext, run: Run, event: UpdateAnswered) -> None:
    """Remove a handled update, which must be the oldest in its mailbox, and store its response."""
    seen = receive_update(context, run, event)
    store_response(context, run, event.update_id, seen, event.ok, event.answer)


def store_response(
    context: CommandContext, run: Run, update_id: str, seen: _MessageRecord, ok: bool, value: Value
) -> None:
    """Store the response to an update (``ok``) or its refusal, unless it has got one before the run was retried."""
    # A long value may still be in its packed form, `Encoded`.
    packed: object = value
    data = (
        packed.data
        if type(packed) is Encoded
        else pack(value, floats=True, bytes_max=EVENT_BYTES_MAX)
    )
    if not seen.accepted or seen.response is None:
        conclude_update(context, run, update_id, seen._replace(ok=ok, response=data, unanswered=""))
    # The code has accepted this update, and had responded before the run was retried. That response stays, since the
    # sender may have acted on it. Only warn if the new one differs.
    elif ok != seen.ok or (ok and payload_digest(data) != payload_digest(seen.response)):
        text = (
            f"update {seen.name} ({update_id}) has another outcome after the retry, but its sender "
            f"keeps the earlier {'response' if seen.ok else 'refusal'}"
        )
        context.events.append(Warned(run.id, text))


def conclude_update(
    context: CommandContext, run: Run, update_id: str, seen: _MessageRecord
) -> None:
    """Store the final record of an update, and notify its sender.

    The record has a response, a refusal or ``unanswered``. Every update that the run receives gets its outcome here.
    """
    UPDATE.put(context.txn, run.id, update_id, seen)
    if seen.accepted:
        context.txn.delete(keyspace.open_update_key(run.id, update_id))
    context.events.append(Answered(run.id, update_id))
    reply_to_waiter(context, run.id, update_id)


def reply_to_waiter(context: CommandContext, run_id: RunId, update_id: str) -> None:
    """Send the outcome of an update to the step of another run that waits for it, if both exist."""
    waiter = waiters.find(context.txn, run_id, update_id)
    if waiter is None or (seen := UPDATE.find(context.txn, run_id, update_id)) is None:
        return
    if seen.response is not None:
        waiters.reply(context, waiter, bool(seen.ok), seen.response)
    elif seen.unanswered:
        message = unanswered_message(run_id, update_id, seen)
        # The outcome is `PARTIAL` because the run has accepted the update, and may have done some of its work.
        waiters.fail(context, waiter, "Unanswered", message, AttemptOutcome.PARTIAL)


# This and the next function serve a step of another run that has sent a message (`ask_delivery`). The step withdraws
# its update when it stops waiting for the response.
def withdraw_update(context: CommandContext, run_id: RunId, update_id: str) -> bool:
    """Remove an update and free its id, unless the run has ever received it. Return whether it was removed."""
    seen = UPDATE.find(context.txn, run_id, update_id)
    if seen is None or seen.ok is not None or seen.accepted:
        return False
    context.txn.delete(UPDATE.mail_key(run_id, seen.name, seen.number))
    context.txn.delete(UPDATE.seen_key(run_id, update_id))
    context.events.append(Signalled(run_id, seen.name))
    return True


def acknowledge_signal(txn: Transaction, run_id: RunId, signal_id: str) -> None:
    """Record that a signal's sender has got an acknowledgement, so that it never counts as late (`is_late`)."""
    if (seen := SIGNAL.find(txn, run_id, signal_id)) is not None:
        SIGNAL.put(txn, run_id, signal_id, seen._replace(after_timer=()))


def set_aside(context: CommandContext, command: commands.SetAside) -> Result:
    """Move a signal that the code cannot accept out of its mailbox, so that the run can receive the next one."""
    run = get_run(context, command.run_id)
    # The epoch is a fencing token that rises with each new owner, so a former owner's command is refused.
    if not run.live or run.epoch != command.epoch:
        return refused_result("stale", "the run has another owner")
    seen = context.txn.get(SIGNAL.seen_key(run.id, command.signal_id))
    # Here `seen` is still packed. These are the first two fields of its `_MessageRecord`.
    name, number = ("", 0) if seen is None else unpack_record(seen)[:2]
    key = SIGNAL.mail_key(run.id, name, number)
    waiting = context.txn.get(key)
    # The signal has left its mailbox, whose items are `[id, payload]`. This command may be a duplicate.
    if waiting is None or unpack_record(waiting)[0] != command.signal_id:
        return ok_result("taken")
    _move_aside(context, run, name, number, command.reason)
    text = f"signal {name} ({command.signal_id}) is invalid and was set aside"
    context.events += [Warned(run.id, text, detail=command.reason), Signalled(run.id, name)]
    return ok_result("aside")


def _move_aside(context: CommandContext, run: Run, name: str, number: int, reason: str) -> None:
    """Move the signal at position ``number`` of the mailbox ``name`` to those that were set aside."""
    key = SIGNAL.mail_key(run.id, name, number)
    waiting = context.txn.get(key)
    assert waiting is not None, "only an unread signal is set aside"
    signal_id, payload = unpack_record(waiting)
    context.txn.delete(key)
    record = [name, payload, reason[:REASON_LENGTH_MAX], context.now]
    context.txn.put(_aside_prefix(run.id) + signal_id.encode(), pack_record(record))


def _remove_oldest(
    txn: Transaction, run: Run, kind: _Kind, mail_id: str, value: Value
) -> _MessageRecord:
    """Remove a message and return its record; raise `Refused` unless it is the oldest and has this ``value``."""
    seen = kind.find(txn, run.id, mail_id)
    if seen is None or not _is_oldest(
        txn, run, runs.mailbox_prefix(run.id, seen.name, kind.box), mail_id, value
    ):
        raise Refused("stale", f"{kind.noun} {mail_id} is not the oldest of its mailbox")
    txn.delete(kind.mail_key(run.id, seen.name, seen.number))
    return seen


def _is_oldest(reader: Reader, run: Run, prefix: bytes, mail_id: str, value: Value) -> bool:
    """Return whether the first message of a mailbox has this id and value. It compares bytes, since ``True == 1``."""
    for _, data in reader.scan(prefix):
        oldest_id, payload = unpack_record(data)
        # `was_plain` means that the run became encrypted during its life, and this payload is plain. The owner has
        # encrypted it for the history's event, so only the ids can be compared.
        if run.was_plain and history.sealed_in(unpack_value(payload)) is None:
            return bool(oldest_id == mail_id)
        one = history.pack_pair(oldest_id, Encoded(payload))
        other = history.pack_pair(mail_id, value)
        # Equal values may still differ in their type tags or their ciphertext, which `normalize_packed` removes.
        return one == other or normalize_packed(one) == normalize_packed(other)
    return False


def mailbox_name(kind: _Kind, name: str) -> str:
    """Return the full name of a mailbox, such as ``m/add_item``, which commands use (`commands.Settle.empty`)."""
    return f"{kind.box.decode()}/{name}"


def is_empty(reader: Reader, run_id: RunId, mailbox: str) -> bool:
    """Return whether the mailbox with this `mailbox_name` has no message."""
    # A callback is a step that an outside system completes. Its unread result counts as the only message of a mailbox
    # of its own.
    if mailbox.startswith(callback_results.MAILBOX):
        return oldest_arrival(reader, run_id, mailbox) is None
    box, _, name = mailbox.partition("/")
    return next(reader.scan(runs.mailbox_prefix(run_id, name, box.encode())), None) is None


def unread_numbers(reader: Reader, run_id: RunId, mailbox: str) -> range:
    """Return the numbers of the messages in the mailbox with this `mailbox_name`."""
    if mailbox.startswith(callback_results.MAILBOX):
        # Such a mailbox has one message, number 0, or none.
        return range(not is_empty(reader, run_id, mailbox))
    box, _, name = mailbox.partition("/")
    kind = SIGNAL if box.encode() == SIGNAL.box else UPDATE
    end = keyspace.number_of(reader.get(kind.count_key(run_id, name)))
    return range(_oldest_number(reader, run_id, kind, name, end), end)


def oldest_arrival(reader: Reader, run_id: RunId, mailbox: str) -> Arrival | None:
    """Return the arrival of a mailbox's oldest message, or None if it is empty."""
    box, _, name = mailbox.partition("/")
    oldest: callback_results.Accepted | _MessageRecord | None
    if mailbox.startswith(callback_results.MAILBOX):
        oldest = callback_results.find(reader, run_id, name)
    else:
        kind = SIGNAL if box.encode() == SIGNAL.box else UPDATE
        oldest = _oldest_record(reader, run_id, kind, name)
    return None if oldest is None else Arrival(oldest.at, oldest.log_index)


def oldest_named(
    reader: Reader, run_id: RunId, kind: _Kind, accepts: Callable[[str], bool]
) -> Arrival | None:
    """Return the oldest arrival of an unread message whose name a function ``accepts``; None if there is none."""
    unread = (seen for _, seen in kind.pending(reader, run_id) if accepts(seen.name))
    return min((Arrival(seen.at, seen.log_index) for seen in unread), default=None)


def has_had_any(reader: Reader, run_id: RunId) -> bool:
    """Return whether a run has ever been sent a signal, an update or an event."""
    # The counters of all mailboxes are below `f/`.
    return next(reader.scan(keyspace.run_prefix(run_id) + b"f/"), None) is not None


def oldest_unread(reader: Reader, run: Run) -> Arrival | None:
    """Return the arrival of a run's oldest unread signal, update or event; None if it has none."""
    unread = (Arrival(seen.at, seen.log_index) for _, _, seen in _unread(reader, run))
    return min(unread, default=None)


def acknowledged_at(reader: Reader, run_id: RunId, kind: _Kind, mail_id: str) -> int:
    """Return the log time at which a message was acknowledged, even if it was read since; 0 if that is unknown."""
    seen = kind.find(reader, run_id, mail_id)
    return 0 if seen is None else seen.at


def oldest_sent_at(reader: Reader, run_id: RunId, name: str) -> int:
    """Return the `commands.Signal.sent_at` of the oldest unread signal with this name; 0 if there is none."""
    oldest = _oldest_record(reader, run_id, SIGNAL, name)
    return 0 if oldest is None else oldest.sent_at


def _oldest_record(reader: Reader, run_id: RunId, kind: _Kind, name: str) -> _MessageRecord | None:
    """Return the record of a mailbox's oldest message; None if the mailbox is empty."""
    for _, data in reader.scan(runs.mailbox_prefix(run_id, name, kind.box)):
        mail_id, _payload = unpack_record(data)
        return kind.find(reader, run_id, mail_id) or _MessageRecord(name, number=0)
    return None


# ------------------------------------------------------------------ retrying
def refuse_updates(txn: Transaction, run_id: RunId, *, of_any_format: bool) -> None:
    """Remove the updates that an ended run never received, because their senders got `RunEnded`.

    Updates stored before format 4 stay in their mailboxes, unless ``of_any_format`` is set.
    """
    for update_id, seen in [*UPDATE.pending(txn, run_id)]:
        # An update that was answered (`ok`) or `accepted` is in its mailbox only because an earlier retry has put it
        # back, and it stays. An update from before format 4 has no `log_index`.
        if seen.ok is None and not seen.accepted and (seen.log_index or of_any_format):
            txn.delete(UPDATE.mail_key(run_id, seen.name, seen.number))
            UPDATE.put(txn, run_id, update_id, seen._replace(outlived=True))


def refuse_late_signals(context: CommandContext, run: Run) -> None:
    """Set aside the signals of a completed run whose senders got `RunEnded`, before the run is restarted."""
    for signal_id, seen in [*SIGNAL.pending(context.txn, run.id)]:
        if seen.after_timer and is_late(context.txn, run, signal_id):
            _move_aside(
                context, run, seen.name, seen.number, "it arrived after the code had returned"
            )
            SIGNAL.put(context.txn, run.id, signal_id, seen._replace(outlived=True))


def set_aside_unread(context: CommandContext, run: Run, reason: str) -> None:
    """Set aside all unread signals of a run, because the run that replaces it cannot receive them."""
    for _, seen in [*SIGNAL.pending(context.txn, run.id)]:
        _move_aside(context, run, seen.name, seen.number, reason)


def restore(
    txn: Transaction,
    run_id: RunId,
    event: MailReceived,
    *,
    of_any_format: bool = False,
) -> None:
    """Return a message to its mailbox, because a retry drops the event that received it.

    From format 4 on, an update keeps its response, and one that its handler rejected is not returned.
    ``of_any_format`` applies this to updates stored earlier too.
    """
    # `event[1]` is the message's id, in each kind of `MailReceived`.
    kind, mail_id = UPDATE, event[1]
    if isinstance(event, SignalReceived):
        kind = SIGNAL
    seen = kind.find(txn, run_id, mail_id)
    if seen is None:
        raise UsageError(
            f"{kind.noun} {mail_id} came with the history that this run was forked from, so it cannot "
            "be taken again; fork anew, before it was taken"
        )
    if seen.accepted:
        # An accepted update goes back into its mailbox, even if the code has refused it later. Otherwise the next
        # update would reach the wait that had taken this one, and so on, and their steps would be repeated. It stays
        # out only if the dropped event is a rejection by its handler.
        if isinstance(event, history.UpdateAnswered) and not event.ok:
            return
    # The message is from before format 4. Its record is reset, so an update loses its response.
    elif not (seen.log_index or of_any_format):
        kind.put(txn, run_id, mail_id, _MessageRecord(seen.name, seen.number))
    # The update's handler has rejected it, and a refused update stays refused.
    elif seen.ok is False:
        return
    payload = pack(event.value, floats=True, bytes_max=EVENT_BYTES_MAX)
    txn.put(kind.mail_key(run_id, seen.name, seen.number), pack_record([mail_id, payload]))


# ------------------------------------------------------------------ reading
def has_leftovers(reader: Reader, run_id: RunId) -> bool:
    """Return whether a run has unread or set-aside messages. For an ended run, this is one short scan."""
    prefix = keyspace.run_prefix(run_id)
    boxes = (SIGNAL.box + b"/", UPDATE.box + b"/", callback_results.SECTION)
    sections = (*(prefix + each for each in boxes), _aside_prefix(run_id))
    # One scan covers all four sections: it starts at the first of them in key order.
    for key, _ in reader.scan(prefix, min(sections)):  # noqa: SIM110 - `any` costs a call per key
        if key.startswith(sections):
            return True
    return False


def has_signal_with_start(reader: Reader, run: Run) -> bool:
    """Return whether a run has an unread signal with start."""
    return any(seen.with_start for _, seen in SIGNAL.pending(reader, run.id))


def has_update_with_start(reader: Reader, run: Run) -> bool:
    """Return whether a run has an unread update with start."""
    return any(seen.with_start for _, seen in UPDATE.pending(reader, run.id))


def oldest_with_start(reader: Reader, run_id: RunId) -> int:
    """Return the log index of a run's oldest unread message with start; 0 for a topic's hub, which has none."""
    unread = (seen for kind in (SIGNAL, UPDATE) for _, seen in kind.pending(reader, run_id))
    return min((seen.log_index for seen in unread if seen.with_start), default=0)


def is_unread_update(reader: Reader, run_id: RunId, seen: _MessageRecord) -> bool:
    """Return whether an update is in its mailbox."""
    return reader.get(UPDATE.mail_key(run_id, seen.name, seen.number)) is not None


def describe_unread(reader: Reader, run: Run, limit: int | None = None) -> list[str]:
    """Describe the messages in a run's mailboxes, oldest first. With a ``limit``, return only some of them.

    An update that an ended run never received is left out: it was refused.
    """
    messages = (
        (seen.log_index, f"{kind.noun} {seen.name} ({mail_id})")
        for kind, mail_id, seen in _unread(reader, run)
    )
    results = (
        (each.log_index, f"the result of callback {path}")
        for path, each in callback_results.of_run(reader, run.id).items()
    )
    return [text for _, text in sorted(islice(chain(results, messages), limit), key=itemgetter(0))]


def unread_messages(reader: Reader, run: Run) -> Iterator[tuple[str, str, Value]]:
    """Yield the noun, the name and the stored payload of each signal and update that `describe_unread` lists."""
    for kind, _, seen in _unread(reader, run):
        data = reader.get(kind.mail_key(run.id, seen.name, seen.number))
        assert data is not None, "a pending message is in its mailbox"
        _mail_id, payload = unpack_record(data)
        yield kind.noun, seen.name, unpack(payload)


def _unread(reader: Reader, run: Run) -> Iterator[tuple[_Kind, str, _MessageRecord]]:
    """Yield the kind, id and record of each message in a run's mailboxes, except the updates that its end refused."""
    for kind in (SIGNAL, UPDATE):
        for mail_id, seen in kind.pending(reader, run.id):
            # The end of a run refuses its unread updates, except those that it had received before a retry put them
            # back.
            if kind is SIGNAL or run.live or seen.ok or seen.accepted:
                yield kind, mail_id, seen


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


def is_outlived(reader: Reader, run_id: RunId, update_id: str) -> bool:
    """Return whether an update was refused by the end of a run that has been retried since."""
    seen = UPDATE.find(reader, run_id, update_id)
    return seen is not None and seen.outlived


def outlived_message(run_id: RunId, update_id: str) -> str:
    """Return the message for the sender of an update that `is_outlived`."""
    return (
        f"run {run_id} ended without responding to update {update_id}, and a retry does not receive it; "
        "send it again with a new id"
    )


def unanswered_message(run_id: RunId, update_id: str, seen: _MessageRecord) -> str:
    """Return the message of `Unanswered`."""
    return (
        f"run {run_id} accepted update {seen.name} ({update_id}) and may have done a part of its work, "
        f"but did not respond: {seen.unanswered}"
    )


class Aside(NamedTuple):
    """A signal that was set aside because it was not what the code expected."""

    id: str
    name: str
    payload: Value
    reason: str
    at: Millis

    def describe(self) -> str:
        """Return its line in `show`. It may stand for the result of a callback."""
        # The result of a callback that no code has read is stored as a signal whose name is the callback's path.
        if self.id == callback_results.ASIDE + self.name:
            return f"callback {self.name}: {self.reason}"
        return f"signal {self.name} ({self.id}): {self.reason}"


def _aside_prefix(run_id: RunId) -> bytes:
    return keyspace.run_prefix(run_id) + b"x/"


def fate_of_signal(reader: Reader, run_id: RunId, signal_id: str) -> str:
    """Return "received", "unread" or "set aside"; "" if the run has no record of the signal."""
    if reader.get(_aside_prefix(run_id) + signal_id.encode()) is not None:
        return "set aside"
    if (seen := SIGNAL.find(reader, run_id, signal_id)) is None:
        return ""
    waiting = reader.get(SIGNAL.mail_key(run_id, seen.name, seen.number))
    return "unread" if waiting and unpack_record(waiting)[0] == signal_id else "received"


def set_aside_of(reader: Reader, run_id: RunId) -> list[Aside]:
    """Return the signals of a run that were set aside, ordered by id."""
    prefix = _aside_prefix(run_id)
    signals = []
    for key, data in reader.scan(prefix):
        name, payload, reason, at = unpack_record(data)
        signals.append(Aside(key[len(prefix) :].decode(), name, unpack(payload), reason, at))
    return signals


def answer_of(reader: Reader, run_id: RunId, update_id: str) -> tuple[bool, Value] | None:
    """Return ``(accepted, response or failure)`` for an update; None while it has no response.

    A response becomes visible only once the checkpoints that result from the update are committed. A long one
    stays `Encoded`.
    """
    run = runs.find(reader, run_id)
    response = None if run is None else _stored_response(reader, run, update_id)
    if response is None:
        return None
    is_accepted, data = response
    return is_accepted, unpack_unless_long(data) if is_accepted else unpack(data)


def _stored_response(reader: Reader, run: Run, update_id: str) -> tuple[bool, bytes] | None:
    """Return an update's ``ok``, and its packed response or refusal; None while its sender must wait."""
    seen = UPDATE.find(reader, run.id, update_id)
    # `catching_up` names an update whose checkpoints, the variables that the workflow publishes, are not committed yet.
    # A sender that reads them after the response must see the new values.
    if seen is None or seen.response is None or run.catching_up == update_id:
        return None
    return bool(seen.ok), seen.response
