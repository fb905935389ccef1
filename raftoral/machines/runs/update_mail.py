"""Accepts each update for a run once, and keeps its response.

An *update* is a message that the workflow responds to. A client sends `add_item` to a cart, times out, and sends it
again with the same id. Handling it again would add the item twice, and a mere acknowledgement would not give the client
its response. So the record of the update's id, called ``seen`` below, keeps the outcome, and `update` returns that to a
duplicate. These fields of the record say how far the update has got:

    none of them    it waits in its *mailbox* (`raftoral.machines.runs.mail`)
    accepted        the code has received it, and responds later (`raftoral.machines.runs.open_updates`)
    ok, response    it has a response, or a refusal if ``ok`` is False
    unanswered      it was accepted, but gets no response, for this reason
    outlived        the run ended without receiving it, and was then retried or restarted

A *retry* continues an ended run from an earlier point. An update that was refused stays refused after a retry.

An id that is reused with another name or payload is refused. An update *with start* starts its run if necessary. The
sender may also be a step of another run, a *waiter*: it is sent the outcome, and may withdraw an unread update.

A *live* run has not ended. The cluster's *format* is the version of what its nodes may write.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING

from raftoral.codec import (
    Encoded,
    normalize_packed,
    pack,
    unpack,
    unpack_unless_long,
)
from raftoral.machines import keyspace, results
from raftoral.machines.asks import waiters
from raftoral.machines.base import ok_result
from raftoral.machines.context import (
    Refused,
    get_run,
    kept_packed,
    unpack_canonical,
)
from raftoral.machines.events import Answered, Signalled, Warned
from raftoral.machines.records import runs
from raftoral.machines.runs import mail
from raftoral.machines.runs.mail import UPDATE, MessageRecord
from raftoral.replay.history import EVENT_BYTES_MAX, AttemptOutcome

if TYPE_CHECKING:
    from raftoral.ids import RunId
    from raftoral.kv import Reader, Transaction
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.replay.history import UpdateAccepted, UpdateAnswered
    from raftoral.values import Value


def update(context: CommandContext, command: commands.Update) -> Result:
    """Add an update to its mailbox. For a duplicate, return its outcome if it has one."""
    run = get_run(context, command.run_id)
    seen = UPDATE.find(context.txn, run.id, command.update_id)
    if seen is None:
        # `deliver` replaces the number with the update's position in its mailbox.
        seen = MessageRecord(command.name, number=0)
        # `sent` is a digest of the payload as its caller sent it. The commands of early releases have none.
        if command.sent:
            seen = seen._replace(
                log_index=context.index, digests=_payload_digests(context, command)
            )
        mail.deliver(context, run, UPDATE, seen, command.update_id, command.payload)
        return ok_result("delivered")
    _check_same_update(context, run, seen, command)
    if seen.outlived:
        raise Refused("run_ended", outlived_message(run.id, command.update_id))
    response = _stored_response(context.txn, run, command.update_id)
    if response is not None:
        ok, data = response
        # A command's result must fit into one network message. So the caller reads a large response from the state.
        if len(data) > EVENT_BYTES_MAX:
            return ok_result("seen")
        return ok_result(*results.Updated("answered", ok, data))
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
    return seen.with_start or _was_received(seen)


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
    seen = MessageRecord(
        command.name,
        number=0,
        log_index=context.index,
        digests=_payload_digests(context, command),
        with_start=True,
    )
    # With `bounded`, a full mailbox refuses the update.
    mail.deliver(context, run, UPDATE, seen, update_id, command.payload, bounded=bounded)


def _was_received(seen: MessageRecord) -> bool:
    """Return whether the workflow has ever responded to an update, refused it, or accepted it to respond later."""
    return seen.ok is not None or bool(seen.accepted)


def _check_same_update(
    context: CommandContext,
    run: Run,
    seen: MessageRecord,
    command: commands.Update | commands.UpdateWithStart,
) -> None:
    """Raise `Refused` if an update's id was already used with another name or payload."""
    mail.check_name(run, UPDATE, command.update_id, seen, command.name)
    if seen.digests and set(seen.digests).isdisjoint(_payload_digests(context, command)):
        raise Refused(
            "run_conflict",
            f"run {run.id} already has an update {seen.name} with the id {command.update_id} and another "
            "payload; use a new id for a new update",
        )


def _payload_digests(
    context: CommandContext, command: commands.Update | commands.UpdateWithStart
) -> list[bytes]:
    """Return the digests of an update's payload as it was sent, and as it is stored. A duplicate has one of them.

    One would not do. Validation may fill in a random default, so one request can be stored in two ways. And two clients
    may spell one value differently.
    """
    # Raise if the payload is no valid value. It is decoded for that, unless `kept_packed` accepts its bytes.
    if kept_packed(context, command.payload) is None:
        unpack_canonical(command.payload, f"the payload of a {UPDATE.noun}")
    return [command.sent, payload_digest(command.payload)]


def payload_digest(data: bytes) -> bytes:
    """Return a digest of a packed value that ignores type tags and the random part of a ciphertext."""
    return blake2b(normalize_packed(data), digest_size=16).digest()


def receive_update(
    context: CommandContext, run: Run, event: UpdateAnswered | UpdateAccepted
) -> MessageRecord:
    """Remove a received update from its mailbox and return its record; refuse unless it is the oldest."""
    return mail.remove_oldest(context.txn, run, UPDATE, event.update_id, event.value)


def respond_to_update(context: CommandContext, run: Run, event: UpdateAnswered) -> None:
    """Remove a handled update, which must be the oldest in its mailbox, and store its response."""
    seen = receive_update(context, run, event)
    store_response(context, run, event.update_id, seen, event.ok, event.answer)


def store_response(
    context: CommandContext, run: Run, update_id: str, seen: MessageRecord, ok: bool, value: Value
) -> None:
    """Store the response to an update (``ok``) or its refusal, unless it has got one before the run was retried."""
    # A long value may still be in its packed form, `Encoded`.
    packed: object = value
    data = (
        packed.data
        if type(packed) is Encoded
        else pack(value, floats=True, bytes_max=EVENT_BYTES_MAX)
    )
    # Suppose that the code accepted this update and responded, and that the run was then retried and responds again.
    # The first response stays, since the sender may have acted on it. Only warn if the new one differs.
    earlier = seen.response if seen.accepted else None
    if earlier is None:
        conclude_update(context, run, update_id, seen._replace(ok=ok, response=data, unanswered=""))
    elif ok != seen.ok or (ok and payload_digest(data) != payload_digest(earlier)):
        text = (
            f"update {seen.name} ({update_id}) has another outcome after the retry, but its sender "
            f"keeps the earlier {'response' if seen.ok else 'refusal'}"
        )
        context.events.append(Warned(run.id, text))


def conclude_update(context: CommandContext, run: Run, update_id: str, seen: MessageRecord) -> None:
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


def withdraw_update(context: CommandContext, run_id: RunId, update_id: str) -> bool:
    """Remove an update and free its id, unless the run has ever received it. Return whether it was removed."""
    seen = UPDATE.find(context.txn, run_id, update_id)
    if seen is None or _was_received(seen):
        return False
    context.txn.delete(UPDATE.mail_key(run_id, seen.name, seen.number))
    context.txn.delete(UPDATE.seen_key(run_id, update_id))
    context.events.append(Signalled(run_id, seen.name))
    return True


def refuse_updates(txn: Transaction, run_id: RunId, *, of_any_format: bool) -> None:
    """Remove the updates that an ended run never received, because their senders got `RunEnded`.

    Updates stored before format 4 stay in their mailboxes, unless ``of_any_format`` is set.
    """
    for update_id, seen in [*UPDATE.pending(txn, run_id)]:
        # An update that was received is back in its mailbox because an earlier retry has put it there. It stays.
        if _was_received(seen):
            continue
        is_before_format_4 = not seen.log_index
        if of_any_format or not is_before_format_4:
            txn.delete(UPDATE.mail_key(run_id, seen.name, seen.number))
            UPDATE.put(txn, run_id, update_id, seen._replace(outlived=True))


def is_unread_update(reader: Reader, run_id: RunId, seen: MessageRecord) -> bool:
    """Return whether an update is in its mailbox."""
    return reader.get(UPDATE.mail_key(run_id, seen.name, seen.number)) is not None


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


def unanswered_message(run_id: RunId, update_id: str, seen: MessageRecord) -> str:
    """Return the message of `Unanswered`."""
    return (
        f"run {run_id} accepted update {seen.name} ({update_id}) and may have done a part of its work, "
        f"but did not respond: {seen.unanswered}"
    )


def answer_of(reader: Reader, run_id: RunId, update_id: str) -> tuple[bool, Value] | None:
    """Return ``(accepted, response or failure)`` for an update; None while it has no response.

    A response becomes visible only once the checkpoints that result from the update are committed. A long one
    stays `Encoded`.
    """
    run = runs.find(reader, run_id)
    response = None if run is None else _stored_response(reader, run, update_id)
    if response is None:
        return None
    ok, data = response
    return ok, unpack_unless_long(data) if ok else unpack(data)


def _stored_response(reader: Reader, run: Run, update_id: str) -> tuple[bool, bytes] | None:
    """Return an update's ``ok``, and its packed response or refusal; None while its sender must wait."""
    seen = UPDATE.find(reader, run.id, update_id)
    # `catching_up` names an update whose checkpoints, the variables that the workflow publishes, are not committed yet.
    # A sender that reads them after the response must see the new values.
    if seen is None or seen.response is None or run.catching_up == update_id:
        return None
    return bool(seen.ok), seen.response
