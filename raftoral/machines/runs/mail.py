"""Keeps a run's mailboxes, which hold its pending signals and updates.

A customer sends the signal `add_item` while the run is busy with a step. The signal cannot enter the history yet, since
only the code decides when it is read. So it waits in the mailbox of its name, and its sender gets an acknowledgement.
When the code waits for that name, the run's *owner*, the node that executes it, proposes `SignalReceived`, which
removes the signal. The sender may also time out and send it again, even after that.

So a signal has three keys below its run's prefix. Those of an update start with ``u/``, ``j/`` and ``f/u/``. The name
``seen`` refers to the record of an id, a `MessageRecord`.

    m/    by name and number    the id and the payload, until the run receives the signal
    i/    by id                 a `MessageRecord`, which stays, and so identifies a duplicate
    f/m/  by name               how many signals that mailbox has had, which numbers the next

Invariants:

- Messages are deduplicated by id until the run is purged. An id is refused for another name, and an update's id also
  for another payload.
- Only the oldest message of a mailbox can be received, and only once.
- An acknowledged message that the run never received stays in its mailbox, where `describe_unread` finds it. A signal
  that the code cannot accept is *set aside*, under ``x/``.

An update is a message that also gets a response. This file has what the two kinds share: delivering a message,
receiving it, returning it for a retry, and reading mailboxes. `signal_mail` and `update_mail` apply the senders'
commands.

A *retry* continues an ended run from an earlier point, in a new history. A *live* run has not ended. The mailboxes of
signals also hold the *events* of topics, which a built-in run, the topic's *hub*, forwards to its subscribers.

The cluster's *format* is the version of what its nodes may write. A log entry of an older format must have the effect
that it had then, so the code asks whether the entry ``supports`` a feature. Before format 4, commands do not set the
fields of `MessageRecord` after ``response``.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import chain, islice
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.codec import (
    Encoded,
    may_be_sealed,
    normalize_packed,
    pack,
    pack_record,
    trim_defaults,
    unpack,
    unpack_record,
)
from raftoral.errors import UsageError
from raftoral.machines import keyspace
from raftoral.machines.base import ok_result, refusal_message, refused_result
from raftoral.machines.context import (
    Refused,
    check_sealed,
    check_size_for,
    get_run,
    kept_packed,
    unpack_canonical,
    unpack_value,
)
from raftoral.machines.events import Signalled, Warned
from raftoral.machines.records import idle_runs, runs
from raftoral.machines.runs import callback_results
from raftoral.replay import history
from raftoral.replay.effects import check_key
from raftoral.replay.history import EVENT_BYTES_MAX, SignalReceived
from raftoral.values.limits import VALUE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftoral.ids import Millis, RunId
    from raftoral.kv import Reader, Transaction
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.replay.history import MailReceived
    from raftoral.values import Value

MAILBOX_MAX: Final = 1_000
"""How many unread messages one mailbox takes. A delivery that is not ``bounded`` may exceed that."""
LARGE_UNREAD_BYTES_MAX: Final = 32 * 1024 * 1024
"""How many bytes the large messages, those above `VALUE_BYTES_MAX`, may take in all mailboxes of a run together."""
REASON_LENGTH_MAX: Final = 500
ID_LENGTH_MAX: Final = 200

MAILBOX_FULL: Final = "which is the limit; try again when the run has received some"
"""Ends the refusal by a full mailbox. Senders tell that from a permanent limit only by this text, so it must stay."""


class MessageRecord(NamedTuple):
    """The stored record of a message id. ``number`` is the message's position in the mailbox ``name``.

    A new record has the number 0, until `deliver` assigns the real one.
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
    """The place of a message in the order of all messages for its run. The fields are those of `MessageRecord`."""

    at: int
    log_index: int


@dataclass(frozen=True, slots=True)
class Kind:
    """The kind of message (signal or update), and the sections of a run's keys that store it.

    ``box`` is the key prefix of the mailboxes, and ``seen`` that of the records of message ids.
    """

    noun: str
    box: bytes
    seen: bytes

    def seen_key(self, run_id: RunId, mail_id: str) -> bytes:
        """Return the key that records a message id as seen."""
        return keyspace.run_prefix(run_id) + self.seen + b"/" + mail_id.encode()

    def find(self, reader: Reader, run_id: RunId, mail_id: str) -> MessageRecord | None:
        """Return the record of a message id, or None if it is new."""
        data = reader.get(self.seen_key(run_id, mail_id))
        return None if data is None else MessageRecord(*unpack_record(data))

    def put(self, txn: Transaction, run_id: RunId, mail_id: str, seen: MessageRecord) -> None:
        """Store the record of a message id."""
        txn.put(self.seen_key(run_id, mail_id), pack_record(trim_defaults(seen)))

    def pending(self, reader: Reader, run_id: RunId) -> Iterator[tuple[str, MessageRecord]]:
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


SIGNAL: Final = Kind("signal", box=b"m", seen=b"i")
UPDATE: Final = Kind("update", box=b"u", seen=b"j")


# ------------------------------------------------------------------ delivering


def is_mailbox_full(refusal: Result) -> bool:
    """Return whether a message was refused only because its run has too many unread ones."""
    return refusal_message(refusal).endswith(MAILBOX_FULL)


def check_name(run: Run, kind: Kind, mail_id: str, seen: MessageRecord, name: str) -> None:
    """Raise `Refused` if a message id was already used with another name."""
    if seen.name != name:
        raise Refused(
            "run_conflict",
            f"run {run.id} already has the {kind.noun} {seen.name} with the id {mail_id}; "
            f"use another id for {name:.200}",
        )


def deliver(
    context: CommandContext,
    run: Run,
    kind: Kind,
    seen: MessageRecord,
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
    # Check the payload. `update_mail` has validated that of an update with digests, which leaves only its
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


def _oldest_number(reader: Reader, run_id: RunId, kind: Kind, name: str, end: int) -> int:
    """Return the number of the oldest pending message, or ``end`` if there is none. Numbers are consecutive."""
    for key, _ in reader.scan(runs.mailbox_prefix(run_id, name, kind.box)):
        # A message's key ends with its number.
        return keyspace.number_of(key[-8:])
    return end


# ------------------------------------------------------------------ receiving


def set_aside(context: CommandContext, command: commands.SetAside) -> Result:
    """Move a signal that the code cannot accept out of its mailbox, so that the run can receive the next one."""
    run = get_run(context, command.run_id)
    # The epoch is a fencing token that rises with each new owner, so a former owner's command is refused.
    if not run.live or run.epoch != command.epoch:
        return refused_result("stale", "the run has another owner")
    seen = context.txn.get(SIGNAL.seen_key(run.id, command.signal_id))
    # Here `seen` is still packed. These are the first two fields of its `MessageRecord`.
    name, number = ("", 0) if seen is None else unpack_record(seen)[:2]
    key = SIGNAL.mail_key(run.id, name, number)
    waiting = context.txn.get(key)
    # The signal has left its mailbox, whose items are `[id, payload]`. This command may be a duplicate.
    if waiting is None or unpack_record(waiting)[0] != command.signal_id:
        return ok_result("taken")
    move_aside(context, run, name, number, command.reason)
    text = f"signal {name} ({command.signal_id}) is invalid and was set aside"
    context.events += [Warned(run.id, text, detail=command.reason), Signalled(run.id, name)]
    return ok_result("aside")


def move_aside(context: CommandContext, run: Run, name: str, number: int, reason: str) -> None:
    """Move the signal at position ``number`` of the mailbox ``name`` to those that were set aside."""
    key = SIGNAL.mail_key(run.id, name, number)
    waiting = context.txn.get(key)
    assert waiting is not None, "only an unread signal is set aside"
    signal_id, payload = unpack_record(waiting)
    context.txn.delete(key)
    record = [name, payload, reason[:REASON_LENGTH_MAX], context.now]
    context.txn.put(aside_prefix(run.id) + signal_id.encode(), pack_record(record))


def remove_oldest(
    txn: Transaction, run: Run, kind: Kind, mail_id: str, value: Value
) -> MessageRecord:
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


def mailbox_name(kind: Kind, name: str) -> str:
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
    oldest: callback_results.Accepted | MessageRecord | None
    if mailbox.startswith(callback_results.MAILBOX):
        oldest = callback_results.find(reader, run_id, name)
    else:
        kind = SIGNAL if box.encode() == SIGNAL.box else UPDATE
        oldest = _oldest_record(reader, run_id, kind, name)
    return None if oldest is None else Arrival(oldest.at, oldest.log_index)


def oldest_named(
    reader: Reader, run_id: RunId, kind: Kind, accepts: Callable[[str], bool]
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


def acknowledged_at(reader: Reader, run_id: RunId, kind: Kind, mail_id: str) -> int:
    """Return the log time at which a message was acknowledged, even if it was read since; 0 if that is unknown."""
    seen = kind.find(reader, run_id, mail_id)
    return 0 if seen is None else seen.at


def oldest_sent_at(reader: Reader, run_id: RunId, name: str) -> int:
    """Return the `commands.Signal.sent_at` of the oldest unread signal with this name; 0 if there is none."""
    oldest = _oldest_record(reader, run_id, SIGNAL, name)
    return 0 if oldest is None else oldest.sent_at


def _oldest_record(reader: Reader, run_id: RunId, kind: Kind, name: str) -> MessageRecord | None:
    """Return the record of a mailbox's oldest message; None if the mailbox is empty."""
    for _, data in reader.scan(runs.mailbox_prefix(run_id, name, kind.box)):
        mail_id, _payload = unpack_record(data)
        return kind.find(reader, run_id, mail_id) or MessageRecord(name, number=0)
    return None


# ------------------------------------------------------------------ retrying


def set_aside_unread(context: CommandContext, run: Run, reason: str) -> None:
    """Set aside all unread signals of a run, because the run that replaces it cannot receive them."""
    for _, seen in [*SIGNAL.pending(context.txn, run.id)]:
        move_aside(context, run, seen.name, seen.number, reason)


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
        kind.put(txn, run_id, mail_id, MessageRecord(seen.name, seen.number))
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
    sections = (*(prefix + each for each in boxes), aside_prefix(run_id))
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


def _unread(reader: Reader, run: Run) -> Iterator[tuple[Kind, str, MessageRecord]]:
    """Yield the kind, id and record of each message in a run's mailboxes, except the updates that its end refused."""
    for kind in (SIGNAL, UPDATE):
        for mail_id, seen in kind.pending(reader, run.id):
            # The end of a run refuses its unread updates, except those that it had received before a retry put them
            # back.
            if kind is SIGNAL or run.live or seen.ok or seen.accepted:
                yield kind, mail_id, seen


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


def aside_prefix(run_id: RunId) -> bytes:
    """Return the prefix of the keys of a run's signals that were set aside."""
    return keyspace.run_prefix(run_id) + b"x/"


def fate_of_signal(reader: Reader, run_id: RunId, signal_id: str) -> str:
    """Return "received", "unread" or "set aside"; "" if the run has no record of the signal."""
    if reader.get(aside_prefix(run_id) + signal_id.encode()) is not None:
        return "set aside"
    if (seen := SIGNAL.find(reader, run_id, signal_id)) is None:
        return ""
    waiting = reader.get(SIGNAL.mail_key(run_id, seen.name, seen.number))
    return "unread" if waiting and unpack_record(waiting)[0] == signal_id else "received"


def set_aside_of(reader: Reader, run_id: RunId) -> list[Aside]:
    """Return the signals of a run that were set aside, ordered by id."""
    prefix = aside_prefix(run_id)
    signals = []
    for key, data in reader.scan(prefix):
        name, payload, reason, at = unpack_record(data)
        signals.append(Aside(key[len(prefix) :].decode(), name, unpack(payload), reason, at))
    return signals
