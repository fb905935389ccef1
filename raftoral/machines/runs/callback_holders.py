"""Accepts the result and the heartbeats of a *callback*, a step that an external system completes with a token.

An order sends a token to a courier, who is then its *holder*. The courier reports the delivery, times out, and reports
it again. An error would suggest that the delivery was not recorded, and a second result must not replace the first. So
a callback is completed only once: repeating the same completion succeeds, and a different one is rejected.

The callback's record is an `Open` (`raftoral.machines.runs.callbacks`). Its ``outcome`` is empty while it is pending,
and then the digest of its completion. Three things complicate a completion:

- The callback's branch may have lost a race. Its ``outcome`` is then `ABANDONED`, and the holder is refused.
- A result must not overtake a signal that was acknowledged earlier. So it may wait outside the history until the run's
  *owner*, the node that executes it, reads it (`raftoral.machines.runs.callback_results`).
- A *retry* gives the run a new history, its next *generation*, while the courier still has the token.
  `callbacks.before_retry` then returns what is remembered about that token, with any result. The retry may *withhold*
  the callback: refuse a result until the earlier steps have ended again.

An *approval* is a callback that a person decides, and its path ends with `DECISION`.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING

from raftoral.codec import VALUE_BYTES_MAX
from raftoral.errors import CorruptionError, UsageError
from raftoral.ids import Millis, Position
from raftoral.machines import keyspace
from raftoral.machines.base import ok_result
from raftoral.machines.context import (
    Refused,
    check_sealed,
    check_size_for,
    unpack_outcome,
)
from raftoral.machines.events import CallbackMarked
from raftoral.machines.records import idle_runs, runs
from raftoral.machines.runs import callback_results, callbacks, mail
from raftoral.machines.runs.appends import append_arrival, append_events
from raftoral.machines.runs.callback_tokens import read_stored
from raftoral.machines.runs.callbacks import ABANDONED, TIMEOUT, Open
from raftoral.replay import history
from raftoral.replay.keys import DECISION

if TYPE_CHECKING:
    from raftoral.kv import Reader
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.machines.retry.outcomes import Outcome


def complete(context: CommandContext, command: commands.CompleteCallback) -> Result:
    """Complete a callback. A duplicate of the same completion changes nothing."""
    run, path, record = _find_by_token(context, command.token)
    # Suppose that the order waits for the delivery or a withdrawal, and the withdrawal has come first but is unread. So
    # that the result cannot overtake it, the result waits like a message (`is_mail`) until the owner reads it. That
    # does not apply to approvals, or to log entries from before the feature.
    is_mail = context.supports("ordered_inlets") and not path.endswith(DECISION)
    # If the run has no other messages, there is nothing to overtake. But that is unknown if the application relays
    # signals from a table in its database (an *outbox*): an earlier one may still be on its way.
    if is_mail and not command.has_outbox:
        is_mail = _has_other_inlets(context.txn, run)
    return complete_step(context, run, path, record, command.value, ok=command.ok, is_mail=is_mail)


def _has_other_inlets(reader: Reader, run: Run) -> bool:
    """Return whether a run can have other messages than this result: from a topic, another callback or a mailbox."""
    # One of these is the callback that is being completed, so two are enough to know.
    opened = [*islice(reader.scan(keyspace.callback_key(run.id, "")), 2)]
    return run.subscribes or len(opened) > 1 or mail.has_had_any(reader, run.id)


def append_unread_results(context: CommandContext, run: Run) -> Run:
    """Append the unread results that no competing message precedes, so that a cancellation does not overtake them.

    Only the owner knows which unread messages compete with a result in a race. So while the run has concurrent
    branches, every older unread message counts as competing.
    """
    results = callback_results.of_run(context.txn, run.id)
    oldest = mail.oldest_unread(context.txn, run) if results else None
    # Without concurrent branches there is no race, so no message competes.
    if oldest is not None and not _has_open_group(context.txn, run):
        oldest = None
    for path, each in results.items():
        # Messages are ordered by (time of arrival, index in the log).
        is_first = oldest is None or (each.at, each.log_index) < oldest
        event = callback_results.event_of(context.txn, run.id, path)
        # After a retry, the callback may not have been opened again yet. Its result then keeps waiting.
        if is_first and event and callbacks.find(context.txn, run.id, path):
            callback_results.remove(context.txn, run.id, path)
            run = append_events(context, run, run, [event])
    return run


def _has_open_group(reader: Reader, run: Run) -> bool:
    """Return whether a run is inside a group of concurrent branches, such as a race."""
    opened = 0
    for data in runs.history(reader, run.id):
        opened += history.is_kind(data, history.BranchesOpened)
        opened -= history.is_kind(data, history.BranchesClosed)
    return opened > 0


def complete_step(
    context: CommandContext,
    run: Run,
    path: str,
    record: Open,
    data: bytes,
    *,
    ok: bool,
    by: str = "",
    is_mail: bool = False,
) -> Result:
    """End a callback with a packed result or failure, unless it has ended with that one.

    ``by`` names the person who has decided an approval. With ``is_mail``, the result enters the history only when the
    run's owner reads it.
    """
    value = unpack_outcome(ok, data, "the result of a callback")
    check_size_for(context.txn, run, data, "the result of a callback")
    # The value must be encrypted exactly if the run is.
    check_sealed(run, value)
    event = history.CallbackEnded(path, ok, value, by)
    try:
        history.check(event)
    except CorruptionError:
        raise UsageError("a failure must be a list of a name, a message and a map") from None
    # The holder repeats the same completion.
    if record.outcome and record.outcome == callbacks.result_digest(ok, value):
        return ok_result("seen")
    _check_pending(context.txn, run, path, record)
    # A retry withholds the callback until the steps that came before its result have ended again.
    earlier = callbacks.before_retry(context.txn, run, path, record.token)
    if earlier and earlier.is_withheld:
        raise _not_reached(run, path)
    callbacks.record_completed(context.txn, run, event)
    if not is_mail:
        append_arrival(context, run, run, event)
        return ok_result("completed")
    accepted = callback_results.Accepted(
        context.log_time, context.index, record.token, callbacks.result_digest(ok, value)
    )
    callback_results.add(context.txn, run.id, path, accepted, history.encode(event, floats=True))
    # Have the owner look at the callback, even if the run has been idle.
    idle_runs.wake(context.txn, run)
    # The last argument says whether the result is a large value.
    context.events.append(CallbackMarked(run.id, path, len(data) > VALUE_BYTES_MAX))
    return ok_result("completed")


def heartbeat(context: CommandContext, command: commands.BeatCallback) -> Result:
    """Record a heartbeat from the token's holder."""
    run, path, record = _find_by_token(context, command.token)
    _check_pending(context.txn, run, path, record)
    callbacks.put(context.txn, run.id, path, replace(record, beaten_at=context.time_of(run)))
    return ok_result("beaten")


def _find_by_token(context: CommandContext, text: str) -> tuple[Run, str, Open]:
    """Return the run, step path and callback that a token identifies; raise `Refused` if there is none."""
    token, digest = read_stored(text)
    run = runs.find(context.txn, token.run_id)
    record = None if run is None else callbacks.find(context.txn, run.id, token.path)
    if run is None:
        raise Refused(
            "unknown_callback",
            f"run {token.run_id} not found; finished runs are deleted after their retention time",
        )
    if earlier := callbacks.before_retry(context.txn, run, token.path, digest):
        # The token is from before a retry. Respond as for a callback that has ended, if its old result still counts.
        if _keeps_old_result(earlier, record):
            ended = Open(
                digest,
                due=Millis(0),
                beat=0,
                beaten_at=Millis(0),
                outcome=callbacks.digest_of(earlier),
            )
            return run, token.path, ended
        # The retried code has yet to open the callback again.
        if record is None and run.live:
            raise _not_reached(run, token.path)
    if record is None or record.token != digest:
        if token.generation < run.generation:
            raise Refused(
                "callback_done",
                f"run {run.id} is in a new generation and no longer waits for this callback",
            )
        raise Refused(
            "unknown_callback",
            f"run {run.id} has no callback with this token; histories show tokens without their "
            "secret, so use the token that the workflow handed out",
        )
    return run, token.path, record


def _keeps_old_result(earlier: Outcome, record: Open | None) -> bool:
    """Return whether a callback has a result from before a retry that still counts.

    ``earlier`` is what the retry has remembered of the callback. ``record`` is None until the code opens it again.
    """
    if not earlier.event:  # The holder had delivered no result.
        return False
    if record is None:
        return True
    # The `carriers` are the steps that hand out the token, if they may be executed again. The courier may then be
    # responding to a new request, so the current record decides. It also does once the callback has ended again.
    return not earlier.carriers and not record.outcome


def _not_reached(run: Run, path: str) -> Refused:
    return Refused(
        "unavailable",
        f"run {run.id} was retried and has not reached callback `{path}` yet; try again",
    )


def _check_pending(reader: Reader, run: Run, path: str, record: Open) -> None:
    """Raise `Refused` with the reason why a callback is over, if it is."""
    name = f"callback `{path}` of run {run.id}"
    if record.outcome not in (b"", ABANDONED):
        why = f"{name} {_how_it_ended(reader, run, path, record)}"
    elif not run.live:
        why = f"run {run.id} has ended and no longer waits for this callback: it is {run.status}"
    elif record.outcome:
        why = (
            f"{name} is no longer awaited: the branch that opened it lost a race, was cancelled "
            "or failed"
        )
    else:
        return
    raise Refused("callback_done", why)


def _how_it_ended(reader: Reader, run: Run, path: str, record: Open) -> str:
    """Describe the end of a callback. The search runs backwards, since that end is usually among the last events."""
    for position in map(Position, reversed(range(run.length))):
        data = runs.event(reader, run, position)
        # Decode only the events of this kind.
        event = history.decode(data) if history.is_kind(data, history.CallbackEnded) else None
        if not isinstance(event, history.CallbackEnded) or event.path != path:
            continue
        if event.ok:
            break
        # A holder can report a failure named "Timeout" too. It was a real timeout only if one was due when the event
        # was appended. A failure is a list that starts with its name.
        expired = record.overdue(runs.settled_at(reader, run, position))
        if not (expired and isinstance(event.value, list) and event.value[0] == expired):
            return "was already completed with a failure"
        what = "a result" if expired == TIMEOUT else "a heartbeat"
        return f"has timed out: it did not receive {what} in time"
    return "was already completed"
