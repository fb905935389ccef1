"""Callbacks: steps that an external system completes by presenting a token.

An order opens a callback, and sends its token to a courier, who is then the token's *holder*. The run's *owner* is the
node that executes it. The functions here apply the commands of both to the Raft group's state:

    owner     CallbackOpened      `open_callback` stores an `Open` record
    holder    BeatCallback        `heartbeat`, if the callback has a heartbeat timeout
    holder    CompleteCallback    `complete` accepts the result, or else
    owner     CallbackEnded       `time_out` fails the step, once the group's clock agrees

A token identifies its run and step and contains a secret, so its holder can complete that step and no other. A callback
is completed only once: repeating the same completion succeeds, and a different one is rejected.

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

from base64 import b32decode, b32encode
from binascii import Error as Base32Error
from dataclasses import astuple, dataclass, replace
from hashlib import sha256
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import VALUE_BYTES_MAX, normalize_packed, pack_record, unpack_record
from raftoral.errors import CorruptionError, UsageError
from raftoral.ids import Millis, Position, RunId
from raftoral.machines import keyspace
from raftoral.machines.asks import asks
from raftoral.machines.base import ok_result, refused_result
from raftoral.machines.children import children
from raftoral.machines.context import (
    Refused,
    check_sealed,
    check_size_for,
    unpack_outcome,
)
from raftoral.machines.events import CallbackMarked
from raftoral.machines.records import approvals, idle_runs, runs, stored_tokens
from raftoral.machines.retry import outcomes
from raftoral.machines.runs import callback_results, mail
from raftoral.machines.runs.appends import append_arrival, append_events
from raftoral.replay import history
from raftoral.replay.keys import DECISION, REQUEST
from raftoral.replay.stored_failures import failure_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftoral.kv import Reader, Transaction
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.replay.history import CallbackEnded, CallbackOpened, Event
    from raftoral.values import Value

SECRET_BYTES: Final = 16

TIMEOUT, HEARTBEAT_TIMEOUT = "Timeout", "HeartbeatTimeout"
"""The names of the only failures with which an owner may end a callback."""

ABANDONED: Final = b"abandoned"
"""The `Open.outcome` of a callback whose result the code cannot read. It is not part of the history."""


# ------------------------------------------------------------------ tokens
@dataclass(frozen=True, slots=True)
class Token:
    """The contents of a callback token.

    ``generation`` numbers the history of the run in which the step ``path`` has opened the callback. ``secret`` is 16
    random bytes.
    """

    run_id: RunId
    generation: int
    path: str
    secret: bytes

    def encode(self) -> str:
        """Return the token as a string of lower-case letters and digits.

        It starts with ``rcb9``, and another ``9`` (not a base32 digit) precedes the secret. This lets
        `history.without_secrets` find tokens anywhere in a value.
        """
        return f"rcb9{_to_base32(pack_record([self.run_id, self.generation, self.path]))}9{_to_base32(self.secret)}"


def _to_base32(data: bytes) -> str:
    return b32encode(data).decode().rstrip("=").lower()


def _from_base32(text: str) -> bytes:
    # Restore the padding to a multiple of eight characters, which `_to_base32` has removed.
    return b32decode(text.upper() + "=" * (-len(text) % 8))


def token_of(text: str) -> Token:
    """Parse a token; raise `Refused` if it is invalid."""
    try:
        # A token of release 0.1.0 is all base32, which has no digit 9.
        if "9" not in text:
            return _legacy_token(text)
        _, head, secret = text.split("9")
        match unpack_record(_from_base32(head)):
            # `int()` would match a bool too.
            case [str(run_id), int(generation), str(path)] if type(generation) is int:
                token = Token(RunId(run_id), generation, path, _from_base32(secret))
                # Accept only the canonical spelling, so that each callback has exactly one token.
                if token.encode() == text and len(token.secret) == SECRET_BYTES:
                    return token
    except CorruptionError, Base32Error, ValueError:
        pass  # Every malformed token gets the refusal below.
    raise Refused("unknown_callback", "this is not a valid callback token")


def hidden_token(text: str) -> str:
    """Return the form in which an encrypted run stores a token: its secret is zeroed, and its SHA-256 appended.

    That is enough to check a token (`stored_tokens`). But `token_of` refuses it, so a reader of the disk cannot present
    it.
    """
    return stored_tokens.hide(text, replace(token_of(text), secret=bytes(SECRET_BYTES)).encode())


def _read_stored(stored: str) -> tuple[Token, bytes]:
    """Parse a token in any stored form, and return it with its SHA-256."""
    return token_of(stored_tokens.readable_part(stored)), stored_tokens.digest(stored)


def _legacy_token(text: str) -> Token:
    """Parse a token in the legacy format (release 0.1.0): a single record that includes the secret."""
    match unpack_record(data := _from_base32(text)):
        case [str(run_id), int(generation), str(path), bytes(secret)] if (
            type(generation) is int and len(secret) == SECRET_BYTES and _to_base32(data) == text
        ):
            return Token(RunId(run_id), generation, path, secret)
        case _:
            raise ValueError("no token")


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


def _put(txn: Transaction, run_id: RunId, path: str, record: Open) -> None:
    txn.put(keyspace.callback_key(run_id, path), pack_record(astuple(record)))


def _mark(txn: Transaction, run_id: RunId, path: str, record: Open) -> None:
    """Store a callback that has become abandoned, or pending again."""
    _put(txn, run_id, path, record)
    if path.endswith(DECISION):
        approvals.set_state(
            txn, run_id, record.token, approvals.WITHDRAWN if record.outcome else approvals.OPEN
        )


def _close(txn: Transaction, run_id: RunId, event: CallbackEnded, record: Open) -> None:
    """Store a callback that has ended with ``event``."""
    _put(txn, run_id, event.path, record)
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
    _put(context.txn, run.id, event.path, record)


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
    token, digest = _read_stored(event.token)
    is_new = (token.run_id, token.generation, token.path) == (run.id, run.generation, event.path)
    if not (is_new or _before_retry(context.txn, run, event.path, digest)):
        raise UsageError(f"the token of `{event.path}` belongs to another step")
    if find(context.txn, run.id, event.path) is not None:
        raise UsageError(f"the callback `{event.path}` was opened before")
    record_opened(context, run, event)


def _before_retry(reader: Reader, run: Run, path: str, token: bytes) -> outcomes.Outcome | None:
    """Return what a retry has recorded about a callback, if its token has the SHA-256 ``token``."""
    # The record has the callback's ``token``, and in ``event`` its encoded end if it had one.
    outcome = outcomes.find(reader, run, path, outcomes.CALLBACK) if run.retried else None
    return outcome if outcome and stored_tokens.digest(outcome.token) == token else None


def _digest_of(outcome: outcomes.Outcome) -> bytes:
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
    outcome = record and _before_retry(context.txn, run, event.path, record.token)
    has_no_result = record and record.outcome in (b"", ABANDONED)
    if record and has_no_result and outcome and outcome.event:
        _close(context.txn, run.id, event, replace(record, outcome=_digest_of(outcome)))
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
    token, digest = _read_stored(stored_token)
    if (outcome := _before_retry(reader, run, token.path, digest)) and outcome.event:
        return _digest_of(outcome)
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


# ------------------------------------------------------------------ commands from the token's holder
def complete(context: CommandContext, command: commands.CompleteCallback) -> Result:
    """Complete a callback. A duplicate of the same completion changes nothing."""
    run, path, record = _find_by_token(context, command.token)
    # With `is_mail`, the result waits outside the history until the owner reads it, as a signal does, so that it cannot
    # overtake an earlier message. That does not apply to approvals, or to log entries from before the feature.
    is_mail = context.supports("ordered_inlets") and not path.endswith(DECISION)
    # If the run has no other messages, there is nothing to overtake. But that is unknown if the application relays
    # signals from a table in its database (an *outbox*): an earlier one may still be on its way.
    if is_mail and not command.has_outbox:
        is_mail = _has_other_inlets(context.txn, run)
    return complete_step(context, run, path, record, command.value, ok=command.ok, is_mail=is_mail)


def _has_other_inlets(reader: Reader, run: Run) -> bool:
    """Return whether a run can have other messages than this result: from a topic, another callback or a mailbox."""
    # One of these is the callback that is being completed, so two are enough to know.
    callbacks = [*islice(reader.scan(keyspace.callback_key(run.id, "")), 2)]
    return run.subscribes or len(callbacks) > 1 or mail.has_had_any(reader, run.id)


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
        if is_first and event and find(context.txn, run.id, path):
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
    if record.outcome and record.outcome == result_digest(ok, value):
        return ok_result("seen")
    _check_pending(context.txn, run, path, record)
    # A retry withholds the callback until the steps that came before its result have ended again.
    if (outcome := _before_retry(context.txn, run, path, record.token)) and outcome.is_withheld:
        raise _not_reached(run, path)
    record_completed(context.txn, run, event)
    if not is_mail:
        append_arrival(context, run, run, event)
        return ok_result("completed")
    accepted = callback_results.Accepted(
        context.log_time, context.index, record.token, result_digest(ok, value)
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
    _put(context.txn, run.id, path, replace(record, beaten_at=context.time_of(run)))
    return ok_result("beaten")


def _find_by_token(context: CommandContext, text: str) -> tuple[Run, str, Open]:
    """Return the run, step path and callback that a token identifies; raise `Refused` if there is none."""
    token, digest = _read_stored(text)
    run = runs.find(context.txn, token.run_id)
    record = None if run is None else find(context.txn, run.id, token.path)
    if run is None:
        raise Refused(
            "unknown_callback",
            f"run {token.run_id} not found; finished runs are deleted after their retention time",
        )
    if outcome := _before_retry(context.txn, run, token.path, digest):
        # The token is from before a retry. Suppose that the courier has delivered a result (`outcome.event`), and
        # repeats its request now. That result still counts, so respond as for a callback that has ended with it. The
        # exception is a reopened callback whose `carriers`, the steps that hand out the token, may be executed again.
        # The courier may then be responding to a new request, so the current record decides.
        is_reopened = record is not None and not record.outcome
        may_send_token_again = bool(outcome.carriers)
        keeps_old_result = record is None or (is_reopened and not may_send_token_again)
        if outcome.event and keeps_old_result:
            ended = Open(
                digest, due=Millis(0), beat=0, beaten_at=Millis(0), outcome=_digest_of(outcome)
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
