"""Callbacks: steps that an external system completes by presenting a token.

An order opens a callback, and sends its token to a courier, who is then the token's *holder*. The run's *owner* is the
node that executes it. Both send commands to the run's Raft group:

    owner     CallbackOpened      `open_callback` stores an `Open` record
    holder    BeatCallback        a heartbeat, if the callback has a heartbeat timeout
    holder    CompleteCallback    the result is accepted, or else
    owner     CallbackEnded       `time_out` fails the step, once the group's clock agrees

This file has the record and the owner's commands. `raftoral.machines.runs.callback_holders` has the holder's.

A run gets a new history when it is retried or restarts, and its *generation* is the number of that history.

Three things complicate a callback:

- If the callback's branch has lost a race, the code can no longer read a result. The owner marks the callback as
  *abandoned*, so that the courier gets a refusal, and not a false success.
- A result must not overtake a signal that was acknowledged earlier. So it may wait outside the history until the owner
  reads it (`raftoral.machines.runs.callback_results`).
- A retry may drop a callback's events while the courier still has the token. `raftoral.machines.retry.outcomes` then
  remembers the token and any result, and may *withhold* the callback: refuse a result until the earlier steps have
  ended again.

An approval is a callback whose path ends with `DECISION`. It is also listed in an inbox for the people who decide
(`raftoral.machines.records.approvals`).
"""

from __future__ import annotations

from dataclasses import astuple, dataclass, replace
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import normalize_packed, pack_record, unpack_record
from raftoral.errors import UsageError
from raftoral.machines import keyspace
from raftoral.machines.asks import asks
from raftoral.machines.base import ok_result, refused_result
from raftoral.machines.children import children
from raftoral.machines.context import (
    Refused,
)
from raftoral.machines.events import CallbackMarked
from raftoral.machines.records import approvals, runs, stored_tokens
from raftoral.machines.retry import outcomes
from raftoral.machines.runs import callback_results
from raftoral.machines.runs.callback_tokens import read_stored
from raftoral.replay import history
from raftoral.replay.keys import DECISION, REQUEST
from raftoral.replay.stored_failures import failure_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftoral.ids import Millis, RunId
    from raftoral.kv import Reader, Transaction
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.replay.history import CallbackEnded, CallbackOpened, Event
    from raftoral.values import Value

TIMEOUT, HEARTBEAT_TIMEOUT = "Timeout", "HeartbeatTimeout"
"""The names of the only failures with which an owner may end a callback."""

ABANDONED: Final = b"abandoned"
"""The `Open.outcome` of a callback whose result the code cannot read. It is not part of the history."""


# ------------------------------------------------------------------ records
@dataclass(frozen=True, slots=True)
class Open:
    """The stored state of a callback that has been opened, whether it is pending or completed.

    - ``token``: the SHA-256 of its token.
    - ``due``, ``beat``: its deadline and its heartbeat timeout; 0 means none.
    - ``beaten_at``: the time of the last heartbeat.
    - ``outcome``: the digest of its completion, `ABANDONED`, or empty while it is pending.
    """

    token: bytes
    due: Millis
    beat: int
    beaten_at: Millis
    outcome: bytes = b""

    def overdue(self, now: Millis) -> str:
        """Return the name of the timeout that has expired at ``now``, or an empty string."""
        heartbeat_due = self.beaten_at + self.beat if self.beat else None
        return overdue(self.due or None, heartbeat_due, now)


def overdue(due: int | None, heartbeat_due: int | None, now: Millis) -> str:
    """Return the name of the timeout that has expired at ``now``, or an empty string. `TIMEOUT` has precedence.

    The owner and the group must both use this rule: the group refuses a failure with any other name.
    """
    if due is not None and now >= due:
        return TIMEOUT
    if heartbeat_due is not None and now >= heartbeat_due:
        return HEARTBEAT_TIMEOUT
    return ""


def find(reader: Reader, run_id: RunId, path: str) -> Open | None:
    """Return a step's callback, pending or completed; None if it was never opened."""
    data = reader.get(keyspace.callback_key(run_id, path))
    return None if data is None else Open(*unpack_record(data))


def put(txn: Transaction, run_id: RunId, path: str, record: Open) -> None:
    """Store a step's callback."""
    txn.put(keyspace.callback_key(run_id, path), pack_record(astuple(record)))


def _mark(txn: Transaction, run_id: RunId, path: str, record: Open) -> None:
    """Store a callback that has become abandoned, or pending again."""
    put(txn, run_id, path, record)
    if path.endswith(DECISION):
        approvals.set_state(
            txn, run_id, record.token, approvals.WITHDRAWN if record.outcome else approvals.OPEN
        )


def _close(txn: Transaction, run_id: RunId, event: CallbackEnded, record: Open) -> None:
    """Store a callback that has ended with ``event``."""
    put(txn, run_id, event.path, record)
    if event.path.endswith(DECISION):
        approvals.set_state(
            txn, run_id, record.token, approvals.DECIDED if event.ok else approvals.TIMED_OUT
        )


def record_request(context: CommandContext, run: Run, event: history.CellSet) -> None:
    """Add an approval to the inbox. ``event`` publishes what it asks for, and follows the opening of its callback."""
    path = event.path.removesuffix(REQUEST) + DECISION
    # `supports` is false for a log entry from before the cluster had that feature. Such an entry must have the effect
    # that it had then, or replicas would differ.
    if context.supports("approvals") and (callback := find(context.txn, run.id, path)):
        tag = approvals.tag_of(callback.token)
        # 0 means no deadline. Adding the offset converts a time in the run's history to the timestamp of a log entry.
        due = callback.due and callback.due + run.clock_offset
        # Nobody can decide an approval before it is listed. So if the callback has ended already, it has timed out.
        has_ended = callback.outcome not in (b"", ABANDONED)
        state = approvals.TIMED_OUT if has_ended else approvals.OPEN
        record = approvals.Record(tag, path, run.name, run.generation, context.now, due, state)
        approvals.add(context.txn, run, record, event)


def result_digest(ok: bool, value: Value) -> bytes:
    """Return what identifies the result or the failure of a callback."""
    return sha256(normalize_packed(history.pack_pair(ok, value))).digest()


def record_opened(context: CommandContext, run: Run, event: CallbackOpened) -> None:
    """Store the record for a `CallbackOpened` event."""
    record = Open(stored_tokens.digest(event.token), event.due, event.beat, context.time_of(run))
    # Suppose that a result was accepted but not yet read, and then the run was retried, and opens the callback again.
    # With the same token, the result counts. With another token, it is discarded, and a note says so.
    if accepted := callback_results.find(context.txn, run.id, event.path):
        if accepted.token == record.token:
            record = replace(record, outcome=accepted.outcome)
        else:
            callback_results.set_aside(context, run, event.path)
    put(context.txn, run.id, event.path, record)


def record_completed(txn: Transaction, run: Run, event: CallbackEnded) -> None:
    """Store the digest of a callback's completion, so that a duplicate can be recognized."""
    record = find(txn, run.id, event.path)
    if record is not None:
        _close(txn, run.id, event, replace(record, outcome=result_digest(event.ok, event.value)))


def still_abandoned(reader: Reader, run: Run, kept: Sequence[Event]) -> list[str]:
    """Return the paths of the callbacks that stay abandoned after a retry, which keeps the events ``kept``.

    A callback that has lost a race stays abandoned if the end of that race, its `BranchesClosed`, is kept.
    """
    # The paths inside a group of branches start with `group/`, or with `group[` in a fan-out.
    closed = tuple(
        event.path + separator
        for event in kept
        if isinstance(event, history.BranchesClosed)
        for separator in "[/"
    )
    opened = (event.path for event in kept if isinstance(event, history.CallbackOpened))
    return [
        path
        for path in opened
        if (record := find(reader, run.id, path))
        and record.outcome == ABANDONED
        and path.startswith(closed)
    ]


def restore_marks(txn: Transaction, run: Run, paths: Iterable[str]) -> None:
    """Mark the callbacks from `still_abandoned` again, after a retry has rebuilt their records as pending.

    Their holders are thus refused even before the run has an owner again.
    """
    for path in paths:
        if (record := find(txn, run.id, path)) and not record.outcome:
            _mark(txn, run.id, path, replace(record, outcome=ABANDONED))


# ------------------------------------------------------------------ commands from the owner
def open_callback(context: CommandContext, run: Run, event: CallbackOpened) -> None:
    """Open a callback, after checking that the token belongs to this step, or did before a retry."""
    token, digest = read_stored(event.token)
    is_new = (token.run_id, token.generation, token.path) == (run.id, run.generation, event.path)
    if not (is_new or before_retry(context.txn, run, event.path, digest)):
        raise UsageError(f"the token of `{event.path}` belongs to another step")
    if find(context.txn, run.id, event.path) is not None:
        raise UsageError(f"the callback `{event.path}` was opened before")
    record_opened(context, run, event)


def before_retry(reader: Reader, run: Run, path: str, token: bytes) -> outcomes.Outcome | None:
    """Return what a retry has recorded about a callback, if its token has the SHA-256 ``token``."""
    # The record has the callback's ``token``, and in ``event`` its encoded end if it had one.
    outcome = outcomes.find(reader, run, path, outcomes.CALLBACK) if run.retried else None
    return outcome if outcome and stored_tokens.digest(outcome.token) == token else None


def digest_of(outcome: outcomes.Outcome) -> bytes:
    """Return the `result_digest` of the end that a retry has recorded for a callback."""
    event = history.decode(outcome.event)
    assert isinstance(event, history.CallbackEnded), "the outcome of a callback is its end"
    return result_digest(event.ok, event.value)


def end(context: CommandContext, run: Run, event: CallbackEnded) -> None:
    """Apply a `CallbackEnded` that the run's owner proposes. It is valid in one of three cases."""
    record = find(context.txn, run.id, event.path)
    # 1. The holder's result waits outside the history, and the owner has now read it.
    if record and (accepted := callback_results.find(context.txn, run.id, event.path)):
        is_same = result_digest(event.ok, event.value) == accepted.outcome
        # Any other end, such as a timeout that the owner has proposed meanwhile, comes too late.
        if not (is_same or _is_sealed_result(context.txn, run, event)):
            raise Refused("stale", "a result arrived first")
        callback_results.remove(context.txn, run.id, event.path)
        return
    # 2. The callback had ended before a retry (`outcome.event`). The retried run has reopened it, and repeats that end.
    outcome = record and before_retry(context.txn, run, event.path, record.token)
    has_no_result = record and record.outcome in (b"", ABANDONED)
    if record and has_no_result and outcome and outcome.event:
        _close(context.txn, run.id, event, replace(record, outcome=digest_of(outcome)))
    # 3. It has timed out.
    else:
        time_out(context, run, event)


def _is_sealed_result(reader: Reader, run: Run, event: CallbackEnded) -> bool:
    """Return whether ``event`` can be the encrypted form of a plain result from before the run became encrypted.

    Suppose that a result is accepted in plain form, and the run is then switched to encryption (``was_plain``). The
    owner reads the result, and proposes it *sealed*, that is encrypted, so the digests differ. The group cannot decrypt
    it, so it compares only success or failure, and the name of a failure.
    """
    data = callback_results.event_of(reader, run.id, event.path) if run.was_plain else None
    stored: Any = data and history.decode(data)
    if not stored or history.sealed_in(stored.value) is not None or stored.ok != event.ok:
        return False
    return event.ok or failure_name(stored.value) == failure_name(event.value)


def outcome_of(reader: Reader, run: Run, stored_token: str) -> bytes:
    """Return the `result_digest` with which the callback of a token has ended, also before a retry; or no bytes."""
    token, digest = read_stored(stored_token)
    if (outcome := before_retry(reader, run, token.path, digest)) and outcome.event:
        return digest_of(outcome)
    record = find(reader, run.id, token.path)
    return record.outcome if record and record.token == digest else b""


def time_out(context: CommandContext, run: Run, event: CallbackEnded) -> None:
    """Fail a callback with a timeout, after checking on the group's clock that it has expired."""
    record = find(context.txn, run.id, event.path)
    if record is None or record.outcome:
        raise Refused("stale", f"no callback `{event.path}` waits")
    match event.value:
        # A failure is `[name, message, details]`.
        case [str(name), str(), dict()] if not event.ok and name in (TIMEOUT, HEARTBEAT_TIMEOUT):
            if record.overdue(context.time_of(run)) != name:
                raise Refused("early", f"callback `{event.path}` is not due for {name}")
        case _:
            raise UsageError("an owner completes a callback only because its time is up")
    record_completed(context.txn, run, event)


def mark(context: CommandContext, command: commands.MarkCallback) -> Result:
    """Mark a pending callback as abandoned, so that its holder is refused, or remove that mark.

    The owner sends the same command whenever the code no longer wants a step that is completed from outside, or wants
    it again. So this also serves children, and updates to other runs.
    """
    run = runs.find(context.txn, command.run_id)
    # The epoch is a fencing token that rises with each new owner, so a former owner's command is refused.
    if run is None or not run.live or run.epoch != command.epoch:
        return refused_result("stale", "the run has another owner")
    is_wanted_after_retry = run.retried and not command.abandoned
    # The step is a child that had lost a race before the retry, and so was not started again. Now it must start.
    if is_wanted_after_retry and children.start_withheld(context, run, command.path):
        context.events.append(CallbackMarked(run.id, command.path))
        return ok_result("marked")
    # The step is a callback that the retry has withheld. It may now accept a result.
    if is_wanted_after_retry and outcomes.release_callback(context.txn, run, command.path):
        context.events.append(CallbackMarked(run.id, command.path))
    # The step may be an update that was sent to another run. That is taken back if it is still unread.
    if command.abandoned:
        asks.withdraw(context, run, command.path)
    record = find(context.txn, run.id, command.path)
    # Only a pending callback can become abandoned, and the reverse. One that has ended stays as it is.
    old, new = (b"", ABANDONED) if command.abandoned else (ABANDONED, b"")
    if record is None or record.outcome != old:
        return ok_result("unchanged")
    # Heartbeats are refused while it is marked, so that time does not count as silence.
    _mark(
        context.txn,
        run.id,
        command.path,
        replace(record, outcome=new, beaten_at=context.time_of(run)),
    )
    context.events.append(CallbackMarked(run.id, command.path))
    return ok_result("marked")
