"""The messages of one group to others: kept until they are handled, and their fence.

Owns the messages that `apply` writes and the record of which messages of other groups may still
come. The leader delivers each message, as often as it takes, to the group that owns the slot of the
receiver; there it comes as `Delivered`. The rules it keeps: a message stays until it was handled; a
late copy of a handled message changes nothing, even if the group has forgotten what it was about.
Source: at-least-once delivery with a watermark for each sender, as in sliding-window protocols.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass, replace
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import UsageError
from raftoral.ids import RunId
from raftoral.machines import commands, keyspace, runs
from raftoral.machines.context import CommandContext, Refused
from raftoral.machines.events import OutboxGrew

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.kv import Reader, Transaction
    from raftoral.machines.runs import Run

OUTBOX_MAX: Final = 100_000
"""How many messages may wait before runs are kept from asking for more children."""

RELEASED_AT_ONCE: Final = 1_000
"""How many runs one entry lets go of, so that no entry takes long."""

CANCEL, TERMINATE = "cancel", "terminate"
CLOSED: Final = "its parent ended, or waits for it no longer"


@dataclass(frozen=True, slots=True)
class Begin:
    """Start this run: the leader makes a `StartRun` of it with what the definition adds.

    ``version`` 0 is the newest; ``input`` is packed, a list by position or a map by name. A start
    that is rejected permanently is reported to ``parent`` (`children.refusal`). ``then`` says what
    to do to the run once it is known to have been started: nothing, `CANCEL` or `TERMINATE`.
    ``policy`` and ``restored`` are those of the start.
    """

    run_id: RunId
    parent: bytes
    name: str
    version: int
    input: bytes
    then: str = ""
    policy: str = commands.JOIN
    restored: bool = False


@dataclass(frozen=True, slots=True)
class Say:
    """Take this command to the group of run or schedule ``to``; any answer but "later" will do.

    ``about`` is the run of this group whose end it reports, if it reports one.
    """

    to: str
    command: bytes
    about: str = ""


Message: TypeAlias = Begin | Say


def encode(message: Message) -> bytes:
    """Return a message as it is stored."""
    match message:
        case Begin():
            fields = astuple(message)  # Release 0.3 does not know the last one.
            return pack_record(["begin", *(fields if message.restored else fields[:-1])])
        case Say(to, command, about):
            return pack_record(["say", to, command, about])


def _decode(data: bytes) -> Message:
    kind, *values = unpack_record(data)
    return Begin(*values) if kind == "begin" else Say(*values)


# ------------------------------------------------------------------ the sender's side
def post(step: CommandContext, message: Message) -> int:
    """Add a message and return its number, which is never 0."""
    number = keyspace.number_of(step.txn.get(keyspace.LAST_MESSAGE)) + 1
    step.txn.put(keyspace.LAST_MESSAGE, keyspace.u64(number))
    step.txn.put(keyspace.message_key(number), encode(message))
    keyspace.add(step.txn, "outbox", 1)
    step.events.append(OutboxGrew(number))
    return number


def drop(txn: Transaction, number: int) -> Message | None:
    """Remove a message and return it; None if it is not there any more."""
    key = keyspace.message_key(number)
    data = txn.get(key)
    if data is None:
        return None
    txn.delete(key)
    keyspace.add(txn, "outbox", -1)
    return _decode(data)


def check_room(reader: Reader) -> None:
    """Refuse, for now, to make more messages than can wait."""
    if count(reader) >= OUTBOX_MAX:
        raise Refused(
            "unavailable",
            f"{OUTBOX_MAX:,} messages to other groups wait, the bound; are those groups up?",
        )


def close(step: CommandContext, number: int, run_id: RunId, how: str) -> None:
    """Cancel or terminate a run that message ``number`` begins, but not before it was begun."""
    key = keyspace.message_key(number)
    data = step.txn.get(key)
    if data is None:
        _post_close(step, run_id, how)
        return
    begin = _decode(data)
    assert isinstance(begin, Begin), "a run is begun by another message"
    step.txn.put(key, encode(replace(begin, then=how)))


def _post_close(step: CommandContext, run_id: RunId, how: str) -> None:
    kind = commands.Terminate if how == TERMINATE else commands.Cancel
    post(step, Say(run_id, kind(run_id, CLOSED).encode()))


def done(step: CommandContext, command: commands.OutboxDone) -> list[Any]:
    """Remove messages that were handled; the answer says how many there were."""
    removed = 0
    for number in command.numbers:
        message = drop(step.txn, number)
        match message:
            case None:
                continue
            case Begin(run_id, parent, then=then) if then:
                if not _asked_again(step.txn, parent, run_id):
                    _post_close(step, run_id, then)
            case Say(about=about) if about:
                run = runs.find(step.txn, RunId(about))
                if run is not None and run.untold == number:
                    runs.put(step.txn, run._replace(untold=0), run)
            case _:
                pass
        removed += 1
    return ["ok", removed]


def find(reader: Reader, number: int) -> Message | None:
    """Return a message that waits; None if it does not any more."""
    data = reader.get(keyspace.message_key(number))
    return None if data is None else _decode(data)


def _asked_again(reader: Reader, parent: bytes, run_id: RunId) -> bool:
    """Return whether the parent of a run left it, was retried, and has asked for it again."""
    asker, _, path, *_ = unpack_record(parent)
    child = reader.get(keyspace.child_key(asker, path))
    return child is not None and bool(unpack_record(child)[0] == run_id)


def messages(reader: Reader, start: int = 0) -> Iterator[tuple[int, Message]]:
    """Yield the messages that wait and their numbers, the oldest first, from ``start`` on."""
    for key, data in reader.scan(keyspace.MESSAGES, keyspace.message_key(start)):
        yield keyspace.number_of(key[2:]), _decode(data)


def low(reader: Reader) -> int:
    """Return the number of the oldest message that waits, or else of the next one there will be."""
    for key, _ in reader.scan(keyspace.MESSAGES):
        return keyspace.number_of(key[2:])
    return last(reader) + 1


def last(reader: Reader) -> int:
    """Return the number of the newest message that there ever was; 0 if there was none."""
    return keyspace.number_of(reader.get(keyspace.LAST_MESSAGE))


def count(reader: Reader) -> int:
    """Return how many messages wait."""
    return keyspace.number_of(reader.get(keyspace.count_key("outbox")))


# ------------------------------------------------------------------ the receiver's side
def take(step: CommandContext, group: int, number: int, low: int) -> bool:
    """Return whether to handle message ``number`` of ``group``: it may be the first copy."""
    if low > number:
        raise UsageError(f"message {number} is below {low}, the first that waits where it is from")
    if number < keyspace.number_of(step.txn.get(keyspace.expected_key(group))):
        return False
    pass_to(step, group, low)
    return True


def passed(step: CommandContext, command: commands.Passed) -> list[Any]:
    """Note what another group has handled."""
    pass_to(step, command.group, command.low)
    return ["ok"]


def pass_to(step: CommandContext, group: int, low: int) -> None:
    """Note that nothing of ``group`` below ``low`` comes any more, and let go of what it began."""
    key = keyspace.expected_key(group)
    if low > keyspace.number_of(step.txn.get(key)):
        step.txn.put(key, keyspace.u64(low))
    _let_go(step, group)


def let_go(step: CommandContext) -> None:
    """Let go of more of what messages began that cannot come again; some of it may be left over."""
    for group in [keyspace.number_of(key[2:]) for key, _ in step.txn.scan(keyspace.EXPECTED)]:
        _let_go(step, group)


def _let_go(step: CommandContext, group: int) -> None:
    expected = keyspace.number_of(step.txn.get(keyspace.expected_key(group)))
    end = keyspace.began_key(group, expected, "")
    began = islice(step.txn.scan(keyspace.began_prefix(group)), RELEASED_AT_ONCE)
    for key in [key for key, _ in began if key < end]:
        step.txn.delete(key)
        run = runs.find(step.txn, RunId(key[18:].decode()))
        if run is not None and run.origin == (group, keyspace.number_of(key[10:18])):
            runs.put(step.txn, run._replace(origin=()), run)


def begun(step: CommandContext, run: Run) -> Run:
    """Return the run with the message that asked for it, a copy of which may still come."""
    if step.origin is None or run.origin >= step.origin:
        return run
    if run.origin:
        group, number = run.origin
        step.txn.delete(keyspace.began_key(group, number, run.id))
    step.txn.put(keyspace.began_key(*step.origin, run.id), b"")
    return run._replace(origin=step.origin)
