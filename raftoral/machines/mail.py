"""A run's mailboxes, which hold its pending signals and updates. An update also gets a response.

There is one mailbox per name, in arrival order. Invariants:

- Messages are deduplicated by id until the run is purged.
- Only the oldest message of a mailbox can be received, and only once.
- An update's response is kept.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import bare, pack, pack_record, unpack, unpack_record
from raftoral.errors import UsageError
from raftoral.machines import keyspace, runs
from raftoral.machines.context import Refused, check_sealed, get_run, unpack_canonical
from raftoral.machines.events import Answered, Signalled, Warned
from raftoral.replay.effects import check_key
from raftoral.replay.history import EVENT_BYTES_MAX, SignalReceived

if TYPE_CHECKING:
    from raftoral.ids import Millis, RunId
    from raftoral.kv import Reader, Transaction
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.runs import Run
    from raftoral.replay.history import UpdateAnswered
    from raftoral.values import Value

MAILBOX_MAX: Final = 1_000
REASON_LENGTH_MAX: Final = 500
ID_LENGTH_MAX: Final = 200


@dataclass(frozen=True, slots=True)
class _Kind:
    """The kind of message (signal or update), and the sections of a run's keys that store it."""

    noun: str
    box: bytes
    seen: bytes

    def seen_key(self, run_id: RunId, mail_id: str) -> bytes:
        """Return the key that records a message id as seen."""
        return keyspace.run_prefix(run_id) + self.seen + b"/" + mail_id.encode()

    def mail_key(self, run_id: RunId, name: str, number: int) -> bytes:
        """Return the key of a pending message."""
        return runs.mailbox_prefix(run_id, name, self.box) + keyspace.u64(number)

    def count_key(self, run_id: RunId, name: str) -> bytes:
        """Return the key of the total number of messages that a mailbox has received."""
        return keyspace.run_prefix(run_id) + b"f/" + self.box + b"/" + name.encode()


SIGNAL: Final = _Kind("signal", b"m", b"i")
UPDATE: Final = _Kind("update", b"u", b"j")


# ------------------------------------------------------------------ delivering
def signal(context: CommandContext, command: commands.Signal) -> Result:
    """Add a signal to its mailbox, unless it is a duplicate."""
    run = get_run(context, command.run_id)
    if context.txn.get(SIGNAL.seen_key(run.id, command.signal_id)) is not None:
        return ["ok", "seen"]
    _deliver(context, run, SIGNAL, command.name, command.signal_id, command.payload)
    return ["ok", "delivered"]


def update(context: CommandContext, command: commands.Update) -> Result:
    """Add an update to its mailbox. For a duplicate, return the stored response if there is one."""
    run = get_run(context, command.run_id)
    if context.txn.get(UPDATE.seen_key(run.id, command.update_id)) is None:
        _deliver(context, run, UPDATE, command.name, command.update_id, command.payload)
        return ["ok", "delivered"]
    response = _stored_response(context.txn, run, command.update_id)
    if response is not None:
        return ["ok", "answered", *response]
    if not run.live:
        raise Refused("run_ended", f"run {run.id} has ended without answering this update")
    return ["ok", "seen"]


def _deliver(
    context: CommandContext, run: Run, kind: _Kind, name: str, mail_id: str, payload: bytes
) -> None:
    if not run.live:
        raise Refused("run_ended", f"run {run.id} has ended; it accepts no more {kind.noun}s")
    check_key(name)
    if len(mail_id) > ID_LENGTH_MAX:
        raise UsageError(f"the id of a {kind.noun} has at most {ID_LENGTH_MAX} characters")
    check_sealed(run, unpack_canonical(payload, f"the payload of a {kind.noun}"))
    count_key = kind.count_key(run.id, name)
    number = keyspace.number_of(context.txn.get(count_key))
    if number - _oldest_number(context.txn, run.id, kind, name, number) >= MAILBOX_MAX:
        raise Refused(
            "limit_exceeded",
            f"the mailbox `{name}` of run {run.id} holds {MAILBOX_MAX:,} unread {kind.noun}s, "
            "which is the limit; try again when the run has received some",
        )
    context.txn.put(count_key, keyspace.u64(number + 1))
    context.txn.put(kind.seen_key(run.id, mail_id), pack_record([name, number]))
    context.txn.put(kind.mail_key(run.id, name, number), pack_record([mail_id, payload]))
    context.events.append(Signalled(run.id, name))


def _oldest_number(reader: Reader, run_id: RunId, kind: _Kind, name: str, end: int) -> int:
    """Return the number of the oldest pending message, or ``end`` if there is none. Numbers are consecutive."""
    for key, _ in reader.scan(runs.mailbox_prefix(run_id, name, kind.box)):
        return keyspace.number_of(key[-8:])
    return end


# ------------------------------------------------------------------ receiving
def receive_signal(context: CommandContext, run: Run, event: SignalReceived) -> None:
    """Remove a received signal from its mailbox; refuse unless it is the oldest."""
    _remove_oldest(context.txn, run.id, SIGNAL, event.signal_id, event.value)


def respond_to_update(context: CommandContext, run: Run, event: UpdateAnswered) -> None:
    """Remove a handled update, which must be the oldest in its mailbox, and store its response."""
    name, number = _remove_oldest(context.txn, run.id, UPDATE, event.update_id, event.value)
    data = pack(event.answer, floats=True, bytes_max=EVENT_BYTES_MAX)
    key = UPDATE.seen_key(run.id, event.update_id)
    context.txn.put(key, pack_record([name, number, event.ok, data]))
    context.events.append(Answered(run.id, event.update_id))


def set_aside(context: CommandContext, command: commands.SetAside) -> Result:
    """Move a signal that the code cannot accept out of its mailbox, so that the run can receive the next one."""
    run = get_run(context, command.run_id)
    if not run.live or run.epoch != command.epoch:
        return ["refused", "stale", "the run has another owner"]
    seen = context.txn.get(SIGNAL.seen_key(run.id, command.signal_id))
    name, number = ("", 0) if seen is None else unpack_record(seen)[:2]
    key = SIGNAL.mail_key(run.id, name, number)
    waiting = context.txn.get(key)
    if waiting is None or unpack_record(waiting)[0] != command.signal_id:
        return ["ok", "taken"]
    context.txn.delete(key)
    record = [name, unpack_record(waiting)[1], command.reason[:REASON_LENGTH_MAX], context.now]
    context.txn.put(_aside_prefix(run.id) + command.signal_id.encode(), pack_record(record))
    text = f"signal {name} ({command.signal_id}) is invalid and was set aside: {command.reason}"
    context.events += [Warned(run.id, text), Signalled(run.id, name)]
    return ["ok", "aside"]


def _remove_oldest(
    txn: Transaction, run_id: RunId, kind: _Kind, mail_id: str, value: Value
) -> tuple[str, int]:
    seen = txn.get(kind.seen_key(run_id, mail_id))
    name, number = ("", 0) if seen is None else unpack_record(seen)[:2]
    oldest = runs.oldest_mail(txn, run_id, name, kind.box)
    # Compare bytes, because `True == 1` in Python.
    if seen is None or oldest is None or _packed(*oldest) != _packed(mail_id, value):
        raise Refused("stale", f"{kind.noun} {mail_id} is not the oldest of its mailbox")
    txn.delete(kind.mail_key(run_id, name, number))
    return name, number


def _packed(mail_id: str, payload: Value) -> bytes:
    return bare(pack([mail_id, payload], floats=True, bytes_max=EVENT_BYTES_MAX))


def restore(txn: Transaction, run_id: RunId, event: SignalReceived | UpdateAnswered) -> None:
    """Return a message to its mailbox, because a retry drops the event that received it."""
    kind, mail_id = UPDATE, event[1]
    if isinstance(event, SignalReceived):
        kind = SIGNAL
    seen = txn.get(kind.seen_key(run_id, mail_id))
    if seen is None:
        raise UsageError(
            f"{kind.noun} {mail_id} came with the history that this run was forked from, so it cannot "
            "be taken again; fork anew, before it was taken"
        )
    name, number = unpack_record(seen)[:2]
    txn.put(kind.seen_key(run_id, mail_id), pack_record([name, number]))
    payload = pack(event.value, floats=True, bytes_max=EVENT_BYTES_MAX)
    txn.put(kind.mail_key(run_id, name, number), pack_record([mail_id, payload]))


# ------------------------------------------------------------------ reading
class Aside(NamedTuple):
    """A signal that was set aside because it was not what the code expected."""

    id: str
    name: str
    payload: Value
    reason: str
    at: Millis


def _aside_prefix(run_id: RunId) -> bytes:
    return keyspace.run_prefix(run_id) + b"x/"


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

    A response becomes visible only once the checkpoints that result from the update are committed.
    """
    run = runs.find(reader, run_id)
    response = None if run is None else _stored_response(reader, run, update_id)
    return None if response is None else (response[0], unpack(response[1]))


def _stored_response(reader: Reader, run: Run, update_id: str) -> tuple[bool, bytes] | None:
    seen = reader.get(UPDATE.seen_key(run.id, update_id))
    match [] if seen is None or run.behind == update_id else unpack_record(seen):
        case [_, _, bool(ok), bytes(data)]:
            return ok, data
        case _:
            return None
