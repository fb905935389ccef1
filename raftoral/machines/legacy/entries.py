"""Applies a log entry of release 0.1.0 to a converted state, with the effect that it had in that release.

A cluster of 0.1.0 is stopped for its upgrade. Member A has applied its log up to entry 100, and member B up to 90. Each
converts the state that it has (`raftoral.machines.legacy.state`), so B must still apply ten old entries. If it gave
them today's meaning, its state would differ from A's for good. So this module must produce exactly the bytes that A got
by applying them in 0.1.0 and converting afterwards.

Most commands go to the current handlers; the functions here cover the cases whose behaviour has changed. Each run that
a command touched is then stored as the conversion would store it.

A run's *owner* is the node that executes it, and appends events with `Settle`. An *arrival* is an event that any other
command appends, such as a cancellation. A *generation* is one history of a run; a retry starts the next.
The state is that of one Raft *group*. Groups send each other numbered *messages*, which wait in the sender's
`send_queue` until they are acknowledged.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral.codec import unpack_record
from raftoral.errors import CorruptionError, ReleaseTooOld, UsageError
from raftoral.ids import RunId
from raftoral.kv import Overlay
from raftoral.machines import commands, keyspace, send_queue
from raftoral.machines.children.children import parent_of
from raftoral.machines.context import CommandContext, Refused
from raftoral.machines.legacy import retrying, state
from raftoral.machines.records import runs, search
from raftoral.machines.runs.appends import end_run
from raftoral.machines.schedules import schedules
from raftoral.machines.starts import id_conflicts
from raftoral.machines.starts.forks import FORK_BYTES_MAX
from raftoral.replay import history, legacy

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftoral.kv import Reader
    from raftoral.machines.command_codec import Command

Handlers: TypeAlias = "Mapping[type[Command], Callable[[CommandContext, Any], object]]"

EVENTS_MAX: Final = 20_000
BYTES_MAX: Final = 8 * 1024 * 1024
"""Release 0.1.0 terminated a run whose history would exceed either limit."""

# How deeply a command is wrapped. `Many` is a batch of commands, and `Delivered` wraps one from another Raft group.
# A batch may contain a `Delivered`; wrappers that are nested in any other way are ignored.
_TOP_LEVEL: Final = 0
_IN_MANY: Final = 1
_IN_DELIVERED: Final = 2

_ARRIVALS: Final = (
    commands.Cancel,
    commands.Pause,
    commands.Resume,
    commands.CompleteCallback,
    commands.ChildEnded,
)


def apply(context: CommandContext, data: bytes, handlers: Handlers) -> None:
    """Apply one entry. There is no result, because its proposer was stopped for the migration."""
    # Runs expire by the group's *age*, a clock that 0.1.0 did not have. Member A's conversion set it to the time of
    # entry 100. Member B must end up with the same value, so set it to the time of each entry.
    context.txn.put(keyspace.AGE, state.age_at(context.now))
    # A context also says which newer features the cluster has enabled. A new one has none, so the handlers use none.
    _apply(
        CommandContext(context.txn, context.index, context.now), data, handlers, depth=_TOP_LEVEL
    )


def _apply(context: CommandContext, data: bytes, handlers: Handlers, depth: int) -> None:
    """Apply a command, or nothing if it is refused. ``depth`` says how deeply it is wrapped."""
    # Release 0.1.0 refused such a command without any change, and nobody waits for the refusal.
    with suppress(Refused, UsageError, CorruptionError, ReleaseTooOld):
        # The overlay collects the command's writes. They are dropped if it is refused, and otherwise corrected first.
        overlay = Overlay(context.txn)
        nested = replace(context, txn=overlay)
        command = None
        match unpack_record(data):
            # `Forget` purges ended runs. Today's command of that name has other fields, so `commands.decode` cannot
            # read the old one.
            case ["forget", int(before), int(keep), int(limit)]:
                _forget(nested, before, keep, limit)
            case _:
                command = commands.decode(data)
                _dispatch(nested, command, handlers, depth)
        # These two only wrap other commands, whose writes the nested calls of `_apply` have corrected already.
        if not isinstance(command, commands.Many | commands.Delivered):
            _normalize(nested, overlay, context.txn, is_arrival=isinstance(command, _ARRIVALS))
        overlay.copy_to(context.txn)


def _dispatch(context: CommandContext, command: Command, handlers: Handlers, depth: int) -> None:
    """Call the current handler of a command, or a function here if the command's behaviour has changed."""
    match command:
        case commands.Many(many) if depth == _TOP_LEVEL:
            for each in many:
                _apply(context, each, handlers, depth=_IN_MANY)
        # Message ``number`` from another group, whose messages below ``low`` have all been handled. `accept` returns
        # False for a late duplicate.
        case commands.Delivered(group, number, low, inner) if depth <= _IN_MANY:
            if send_queue.accept(context, group, number, low):
                _apply(
                    replace(context, origin=(group, number)), inner, handlers, depth=_IN_DELIVERED
                )
        case commands.Settle():
            _settle(context, command, handlers)
        case commands.StartRun():
            _start(context, command, handlers)
        case commands.RetryRun():
            retrying.retry(context, command)
        case commands.Adopt(events=events):
            # This starts a *fork*, a run that begins with a copy of another's events. 0.1.0 measured them in its own
            # encoding, so check the limit before they are converted.
            if sum(map(len, events)) <= FORK_BYTES_MAX:
                handlers[commands.Adopt](
                    context, replace(command, events=[*map(legacy.upgrade_event, events)])
                )
        # Other groups have handled these messages of this group.
        case commands.MessagesDone(numbers):
            for number in numbers:
                _acknowledge(context, number)
        case commands.Fired():
            _fire(context, command)
        case _ if type(command) in handlers:
            handlers[type(command)](context, command)
        case _:
            pass


def _settle(context: CommandContext, command: commands.Settle, handlers: Handlers) -> None:
    """Append an owner's events, unless they were made for another history than the stored one.

    The command's ``chain`` is a digest of the history that the owner knew, in the encoding of 0.1.0. The stored history
    is converted and has another digest. So the check is made here, and today's handler gets the digest that it expects.
    """
    run = runs.find(context.txn, command.run_id)
    # Only a live run that a node executes can take an owner's events. Any other command is stale, or empty.
    if run is None or not run.live or not run.owner or not command.events:
        return
    # ``epoch`` grows with each change of owner, and ``base`` is the length of the history that the owner knew.
    if (command.epoch, command.base) != (run.epoch, run.length):
        return
    # `downgrade_event` and `upgrade_event` convert an event to and from the encoding of 0.1.0.
    old = [*map(legacy.downgrade_event, runs.history(context.txn, run.id))]
    if command.chain != history.extend_chain(b"", old):
        return
    events = [*map(legacy.upgrade_event, command.events)]
    # A history that grows too long terminates its run, unless these events start a new history anyway.
    is_too_long = _is_too_long([*old, *command.events])
    if is_too_long and not history.is_kind(events[-1], history.ContinuedAsNew):
        end_run(context, run, _termination_event())
    else:
        handlers[commands.Settle](context, replace(command, chain=run.chain, events=events))


def _is_too_long(old: Sequence[bytes]) -> bool:
    return len(old) > EVENTS_MAX or sum(map(len, old)) > BYTES_MAX


def _termination_event() -> history.RunEnded:
    """Return the end of a run whose history is too long, with the exact text of release 0.1.0."""
    message = (
        f"the history would pass its bound of {EVENTS_MAX:,} events or {BYTES_MAX:,} bytes; "
        "restart with what is needed, or split the work into several runs"
    )
    return history.RunEnded(runs.TERMINATED, [history.HISTORY_TOO_LONG, message, {}])


def _is_handled_as_today(existing: runs.Run, command: commands.StartRun) -> bool:
    """Return whether release 0.1.0 treated a child's start on an existing run as later releases do."""
    # Nothing has changed if the existing child is live, or if the same parent asks again.
    if existing.live or existing.parent == command.parent:
        return True
    # Otherwise the child has ended, and a new parent asks for its id. Three cases are still the same as today: the
    # request is a duplicate, the policy rejects an id that is in use, or the policy restarts a run that did not
    # complete.
    is_repeated = bool(command.request) and command.request == existing.request
    retries_failure = command.policy == commands.RETRY_FAILED and existing.status != runs.COMPLETED
    return is_repeated or command.policy == commands.REJECT or retries_failure


def _start(context: CommandContext, command: commands.StartRun, handlers: Handlers) -> None:
    """Start a run, or *join* an existing child: give the parent that child's outcome instead of starting another.

    Suppose that ``order-1`` has ended, and so has its child. A new run with the id ``order-1`` then starts a child with
    the same id as the old one. Today that replaces the old child. 0.1.0 joined it if the input was the same.
    """
    existing, parent = runs.find(context.txn, command.run_id), parent_of(command.parent)
    if existing is None or parent is None or _is_handled_as_today(existing, command):
        handlers[commands.StartRun](context, command)
    # If the input differs, the command changes nothing: it neither replaces the old child nor joins it.
    elif id_conflicts.has_same_input(context, existing, command):
        id_conflicts.join(context, existing, command, parent)


def _acknowledge(context: CommandContext, number: int) -> None:
    """Remove a message that another group has handled.

    Suppose that a parent ends while the message that starts its child (`Begin`) is under way. The message's ``then``
    says how to stop the child once it has started. Today that stop is skipped if the parent was retried, and wants the
    child again. Release 0.1.0 always sent it.
    """
    message = send_queue.find(context.txn, number)
    if isinstance(message, send_queue.Begin) and message.then:
        send_queue.drop(context.txn, number)
        send_queue.close(context, number, message.run_id, message.then)
    else:
        send_queue.acknowledge(context, commands.MessagesDone([number]))


def _fire(context: CommandContext, command: commands.Fired) -> None:
    """Fire a schedule that was due at ``command.at``.

    Release 0.1.0 treated a late firing as punctual, unless it was late by more than the schedule's ``catch_up`` window.
    A window of 0 means no limit.
    """
    existing = schedules.find(context.txn, command.schedule)
    if existing is not None and command.at <= context.now:
        # Today's handler sees a punctual firing if it is given the due time as the current time.
        catch_up = existing.plan.catch_up
        if not catch_up or context.now - command.at <= catch_up:
            context = replace(context, now=command.at)
    schedules.fire(context, command)


def _forget(context: CommandContext, before: int, keep: int, limit: int) -> None:
    """Purge up to ``limit`` runs that ended before the time ``before`` or are not among the ``keep`` newest."""
    txn = context.txn
    # The runs to purge come from the *expiry index*, which orders ended runs by when they expire. A child that another
    # group has started is left out of it while the start message may arrive again: if the child were purged, that
    # duplicate would start it anew. So first add the children whose messages can no longer arrive.
    send_queue.release_runs(context)
    # By how many the ended runs exceed ``keep``.
    surplus = (
        sum(keyspace.number_of(txn.get(keyspace.count_key(each))) for each in runs.ENDED) - keep
    )
    # Each item is the time at which a run ended, and its id.
    oldest: list[tuple[int, RunId]] = []
    for due, _, run_id in runs.expiring_histories(txn):
        # The index has the age at which a run expires. Every converted run has the default retention, and the age
        # equals the time (see `apply`), so this is when the run ended.
        ended_at = due - commands.RETENTION_MS
        # Among runs that ended at the same time, 0.1.0 took the lowest ids, but this index orders them by generation.
        # So collect all of them, even beyond the limit, and sort below.
        if oldest and len(oldest) >= limit:
            previous_ended_at, _ = oldest[-1]
            if ended_at > previous_ended_at:
                break
        oldest.append((ended_at, run_id))
    for removed, (ended_at, run_id) in enumerate(sorted(oldest)[: max(limit, 0)]):
        # This run is recent enough, and the group is down to ``keep`` ended runs.
        if ended_at >= before and removed >= surplus:
            break
        run = runs.find(txn, run_id)
        assert run is not None, "an index refers to a missing run"
        search.clear(txn, run)
        runs.remove(txn, run)
        keyspace.clear(txn, keyspace.run_prefix(run_id))
        # `state.encode_run` stores this key for each run that it converts. Member A has never converted this run, which
        # it had purged before, so the key must go here too.
        txn.delete(keyspace.MIGRATED + run_id.encode())


def _normalize(
    context: CommandContext, overlay: Overlay, before: Reader, *, is_arrival: bool
) -> None:
    """Remove from ``overlay`` what 0.1.0 did not store, and rewrite its runs in their converted form.

    ``before`` is the state before the command. ``is_arrival`` is set for `_ARRIVALS`, the commands that append an
    event on behalf of someone other than the run's owner.
    """
    for key, value in [*overlay.writes.items()]:
        if value is not None and (run_id := _run_with_record_at(key)) is not None:
            _rewrite_run(context, run_id, runs.find(before, run_id), is_arrival=is_arrival)
    for key, value in [*overlay.writes.items()]:
        # Today's handlers record when a member node has started (`STARTS`), which 0.1.0 did not. They may also leave a
        # counter at zero, which the conversion omits.
        if key.startswith(keyspace.STARTS) or state.is_zero_count(key, value):
            overlay.delete(key)


def _run_with_record_at(key: bytes) -> RunId | None:
    """Return the run whose record has this key, or None for any other key.

    Such a key is ``r/ID/s``, with the byte 1 in place of each slash in the id.
    """
    escaped_id, _, suffix = key.removeprefix(b"r/").partition(b"/")
    if not key.startswith(b"r/") or suffix != b"s":
        return None
    return RunId(escaped_id.decode().replace("\x01", "/"))


def _rewrite_run(
    context: CommandContext, run_id: RunId, old: runs.Run | None, *, is_arrival: bool
) -> None:
    """Store a changed run as 0.1.0 would have left it; ``old`` is its record before the command.

    That release kept no earlier generations, and terminated a run if an arrival made its history too long.
    """
    txn = context.txn
    run = runs.find(txn, run_id)
    assert run is not None, "it was just written"
    if old is not None and old.generation != run.generation:
        _drop_generation(context, old)
    events = _events(txn, run_id)
    if is_arrival and old is not None and _has_grown_too_long(old, events):
        # The termination takes the place of the event that has just arrived. So go back to the earlier length, and,
        # in case that event was a cancellation, to the earlier `cancel_asked`.
        run = run._replace(length=old.length, cancel_asked=old.cancel_asked)
        run = end_run(context, run, _termination_event())
        events = _events(txn, run_id)
    # Today's handlers may append the event `HistoryFull`, which 0.1.0 did not have. `_events` has left it out, so if
    # there is one, it is stored just after `events`.
    txn.delete(keyspace.event_key(run_id, run.generation, len(events)))
    for key, value in state.encode_run(run, events):
        if txn.get(key) != value:
            txn.put(key, value)


def _drop_generation(context: CommandContext, old: runs.Run) -> None:
    """Delete a history that the command has replaced. Today's handler keeps it, and lists it in the expiry index."""
    keyspace.clear(context.txn, keyspace.history_prefix(old.id, old.generation))
    # The index lists it under the time at which it expires. If it was live before the command, it has ended just now.
    ended_age = context.now if old.live else old.ended_age
    context.txn.delete(keyspace.removable_key(ended_age + old.retention, old.generation, old.id))


def _has_grown_too_long(old: runs.Run, events: Sequence[bytes]) -> bool:
    """Return whether the command has appended to a history, which exceeds the limits in the encoding of 0.1.0."""
    return len(events) > old.length and _is_too_long([*map(legacy.downgrade_event, events)])


def _events(reader: Reader, run_id: RunId) -> list[bytes]:
    """Return a history without `HistoryFull`, which 0.1.0 did not have. It can only be the last event."""
    stored = runs.history(reader, run_id)
    # The conversion flags some events, so that the run is replayed as in 0.1.0. Today's handlers write them without
    # those flags, so `mark_as_legacy` sets them.
    return [legacy.mark_as_legacy(e) for e in stored if not history.is_kind(e, history.HistoryFull)]
