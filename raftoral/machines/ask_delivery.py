"""Delivers an *ask* in its target's Raft group, or withdraws it, and replies to the sender.

An ask is a step by which one run signals, updates, cancels or awaits another. `raftoral.machines.asks.asks` is the
sender's side. Its group resends each numbered message until it is handled, so a copy can arrive late:

    10:00:00   Message 41: order-7 signals stock-3, which does not exist. The reply fails the step.
    10:00:01   A user starts stock-3.
    10:00:02   A copy of message 41 arrives. It must not take effect, since its step has failed.

A run remembers the ids of its signals, but that does not help here: stock-3 has never seen this one. So the group
stores a *receipt* for the number of each message that it has handled, and ignores a message that has one. The ids cover
the other kind of duplicate: after a retry or a recovery, the same step sends its ask again under a new number.

A signal or a cancellation gets its reply at once. An update, or an ask for a live run's result, leaves a *waiter*,
which gets the reply later (`raftoral.machines.asks.waiters`). If the sender's step is cancelled first, it sends a
*withdrawal*, a message that takes the ask back.

`deliver` runs in the target's group. The three functions before it build the command that an ask carries.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeAlias

from raftoral.codec import pack
from raftoral.errors import InvalidInput, UsageError
from raftoral.machines import commands, send_queue
from raftoral.machines.asks import waiters
from raftoral.machines.asks.waiters import Waiter
from raftoral.machines.base import (
    is_refused,
    ok_result,
    refusal_code,
    refusal_message,
    refused_result,
)
from raftoral.machines.context import Refused, check_slot, unpack_value
from raftoral.machines.records import purged_runs, runs
from raftoral.machines.runs import mail, signal_mail, update_mail
from raftoral.machines.topics import subscriptions
from raftoral.replay import history
from raftoral.replay.asks import DELIVERY_ERRORS
from raftoral.replay.history import AttemptOutcome

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext

Apply: TypeAlias = "Callable[[CommandContext, bytes], Result]"
"""Applies a nested command atomically, and returns its result or its refusal."""

_PACKED_NONE: Final = pack(None)
_TEMPORARY: Final = ("unavailable", "codec_failed")
"""The codes of refusals after which the same message may still succeed."""
_ERROR_NAMES: Final = {kind.code: name for name, kind in DELIVERY_ERRORS.items()}
"""For the code of a refusal, the name of the error with which the sender's step fails."""
# The commands that an ask may wrap, by its verb. The verb "result" wraps none.
_COMMANDS: Final = {
    "signal": (commands.Signal, commands.SignalWithStart),
    "update": (commands.Update, commands.UpdateWithStart),
    "cancel": (commands.Cancel,),
}
_OF_TOPICS: Final = (commands.AddSubscriber, commands.RemoveSubscriber)
"""A subscription to a topic travels as an ask too. Its target is the built-in run that keeps the topic's events."""


def command_for(
    request: history.RunAsked, payload: bytes, start: commands.StartRun | None
) -> bytes:
    """Return the command that delivers a signal or an update, given its validated ``payload``.

    The leader of the sender's group calls this before it sends the ask. With ``start``, the command first starts a
    target that is absent. That start is ``pinned`` if the sender's code has chosen a version.
    """
    message = runs.check_known_id(request.target), request.name, request.id, payload
    if request.verb == "signal":
        if start is None:
            # With ``ordered``, the signal is ordered among the run's other messages by its arrival.
            return commands.Signal(*message, ordered=True).encode()
        return commands.SignalWithStart(
            *message, start.encode(), pinned=bool(request.version)
        ).encode()
    # The target refuses an update whose id it knows with another ``sent``, which is usually a digest of the payload.
    # Passing the id instead makes a repeated ask count as the same update, even if its payload differs.
    sent = request.id.encode()
    if start is None:
        return commands.Update(*message, sent).encode()
    return commands.UpdateWithStart(
        *message, start.encode(), pinned=bool(request.version), sent=sent
    ).encode()


def subscription_command(
    ask: commands.AskRun, since: object, start: commands.StartRun | None
) -> bytes:
    """Return the command that subscribes the sender to a topic, or that unsubscribes it if ``start`` is None.

    ``start`` starts the topic's run if that is absent. ``since`` is the ask's decrypted payload: the time from which on
    the subscriber wants events.
    """
    if start is None:
        return commands.RemoveSubscriber(ask.run_id, ask.sender).encode()
    # A subscriber may request its existing subscription again. No step waits for such a *renewal*, so it has a fixed
    # path in place of a step's.
    is_renewal = ask.path == subscriptions.RENEWAL_PATH
    since_ms = max(0, since) if type(since) is int else 0
    return commands.AddSubscriber(
        ask.run_id, ask.sender, since_ms, ask.encrypted, start.encode(), is_renewal
    ).encode()


def cancel_command(ask: commands.AskRun, reason: str) -> commands.Cancel:
    """Return the command that delivers a cancellation."""
    return commands.Cancel(ask.run_id, reason or f"run {ask.sender} cancelled it", ask.id)


def deliver(context: CommandContext, ask: commands.AskRun, apply: Apply) -> Result:
    """Apply an ask or its withdrawal.

    A permanent failure is posted to the sender as the ask's reply, and the message counts as handled. A temporary one,
    such as a full mailbox, raises `Refused`, so that the message comes again.
    """
    if context.origin is None or ask.verb not in history.ASK_VERBS:
        raise UsageError("an ask comes from an outbox, and has a verb")
    # The sending group, and the number of this message in that group's send queue. A withdrawal is a message of its
    # own, and ``ask.withdraws`` is then the number of the ask that it takes back.
    group, number = context.origin
    ask_number = ask.withdraws or number
    # `check_slot` raises if the target's id belongs to another group, or if this group has passed it on (`fenced`).
    try:
        check_slot(context.txn, ask.run_id, fenced=True)
    except Refused:
        # Suppose that this group has handled message 41, and then the target's id has passed to a newly added group.
        # Refusing a copy of 41 would send it to that group, where it would take effect again. A withdrawal of 41 must
        # be handled here too. So refuse only if the ask has no receipt here.
        if not send_queue.has_receipt(context.txn, group, ask_number):
            raise
    # A copy of a message that was handled before.
    if not send_queue.record_receipt(context.txn, group, number):
        return ok_result("seen")
    # Who gets the reply. This is stored only if the reply has to wait.
    waiter = Waiter(
        ask.run_id,
        ask.verb,
        ask.id,
        ask.sender,
        ask.path,
        ask.encrypted,
        number=ask_number,
    )
    if ask.withdraws:
        _withdraw(context, waiter, group, apply, awaits=ask.awaits)
    elif _follow_earlier(context, waiter, apply):
        pass  # The same step has sent this ask before, under another number.
    elif ask.failure:
        # The sender's leader has found the payload invalid, and has sent the packed error instead of a command. It goes
        # back as the reply. Unpacking it only checks that it is well-formed.
        unpack_value(ask.failure)
        waiters.reply(
            context, waiter, ok=False, value=ask.failure, outcome=AttemptOutcome.NOT_STARTED
        )
    elif ask.verb == "result":
        _await_end(context, waiter)
    # The usual case: apply the signal, update or cancellation that the ask wraps.
    elif isinstance(command := commands.decode(ask.command), _COMMANDS[ask.verb]):
        _conclude(context, waiter, apply(context, ask.command))
    elif isinstance(command, _OF_TOPICS) and ask.verb == "signal":
        result = apply(context, ask.command)
        if is_refused(result) and refusal_code(result) not in _TEMPORARY:
            # A topic has refused a subscription. With `InvalidInput` the subscriber stops until an operator acts. Any
            # other code would fail the run, and undo its earlier steps.
            result = refused_result(InvalidInput.code, refusal_message(result))
        _conclude(context, waiter, result)
    else:
        raise UsageError(f"this command delivers no {ask.verb}")
    return ok_result("asked")


def _follow_earlier(context: CommandContext, waiter: Waiter, apply: Apply) -> bool:
    """If the target already has a signal or update with this ask's id, reply with its outcome and return True."""
    if waiter.verb == "signal" and mail.SIGNAL.find(context.txn, waiter.target, waiter.id):
        waiters.reply(context, waiter, ok=True, value=_PACKED_NONE)
        return True
    if waiter.verb == "update" and (
        seen := mail.UPDATE.find(context.txn, waiter.target, waiter.id)
    ):
        # A duplicate of an update changes nothing, so it needs no payload. `_conclude` then replies with the stored
        # response, or leaves a waiter if there is none yet.
        duplicate = commands.Update(
            waiter.target, seen.name, waiter.id, payload=_PACKED_NONE, sent=waiter.id.encode()
        )
        _conclude(context, waiter, apply(context, duplicate.encode()))
        return True
    return False


def _conclude(context: CommandContext, waiter: Waiter, result: Result) -> None:
    """Reply to an ask or store its waiter, given the result of the command that delivered it."""
    if is_refused(result):
        code, message = refusal_code(result), refusal_message(result)
        if code in _TEMPORARY or mail.is_mailbox_full(result):
            raise Refused("unavailable", message)
        waiters.fail(context, waiter, _ERROR_NAMES.get(code, "InvalidInput"), message)
    elif waiter.verb != "update":
        # Suppose that a cart's timer has just fired, and the run is about to complete without reading this signal. The
        # signal is marked, so that its sender can be told that it came too late. But this sender is told of a success
        # here, which must stay true, so clear the mark.
        if signal_mail.is_after_timer(result):
            signal_mail.acknowledge_signal(context.txn, waiter.target, waiter.id)
        waiters.reply(context, waiter, ok=True, value=_PACKED_NONE)
    else:
        # An update. It may already have its response, if this ask is a duplicate.
        waiters.add(context.txn, waiter)
        update_mail.reply_to_waiter(context, waiter.target, waiter.id)


def _await_end(context: CommandContext, waiter: Waiter) -> None:
    """Reply with the target's result if it has ended, or with an error if it is missing. Otherwise store a waiter."""
    run = runs.find(context.txn, waiter.target)
    if run is None:
        code, message = purged_runs.missing_run_error(context.txn, waiter.target)
        waiters.fail(context, waiter, _ERROR_NAMES[code], message)
    elif run.live:
        # A signal may be waiting to start a new run under this id, once the present one completes. An ask from before
        # that signal gets the present run's result, and a later one the new run's. The log index tells them apart.
        waiters.add(context.txn, waiter._replace(log_index=context.index))
    else:
        end = history.decode(runs.last_event(context.txn, run))
        assert isinstance(end, history.RunEnded), "the history of an ended run lacks RunEnded"
        waiters.reply_with_end(context, waiter, end)


def _withdraw(
    context: CommandContext, waiter: Waiter, group: int, apply: Apply, *, awaits: bool
) -> None:
    """Take back an update that its target has not read yet, or stop waiting for a result.

    The sender's step was cancelled. ``waiter.number`` is the message of the original ask. With ``awaits``, the sender
    still needs a reply: the response if the update was read, and otherwise `Cancelled`.
    """
    stored = waiters.find(context.txn, waiter.target, waiter.id)
    # The withdrawal can arrive before its ask, which a full mailbox may have delayed. Storing the ask's receipt now
    # makes the group ignore that ask when it comes.
    has_overtaken_ask = send_queue.record_receipt(context.txn, group, waiter.number)
    if stored is not None and stored.number > waiter.number:
        return  # The sender was retried, and has asked again.
    # An ask that was overtaken has not been delivered. But before a retry, the same step may have delivered it under
    # another message number, and `_follow_earlier` then replies for that one.
    never_arrived = has_overtaken_ask and not _follow_earlier(context, waiter, apply)
    is_withdrawn = never_arrived or update_mail.withdraw_update(context, waiter.target, waiter.id)
    # If the sender awaits a reply and the update was already read, the waiter stays until the response.
    if not awaits:
        waiters.remove(context.txn, waiter)
    elif is_withdrawn:
        waiters.fail(context, waiter, "Cancelled", "the update was withdrawn before it was read")
