"""The send queue for messages to other Raft groups, and the deduplication of messages from them.

order-7 in group 1 starts a child that belongs to group 2. No log entry can change both groups, and `apply` cannot use
the network. So `apply` stores a numbered message in group 1, and the leader resends it until it is handled:

    group 1   post: message 41 is Begin("order-7/0/pay")
    group 2   Delivered(group 1, number 41, low 41, StartRun)    The child starts.
    group 1   MessagesDone([41])                                 The message is removed.
    group 2   Passed(group 1, low 42)                            No message below 42 is pending.

A copy of message 41 may arrive at any later time, for example from a deposed leader. While the child exists, the copy
only joins it. After the child was purged, the copy would start it again, and pay twice. So the receiving group keeps a
*watermark* per sender, the highest ``low`` that it has seen, and drops all messages below that. A run that a message
started cannot be purged until the watermark passes that message and *releases* the run. A message that must not be
applied twice even before then leaves a *receipt*.

The sender's side has two more jobs:

- A parent may stop wanting a child whose `Begin` is still pending. A cancellation could then arrive before the start.
  So `close` only notes it in the `Begin`, and `acknowledge` posts it once the start is handled.
- One event of a topic may go to thousands of subscribers. Their messages share one stored payload, which is deleted
  with the last of them.

`raftoral.runtime.control.delivery` is the leader's part. Stored names call the send queue "outbox".

Invariants:

- A message stays in the send queue until it has been handled.
- A late duplicate of a handled message changes nothing, even if the run that it concerned has been purged.

Source: at-least-once delivery with a watermark for each sender, as in sliding-window protocols.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass, replace
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import UsageError
from raftoral.ids import RunId
from raftoral.machines import commands, keyspace
from raftoral.machines.base import ok_result
from raftoral.machines.context import CommandContext, Refused
from raftoral.machines.events import SendQueueGrew
from raftoral.machines.records import runs

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.kv import Reader, Transaction
    from raftoral.machines.records.runs import Run

SEND_QUEUE_MAX: Final = 100_000
"""The number of pending messages at which runs can no longer request children."""

RELEASED_AT_ONCE: Final = 1_000
"""The most runs that one entry releases per sender, so that every entry is quick to apply."""

READ_BY_KEY_MAX: Final = 64
"""The most messages that `messages_after` reads without a scan."""

_PREFIX_BYTES: Final = 2
"""The length of the prefix with which the keys of messages, watermarks and started runs begin. A number follows it."""

# The ways to `close` a run: to stop a child or a scheduled run that is no longer wanted.
CANCEL, TERMINATE = "cancel", "terminate"
# Two kinds of cancellation after which the parent still waits for the child's end. `CANCEL_IN_SAGA` adds that an
# ancestor will then run compensations, the steps that undo its own work.
CANCEL_AWAITED, CANCEL_IN_SAGA = "cancel awaited", "cancel in saga"
CLOSED: Final = "its parent ended, or waits for it no longer"
"""The reason with which `close` cancels or terminates a run."""


@dataclass(frozen=True, slots=True)
class Begin:
    """A message that starts a child or a scheduled run. The leader looks the workflow up, and sends a `StartRun`.

    - ``parent``: the encoded step or schedule that wants the run. It is told if the start is rejected permanently.
    - ``name``, ``version``: the workflow. Version 0 means the newest.
    - ``input``: a packed list (positional) or map (by name).
    - ``then``: how to `close` the run once it is known to have started, or empty.
    - ``policy``: what to do if the id is in use, such as joining that run.
    - ``queue``, ``key``, ``priority``, ``limits``: where the run waits before it starts, and that queue's limits.

    ``restored``, ``labels``, ``cancel_after`` and ``reports_waits`` are options of the new run. They mean nothing to
    the send queue, and are copied to the `StartRun`.
    """

    run_id: RunId
    parent: bytes
    name: str
    version: int
    input: bytes
    then: str = ""
    policy: str = commands.JOIN
    restored: bool = False
    queue: str = ""
    key: str = ""
    priority: int = 0
    limits: str = ""
    labels: str = ""
    cancel_after: int = 0
    reports_waits: bool = False
    parameters: str = ""
    """The names for a positional ``input``, as a schedule has stored them."""
    raises: str = ""
    """The names of the refusals that the parent's step raises, instead of waiting for code that accepts the start."""


@dataclass(frozen=True, slots=True)
class Say:
    """A message that carries ``command`` to the group of the run, schedule or queue ``to``.

    Any result other than a temporary refusal counts as handled. If the message reports the end of a run in this
    group, ``about`` is that run's id.
    """

    to: str
    command: bytes
    about: str = ""


@dataclass(frozen=True, slots=True)
class Ask(Say):
    """A message of an *ask*: a step that signals, updates, cancels or awaits another run.

    `apply` has neither the workflows' code nor the encryption keys, so the leader must complete this command before it
    sends it (`runtime.control.delivery.asks`). It is an `AskRun` with the step's encoded ``event``, or a `ReplyToAsk`
    whose value must be decrypted.
    """

    event: bytes = b""


@dataclass(frozen=True, slots=True)
class Forward(Say):
    """A topic's event for one subscriber: a `DeliverEvent` without its payload of ``size`` bytes.

    All subscribers get the same payload, so `share_payload` stores it once, as number ``shared``. ``encrypted`` says
    whether the subscriber is an encrypted run.
    """

    shared: int = 0
    size: int = 0
    encrypted: bool = False

    def command_with(self, payload: bytes) -> bytes:
        """Return the complete command."""
        command = commands.decode(self.command)
        assert isinstance(command, commands.DeliverEvent)
        return replace(command, payload=payload).encode()


Message: TypeAlias = Begin | Say
_KINDS: Final[dict[str, type[Message]]] = {
    "begin": Begin,
    "say": Say,
    "ask": Ask,
    "forward": Forward,
}


def receiver_of(message: Message) -> str:
    """Return the id of the run, schedule or queue that a message is for."""
    return message.run_id if isinstance(message, Begin) else message.to


def encode(message: Message) -> bytes:
    """Return a message in its stored form."""
    match message:
        case Begin(run_id, parent, name, version, run_input, then, policy, restored):
            # Releases have added fields at the end, and an earlier release cannot read a record with more fields than
            # it knows. So write the shortest form that has all fields in use. The cases go from the longest to the
            # shortest.
            fields = ["begin", run_id, parent, name, version, run_input, then, policy]
            queue_options = message.queue, message.key, message.priority, message.limits
            if message.raises:
                return pack_record(["begin", *astuple(message)])
            if message.cancel_after or message.reports_waits or message.parameters:
                limit_fields = message.cancel_after, message.reports_waits
                names = [message.parameters] if message.parameters else []
                return pack_record(
                    [*fields, restored, *queue_options, message.labels, *limit_fields, *names]
                )
            if message.labels:
                return pack_record([*fields, restored, *queue_options, message.labels])
            if message.queue:
                return pack_record([*fields, restored, *queue_options])
            return pack_record([*fields, restored] if restored else fields)
        case Ask(to, command, about, event):
            return pack_record(["ask", to, command, about, event])
        case Forward(to, command, about, shared, size, encrypted):
            return pack_record(["forward", to, command, about, shared, size, encrypted])
        case Say(to, command, about):
            return pack_record(["say", to, command, about])


def _decode(data: bytes) -> Message:
    kind, *values = unpack_record(data)
    return _KINDS[kind](*values)


# ------------------------------------------------------------------ the sender's side
def post(context: CommandContext, message: Message) -> int:
    """Add a message and return its number, which is never 0."""
    number = keyspace.number_of(context.txn.get(keyspace.LAST_MESSAGE)) + 1
    context.txn.put(keyspace.LAST_MESSAGE, keyspace.u64(number))
    context.txn.put(keyspace.message_key(number), encode(message))
    # "outbox" counts the pending messages. The event tells the node that there is something to send.
    keyspace.add(context.txn, "outbox", 1)
    context.events.append(SendQueueGrew(number))
    return number


def post_all(context: CommandContext, messages: Sequence[Message]) -> range:
    """Like `post` for one or more messages, but with one update of the counters. Return their numbers."""
    first = last_number(context.txn) + 1
    numbers = range(first, first + len(messages))
    for number, message in zip(numbers, messages, strict=True):
        context.txn.put(keyspace.message_key(number), encode(message))
    context.txn.put(keyspace.LAST_MESSAGE, keyspace.u64(numbers[-1]))
    keyspace.add(context.txn, "outbox", len(messages))
    context.events.append(SendQueueGrew(numbers[-1]))
    return numbers


def drop(txn: Transaction, number: int) -> Message | None:
    """Remove a message and return it; None if it was already removed."""
    key = keyspace.message_key(number)
    data = txn.get(key)
    if data is None:
        return None
    txn.delete(key)
    keyspace.add(txn, "outbox", -1)
    message = _decode(data)
    if type(message) is Forward:
        _release_payload(txn, message.shared)
    return message


def _shared_keys(number: int) -> tuple[bytes, bytes]:
    """Return the keys of a shared payload and of the number of its messages."""
    key = keyspace.SHARED_PAYLOADS + keyspace.u64(number)
    return key, key + b"n"


def share_payload(txn: Transaction, payload: bytes, users: int) -> int:
    """Store a payload once for the next ``users`` messages, and return their `Forward.shared`."""
    # The payload is stored under the number of the first message that will use it.
    number = last_number(txn) + 1
    payload_key, count_key = _shared_keys(number)
    txn.put(payload_key, payload)
    txn.put(count_key, keyspace.u64(users))
    return number


def share_again(txn: Transaction, number: int) -> bool:
    """Let one more message use a shared payload. Return False if that is gone."""
    _, count_key = _shared_keys(number)
    if users := keyspace.number_of(txn.get(count_key)):
        txn.put(count_key, keyspace.u64(users + 1))
    return bool(users)


def shared_payload(reader: Reader, message: Forward) -> bytes | None:
    """Return the payload of a message; None if all messages that share it have been removed."""
    payload_key, _ = _shared_keys(message.shared)
    return reader.get(payload_key)


def _release_payload(txn: Transaction, number: int) -> None:
    """Count one message less that uses a shared payload, and delete the payload with the last."""
    payload_key, count_key = _shared_keys(number)
    if (users := keyspace.number_of(txn.get(count_key))) > 1:
        txn.put(count_key, keyspace.u64(users - 1))
    else:
        txn.delete(payload_key)
        txn.delete(count_key)


def check_capacity(reader: Reader) -> None:
    """Raise a temporary refusal if the send queue is full."""
    if count(reader) >= SEND_QUEUE_MAX:
        raise Refused(
            "unavailable",
            f"{SEND_QUEUE_MAX:,} messages to other groups wait, the bound; are those groups up?",
        )


def close(context: CommandContext, number: int, run_id: RunId, policy: str) -> None:
    """Cancel or terminate the run that message ``number`` starts, deferring that until it has started."""
    key = keyspace.message_key(number)
    data = context.txn.get(key)
    if data is None:
        _post_close(context, run_id, policy)
        return
    # The start is still pending, so a stop might find no run. `acknowledge` posts the stop afterwards.
    begin = _decode(data)
    assert isinstance(begin, Begin), "this message does not start a run"
    context.txn.put(key, encode(replace(begin, then=policy)))
    context.events.append(SendQueueGrew(number))


def _post_close(context: CommandContext, run_id: RunId, policy: str) -> None:
    awaited = policy in (CANCEL_AWAITED, CANCEL_IN_SAGA)
    cancel = commands.Cancel(run_id, CLOSED, in_saga=policy == CANCEL_IN_SAGA, awaited=awaited)
    command = commands.Terminate(run_id, CLOSED) if policy == TERMINATE else cancel
    post(context, Say(run_id, command.encode()))


def acknowledge(context: CommandContext, command: commands.MessagesDone) -> list[Any]:
    """Remove handled messages, and post any close that waited for a start. The result is the number removed."""
    removed = 0
    for number in command.numbers:
        message = drop(context.txn, number)
        match message:
            case None:
                continue
            # The run was closed while its start was pending, and `then` says how.
            case Begin(run_id, parent, then=then) if then:
                # That close is outdated if the parent was retried meanwhile, and wants the child again.
                if not _is_requested_again(context.txn, parent, run_id):
                    _post_close(context, run_id, then)
            case Say(about=about) if about:
                run = runs.find(context.txn, RunId(about))
                # This message has reported the end of the run `about`, for example to its parent. The run cannot be
                # purged while its `end_message` names a pending report, so clear that.
                if run is not None and run.end_message == number:
                    runs.put(context.txn, run._replace(end_message=0), run)
            case _:
                pass
        removed += 1
    return ok_result(removed)


def find(reader: Reader, number: int) -> Message | None:
    """Return a pending message; None if it has been removed."""
    data = reader.get(keyspace.message_key(number))
    return None if data is None else _decode(data)


def _is_requested_again(reader: Reader, parent: bytes, run_id: RunId) -> bool:
    """Return whether the parent has a child with this id open, and has not cancelled it."""
    # The records are a `children.Parent` and a `children.Child`. That module imports this one, so their classes cannot
    # be imported here, and the fields are unpacked by position.
    parent_id, _generation, path, *_ = unpack_record(parent)
    child = reader.get(keyspace.child_key(parent_id, path))
    if child is None:
        return False
    child_id, _close, _awaited, _asked, _begin, *closed = unpack_record(child)
    # ``closed`` is stored only for a child that its parent has cancelled.
    return child_id == run_id and not closed


def messages(reader: Reader, start: int = 0) -> Iterator[tuple[int, Message]]:
    """Yield ``(number, message)`` for the pending messages from ``start`` on, oldest first."""
    for key, data in reader.scan(keyspace.MESSAGES, keyspace.message_key(start)):
        yield keyspace.number_of(key[_PREFIX_BYTES:]), _decode(data)


def messages_after(reader: Reader, seen: int) -> Iterator[tuple[int, Message]]:
    """Like `messages` from ``seen + 1`` on, but read a few new messages by key, which is cheaper than a scan."""
    numbers = range(seen + 1, last_number(reader) + 1)
    if len(numbers) > READ_BY_KEY_MAX:
        yield from messages(reader, seen + 1)
        return
    for number in numbers:
        if (message := find(reader, number)) is not None:
            yield number, message


def is_pending(reader: Reader, number: int) -> bool:
    """Return whether a message is still in the send queue."""
    return reader.get(keyspace.message_key(number)) is not None


def oldest_number(reader: Reader) -> int:
    """Return the number of the oldest pending message, or the next unused number if the send queue is empty."""
    for key, _ in reader.scan(keyspace.MESSAGES):
        return keyspace.number_of(key[_PREFIX_BYTES:])
    return last_number(reader) + 1


def last_number(reader: Reader) -> int:
    """Return the number of the last message ever posted; 0 if there was none."""
    return keyspace.number_of(reader.get(keyspace.LAST_MESSAGE))


def count(reader: Reader) -> int:
    """Return the number of pending messages."""
    return keyspace.number_of(reader.get(keyspace.count_key("outbox")))


# ------------------------------------------------------------------ the receiver's side
def accept(context: CommandContext, group: int, number: int, low: int) -> bool:
    """Advance the watermark of ``group``; return False if message ``number`` is below it, and so a duplicate.

    ``low`` is the oldest message that was still in the sender's send queue, and becomes the new watermark.
    """
    if low > number:
        raise UsageError(f"message {number} is below {low}, the first that waits where it is from")
    if number < keyspace.number_of(context.txn.get(keyspace.watermark_key(group))):
        return False
    _raise_watermark(context, group, low)
    return True


def record_receipt(txn: Transaction, group: int, number: int) -> bool:
    """Record that a message from ``group`` is handled, until the watermark passes it. Return False if it was before."""
    # Each run that a message has started has a key (group, number, run id), which `_release_runs_of` deletes once the
    # watermark has passed that number. A receipt must last just as long, so it is such a key without an id.
    key = keyspace.started_by_key(group, number, run_id="")
    if txn.get(key) is not None:
        return False
    # The receipt may have been deleted already. But the watermark passes only messages that were handled.
    if number < keyspace.number_of(txn.get(keyspace.watermark_key(group))):
        return False
    txn.put(key, b"")
    return True


def has_receipt(reader: Reader, group: int, number: int) -> bool:
    """Return whether the receipt of a message from ``group`` is stored."""
    return reader.get(keyspace.started_by_key(group, number, run_id="")) is not None


def advance_watermark(context: CommandContext, command: commands.Passed) -> list[Any]:
    """Advance another group's watermark."""
    _raise_watermark(context, command.group, command.low)
    return ok_result()


def _raise_watermark(context: CommandContext, group: int, low: int) -> None:
    """Raise the watermark of ``group`` to ``low``, and release the runs that its earlier messages started."""
    key = keyspace.watermark_key(group)
    if low > keyspace.number_of(context.txn.get(key)):
        context.txn.put(key, keyspace.u64(low))
    _release_runs_of(context, group)


def release_runs(context: CommandContext) -> None:
    """Release more runs whose start messages cannot arrive again. One call may not release all of them."""
    for group in [
        keyspace.number_of(key[_PREFIX_BYTES:]) for key, _ in context.txn.scan(keyspace.WATERMARKS)
    ]:
        _release_runs_of(context, group)


def _release_runs_of(context: CommandContext, group: int) -> None:
    """Release a batch of the runs that messages below the watermark of ``group`` have started; drop such receipts."""
    watermark = keyspace.number_of(context.txn.get(keyspace.watermark_key(group)))
    end = keyspace.started_by_key(group, watermark, run_id="")
    started = islice(context.txn.scan(keyspace.started_by_prefix(group)), RELEASED_AT_ONCE)
    for key, _ in [*takewhile(lambda pair: pair[0] < end, started)]:
        context.txn.delete(key)
        # The key is a prefix (2 bytes), the group (8), the message number (8) and the run id.
        number, run_id = keyspace.number_of(key[10:18]), RunId(key[18:].decode())
        run = runs.find(context.txn, run_id)
        # A receipt has no run. And a run that a later message has joined must wait for that message instead.
        if run is not None and run.start_message == (group, number):
            runs.put(context.txn, run._replace(start_message=()), run)


def with_origin(context: CommandContext, run: Run) -> Run:
    """Return the run with the current message as its ``start_message``, which prevents its purge until its release.

    Call this when a command starts or joins a run. ``context.origin`` is ``(group, number)``, or None if the command
    did not come from a send queue.
    """
    # A run names only one message, the one with the higher (group, number). Of two from the same group, that is the
    # later one, which the watermark passes last.
    if context.origin is None or run.start_message >= context.origin:
        return run
    if run.start_message:
        group, number = run.start_message
        context.txn.delete(keyspace.started_by_key(group, number, run.id))
    context.txn.put(keyspace.started_by_key(*context.origin, run.id), b"")
    return run._replace(start_message=context.origin)
