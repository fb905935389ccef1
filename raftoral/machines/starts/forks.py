"""Starts a *fork*: a new run whose history starts with a copy of the first events of another run, its *source*.

``raftoral fork order-7 --at 12`` reruns an order after its twelfth event, under a new id, and keeps the results of
the earlier steps. The new id may belong to another Raft group, which cannot read the source. So the command, `Adopt`,
carries the events themselves. `raftoral.runtime.control.retry.retry_and_fork` has checked that the fork is safe.

A history can be larger than a log entry. `split` then sends its start ahead in `StageFork` commands, which the group
stores under a digest. The final `Adopt` names that digest, and takes the staged events.

A fork has no parent. A run can have several histories in turn, as when it continues as new, and numbers them by
*generation*. A fork's generation is one above its source's.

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
    # The usual case: the events fit into one entry. The loop's test leaves out the last event's overhead, so this does
    # too.
    if len(starts) == 1 and size <= FORK_BYTES_MAX + EVENT_OVERHEAD_BYTES:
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
        # `capacity` multiplies the limit for a run that a retry has given more room. A fork gets the plain limit.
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
    # Check the syntax of the ids. The source may be a child run, whose id has a longer form.
    runs.check_run_id(command.run_id)
    runs.check_child_id(command.source_id)
    # Refuse the fork if its id belongs to another Raft group. `fenced` also covers the new ids that this group has
    # passed on to a group that was added later.
    check_slot(context.txn, command.run_id, fenced=True)
    # `search` names the attributes by which users can find the run.
    search.check_names(command.search)
    source = f"{command.source_id}@{command.position}"
    if command.staged:
        _check_digest(command.staged)
        staged_events, staged_times = staged_forks.take(context.txn, command.staged)
        command = replace(
            command, events=staged_events + command.events, times=staged_times + command.times
        )
    existing = runs.find(context.txn, command.run_id)
    if existing is not None:
        same = (source, command.name, command.version)
        if (existing.forked_from, existing.name, existing.version) != same:
            raise Refused("run_conflict", f"run {existing.id} exists; fork under another id")
        return ok_result(*results.Started("joined", existing.version))
    # Refuse for now if the group has its maximum number of live runs.
    check_capacity(context.txn)
    # Suppose that an operator has set the cluster's time back by an hour since the source started. The source's history
    # keeps its own clock, which is then `ahead` by an hour. The fork continues on that clock (`clock_offset`, below),
    # so that the copied timers stay right.
    if context.now + command.ahead > history.DUE_MAX:
        raise UsageError("the time of a fork must be before the year 10000")
    events = _decode_prefix(command)
    # Each event with its bytes, so that the unchanged ones need not be encoded again.
    originals = [*zip(events, command.events, strict=True)]
    started = events[0]
    assert isinstance(started, RunStarted), "checked with the prefix"
    input_hash = sha256(normalize_packed(pack(started.input, floats=True))).digest()
    # A run that has been purged leaves a *tombstone*, which reserves its id for a while. The error says whether that
    # run had the same workflow and input.
    tombstone = purged_runs.find(context.txn, command.run_id)
    if tombstone is not None:
        work = purged_runs.work_digest(command.name, input_hash)
        raise id_reserved_error(command.run_id, tombstone, same=tombstone.work == work)
    # An earlier run with this id may still have descendants. The ids of children consist of their parent's id,
    # generation and step, so the fork's children could collide with those.
    if generation_counters.is_kept(context.txn, command.run_id):
        raise Refused(
            "run_conflict",
            f"an earlier run {command.run_id} may still have descendants; fork under another id",
        )
    # Refuse for now if the stored data of such an earlier run is still being deleted.
    retention.check_cleared(context.txn, command.run_id)
    # The id is free, so build the run's record. ``meaning_hash`` and ``catalog_index`` identify the version's code.
    # ``key_generation`` goes into the idempotency keys of the fork's steps. ``restored`` says that the source comes
    # from a backup, and may have done more than the copied events show. The *owner* is the node that will execute the
    # run.
    run = transitions.next_record(
        Transition.FORK,
        old=None,
        id=command.run_id,
        name=command.name,
        version=command.version,
        meaning_hash=command.meaning_hash,
        input_hash=input_hash,
        catalog_index=command.catalog_index,
        started_at=context.now,
        generation=command.generation + 1,
        key_generation=command.generation + 1,
        cancel_asked=any(isinstance(event, CancelRequested) for event in events),
        search=tuple(command.search),
        forked_from=source,
        labels=command.labels,
        encrypted=bool(history.sealed_in(started.input)),
        retention=command.retention,
        id_retention=command.id_retention,
        restored=command.restored,
        clock_offset=context.offset - command.ahead,
        **owners.owner_fields(context, owners.default_owner(context.txn, command.run_id)),
    )
    # The first event describes the run, so it must describe the fork instead of the source.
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
    # A fork made a day later would time out at once, so the time limits of its open steps may start again.
    if command.renews:
        generations.renew_limits(now, events, times)
    # The copy may end while the source was paused, but the fork is not paused, so record that. Otherwise, after a
    # crash, the owner would conclude from the pause that no attempt can have been running. Histories with older rules
    # do not get this event.
    if rules_of(started.rules).forks_lift_pauses and generations.ends_paused(events):
        events.append(history.Resumed())
        times.append(now)
    # A fork that copies a cancellation only cleans up, so it need not wait in the queue.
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
