"""Starts a *fork*: a new run whose history starts with a copy of the first events of another run, its *source*.

``raftoral fork order-7 --at 12`` reruns an order after its twelfth event, under a new id, and keeps the results of
the earlier steps. The new id may belong to another Raft group, which cannot read the source. So the command, `Adopt`,
carries the events themselves. `raftoral.runtime.control.retry.retry_and_fork` has checked that the fork is safe.

A history can be larger than a log entry. `split` then sends its start ahead in `StageFork` commands, which the group
stores under a digest. The final `Adopt` names that digest, and takes the staged events.

A run can have several histories in turn, as when it is retried, and numbers them by *generation*.

Except for `split`, this code runs on every replica, when it applies the command.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from raftoral.codec import DECODE_ERRORS, normalize_packed, pack, pack_record
from raftoral.errors import CorruptionError, LimitExceeded, UsageError
from raftoral.ids import Millis, Position
from raftoral.machines import commands, results
from raftoral.machines.base import ok_result
from raftoral.machines.context import Refused, check_slot
from raftoral.machines.queues import queued_runs
from raftoral.machines.records import generation_counters, purged_runs, runs, search, staged_forks
from raftoral.machines.retry import truncation
from raftoral.machines.runs import (
    owners,
    retention,
)
from raftoral.machines.starts import generations, renewed_keys, transitions
from raftoral.machines.starts.starting import (
    check_capacity,
    enqueue,
    id_reserved_error,
)
from raftoral.machines.starts.transitions import Transition
from raftoral.replay import history
from raftoral.replay.asks import open_messages
from raftoral.replay.history import (
    CancelRequested,
    ChildRequested,
    RunStarted,
)
from raftoral.replay.rules import is_known, rules_of

if TYPE_CHECKING:
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.replay.history import Event

FORK_BYTES_MAX: Final = 384 * 1024
"""The most history, in bytes, that one log entry can carry."""

EVENT_OVERHEAD_BYTES: Final = 14
"""The most that a command needs for the length and the time of an event."""


def split(command: commands.Adopt) -> list[commands.StageFork | commands.Adopt]:
    """Return commands of one log entry each that have the effect of ``command`` if they are applied in order."""
    events, times = command.events, command.times
    # The position at which each command's share of the events starts.
    starts, size = [0], 0
    for position, data in enumerate(events):
        # Start a new share if the event does not fit. An event that is too large even alone goes into the share that is
        # still empty.
        if size and size + len(data) > FORK_BYTES_MAX:
            starts.append(position)
            size = 0
        size += len(data) + EVENT_OVERHEAD_BYTES
    # Usually one share holds all events, and the command stays as it is. But if that share is one oversized event, the
    # command still needs a digest: `check_size` accepts so many bytes only from a command that has one.
    is_oversized = size - EVENT_OVERHEAD_BYTES > FORK_BYTES_MAX
    if len(starts) == 1 and not is_oversized:
        return [command]
    digest = sha256(pack_record([command.run_id, events, times])).digest()
    stages = [
        commands.StageFork(digest, Position(start), events[start:end], times[start:end])
        for start, end in pairwise(starts)
    ]
    last = starts[-1]
    return [*stages, replace(command, events=events[last:], times=times[last:], staged=digest)]


def stage(context: CommandContext, command: commands.StageFork) -> Result:
    """Store some events of a large fork, until its `Adopt` takes them or they expire."""
    _check_digest(command.digest)
    # The events are stamped with the group's *age*, its total uptime, by which they expire.
    staged_forks.put(context.txn, command, retention.age(context))
    return ok_result()


def _check_digest(digest: bytes) -> None:
    if len(digest) != sha256().digest_size:
        raise UsageError("the digest of a staged fork must be a SHA-256")


def check_size(events: list[bytes], *, is_staged: bool) -> None:
    """Raise `LimitExceeded` if a fork cannot copy ``events``.

    A fork that ``is_staged`` may be as large as any history. Any other must fit into one log entry.
    """
    if is_staged:
        # `capacity` is a factor on the limit. A fork gets the plain limit, even if its source was given more room.
        limit = history.bytes_max(capacity=1, is_large=_is_large(events))
        size = sum(map(history.counted_size, events))
    else:
        limit, size = FORK_BYTES_MAX, sum(map(len, events))
    if size > limit:
        raise LimitExceeded(
            f"the first {len(events):,} events take more than {limit:,} bytes, the "
            "limit for a fork; fork at an earlier position"
        )


def _is_large(events: list[bytes]) -> bool:
    """Return whether the source of these events may store large values, which runs of early releases may not.

    The first event names the run's *rules*, the flags for the behaviour of the release that started it.
    """
    # The events have not been validated yet. `_decode_prefix` reports invalid ones.
    with suppress(*DECODE_ERRORS, CorruptionError, RecursionError):
        if events and is_known(number := history.rules_number(events[0])):
            return rules_of(number).large_values
    return False


def fork(context: CommandContext, command: commands.Adopt) -> Result:
    """Start a fork, or join the one that a duplicate of the command has started."""
    _check_names(context, command)
    if command.staged:
        command = _with_staged_events(context, command)
    if (existing := runs.find(context.txn, command.run_id)) is not None:
        return _join(existing, command)
    # Refuse for now if the group has its maximum number of live runs.
    check_capacity(context.txn)
    # Suppose that an operator has set the cluster's clock back by an hour since the source started. The source's
    # history stays on the old clock, which is `ahead` by an hour. So does the fork, to keep the copied timers right.
    # No timer can be due after `DUE_MAX`, the end of the year 9999, so a clock beyond that is invalid.
    if context.now + command.ahead > history.DUE_MAX:
        raise UsageError("the time of a fork must be before the year 10000")
    events = _decode_prefix(command)
    # Each event with its bytes, so that the unchanged ones need not be encoded again.
    originals = [*zip(events, command.events, strict=True)]
    started = events[0]
    assert isinstance(started, RunStarted), "checked with the prefix"
    input_hash = sha256(normalize_packed(pack(started.input, floats=True))).digest()
    _check_no_remains(context, command, input_hash)
    run = _new_record(context, command, started, events, input_hash, started_at=context.now)

    # The first event describes the run, so it must describe the fork, which has no parent, instead of the source.
    events[0] = started._replace(
        version=run.version,
        meaning_hash=run.meaning_hash,
        at=context.now,
        parent="",
        generation=run.generation,
    )
    now = context.time_of(run)
    # The copied events keep their times, if the command has them, but none may be in the future.
    times = [Millis(min(at, now)) for at in command.times] or [now] * len(events)
    # A fork made a day later would time out at once, so the command may ask to restart the limits of unfinished steps.
    if command.renews:
        generations.renew_limits(now, events, times)
    if _needs_resume(started, events):
        events.append(history.Resumed())
        times.append(now)
    # A fork that is put into a queue is paused until its turn. One that copies a cancellation only cleans up, so it
    # need not wait.
    if command.queue and not run.cancel_asked:
        run = enqueue(context, run, command.queue, command.key, command.priority)
        events.append(history.Paused(queued_runs.reason_of(run)))
        times.append(now)

    # Suppose that the source has charged a card and then refunded it. If the fork charged under the same idempotency
    # key, the provider would ignore it. `renewed_keys` lists such keys, which the fork must not send unchanged.
    renewed_keys.store(context, run.id, command.renewed_keys)
    # Derive the fork's timers, callbacks and search entries from the events, and store it.
    generations.rebuild(context, run, events)
    generations.store_history(
        context, old=None, run=run, events=events, times=times, originals=originals
    )
    return ok_result(*results.Started("started", run.version))


def _check_names(context: CommandContext, command: commands.Adopt) -> None:
    """Refuse a fork whose ids or search attributes are malformed, or whose id belongs to another Raft group."""
    runs.check_run_id(command.run_id)
    # The source may be a child run, whose id has a longer form.
    runs.check_child_id(command.source_id)
    # An id hashes to a *slot*, and each slot belongs to one group. With `fenced`, a new id is also refused if this
    # group has handed its slot over to a group that was added later.
    check_slot(context.txn, command.run_id, fenced=True)
    search.check_names(command.search)


def _with_staged_events(context: CommandContext, command: commands.Adopt) -> commands.Adopt:
    """Take the events that were sent ahead out of the store, and return the command with them before its own."""
    _check_digest(command.staged)
    events, times = staged_forks.take(context.txn, command.staged)
    return replace(command, events=events + command.events, times=times + command.times)


def _fork_point(command: commands.Adopt) -> str:
    """Return the source and the position of a fork, such as "order-7@12"."""
    return f"{command.source_id}@{command.position}"


def _join(existing: runs.Run, command: commands.Adopt) -> Result:
    """Answer a command whose id is in use: it succeeds if that run is the same fork, and is refused otherwise."""
    same = (_fork_point(command), command.name, command.version)
    if (existing.forked_from, existing.name, existing.version) != same:
        raise Refused("run_conflict", f"run {existing.id} exists; fork under another id")
    return ok_result(*results.Started("joined", existing.version))


def _check_no_remains(context: CommandContext, command: commands.Adopt, input_hash: bytes) -> None:
    """Refuse a fork if an earlier run with its id has been purged, but has left something behind."""
    # A *tombstone* reserves the id for a while. The error says whether that run had the same workflow and input.
    tombstone = purged_runs.find(context.txn, command.run_id)
    if tombstone is not None:
        work = purged_runs.work_digest(command.name, input_hash)
        raise id_reserved_error(command.run_id, tombstone, same=tombstone.work == work)
    # The earlier run's generation is remembered while it may have descendants. The ids of children consist of their
    # parent's id, generation and step, so the fork's children could collide with those.
    if generation_counters.is_kept(context.txn, command.run_id):
        raise Refused(
            "run_conflict",
            f"an earlier run {command.run_id} may still have descendants; fork under another id",
        )
    # Refuse for now if the earlier run's data is still being deleted.
    retention.check_cleared(context.txn, command.run_id)


def _new_record(
    context: CommandContext,
    command: commands.Adopt,
    started: RunStarted,
    events: list[Event],
    input_hash: bytes,
    *,
    started_at: Millis,
) -> runs.Run:
    """Return the record of a fork that copies ``events``, the first of which is ``started``."""
    # As in a retry, the new history is made from an earlier one, and gets the next number.
    generation = command.generation + 1
    return transitions.next_record(
        Transition.FORK,
        old=None,
        id=command.run_id,
        name=command.name,
        # These three identify the workflow's code.
        version=command.version,
        meaning_hash=command.meaning_hash,
        catalog_index=command.catalog_index,
        input_hash=input_hash,
        started_at=started_at,
        generation=generation,
        # This one goes into the idempotency keys of the fork's steps.
        key_generation=generation,
        cancel_asked=any(isinstance(event, CancelRequested) for event in events),
        search=tuple(command.search),
        forked_from=_fork_point(command),
        labels=command.labels,
        encrypted=bool(history.sealed_in(started.input)),
        retention=command.retention,
        id_retention=command.id_retention,
        # A source that was restored from a backup may have done more than its history shows. Like that source, the
        # fork then stops for an operator before a step that is not safe to repeat.
        restored=command.restored,
        clock_offset=context.offset - command.ahead,
        # The *owner* is the node that will execute the run.
        **owners.owner_fields(context, owners.default_owner(context.txn, command.run_id)),
    )


def _needs_resume(started: RunStarted, events: list[Event]) -> bool:
    """Return whether the copied events end in a pause of the source, which a `Resumed` event must end for the fork.

    The fork does not inherit the pause. Suppose that its history did not say so, and that its node crashed during a
    charge. The next node would see a paused run, and conclude that no charge can have begun.
    """
    # Earlier releases added no such event, and a history keeps the behaviour of the release that started it.
    return rules_of(started.rules).forks_lift_pauses and generations.ends_paused(events)


def _decode_prefix(command: commands.Adopt) -> list[Event]:
    """Decode the events of a fork, and check that they are a valid prefix of a history."""
    check_size(command.events, is_staged=bool(command.staged))
    if command.staged and len(command.events) < command.position:
        raise Refused("unavailable", "the first events of the fork have expired; try again")
    # The command must have exactly ``position`` events: at least one, and fewer than a full history.
    if not 0 < len(command.events) == command.position < history.HISTORY_EVENTS_MAX:
        raise UsageError(
            f"cannot fork at position {command.position:,} with {len(command.events):,} events"
        )
    if len(command.times) not in (0, command.position):
        raise UsageError(f"expected {command.position:,} timestamps, not {len(command.times):,}")
    # Fully validating a large value would hold up every replica, and these events come from a stored history. So a run
    # that may have large values gets the decoder that trusts their encoding.
    decode = history.decode_from_owner if _is_large(command.events) else history.decode_untrusted
    try:
        events = [*map(decode, command.events)]
    except CorruptionError as error:
        raise UsageError(str(error)) from None
    ends = (RunStarted, history.GenerationEnd)
    if not isinstance(events[0], RunStarted) or any(isinstance(each, ends) for each in events[1:]):
        raise UsageError(
            "a fork must start with the first event of a generation and stop before its end"
        )
    if events[0].name != command.name:
        raise UsageError(f"these events belong to workflow {events[0].name}, not {command.name}")
    # The response to an open step would go to the source, so the fork would wait forever. That holds for a message to
    # another run, and below for a child or a callback. Each loop raises for the first such step.
    for path, ask in open_messages(events).items():
        raise UsageError(
            f"the {ask.verb} of step `{path}` is in flight there, and it belongs to run {command.source_id}; "
            "fork before it was sent or after it ended"
        )
    for path, opening in truncation.open_steps(events).items():
        what = "child" if isinstance(opening, ChildRequested) else "callback"
        raise UsageError(
            f"{what} `{path}` is open there, and it belongs to run {command.source_id}; fork before "
            "it started or after it ended"
        )
    return events
