"""Records, during a retry, how each step that it drops from the history is to be repeated.

An order has reserved its stock, failed at `charge`, and released the stock again. A retry drops these events. `charge`
must keep its idempotency key, or the customer might pay twice. But `reserve` needs a new one, or the warehouse would
return the reservation that was released. So the retry stores a `ReusableStep` for each dropped step, which
`raftoral.machines.retry.reuse` looks up when the code gets there again:

    the step                                                     its record has
    failed                                                       its old key
    returned, or the code has *handled* its failure              its old key, and its end to reuse
    was *undone*, or is *clean-up*, as in a `finally` block      a new key

A generated key contains a *generation*, the number of one history of the run. The functions here get the run as it was
before the retry, so "a new key" means ``run.generation + 1``. A record has these fields::

    call      the step's call: its activity and its arguments
    keys      the generation for its key if the code makes that call again
    other     the generation for its key if the code makes another call
    renewal   if not 0, a generation that is appended to a key that the code has chosen itself
    answer    the encoded end to reuse; empty if the step must be attempted

A step without a record follows the *default record*, at `DEFAULT_PATH`, if there is one.

A *pinned* step ends as it did even if its call changes. A *part* is a result that an activity saved with `remember`
before it ended.

A *saga* undoes its finished steps after a failure. The *compensation* of ``charge`` has the path ``undo/charge``
(`UNDO`). If it is unknown whether ``charge`` took effect, the step is *in doubt*, and the saga first checks that in a
step ``undo/charge#outcome`` (`OUTCOME`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines import keyspace
from raftoral.machines.records import runs
from raftoral.machines.retry import reuse
from raftoral.machines.retry.reuse import DEFAULT_PATH, RESTART, ReusableStep
from raftoral.machines.retry.steps import path_of
from raftoral.machines.retry.truncation import failed_compensations
from raftoral.replay.attempt_outcomes import (
    has_whole_result,
    is_in_doubt,
    step_outcomes,
)
from raftoral.replay.effects.sagas import OUTCOME, REUSED, UNDO
from raftoral.replay.errors.failures import outcome_of_failure
from raftoral.replay.history import (
    ActivityEnded,
    AttemptFailed,
    ChildRequested,
    Remembered,
    ValueRecorded,
    encode,
    is_inside,
    parts_to_redo,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from raftoral.ids import Millis
    from raftoral.kv import Reader
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.machines.retry.truncation import Cut
    from raftoral.replay.history import Event
    from raftoral.replay.rules import Rules


def _renewal(reader: Reader, run: Run, path: str) -> int:
    """Return the `ReusableStep.renewal` of a step, or 0 if it has no record."""
    record = reuse.find(reader, run.id, path)
    return 0 if record is None else record.renewal


def new_key_record(run: Run, rules: Rules) -> ReusableStep:
    """Return the record that gives a step a new idempotency key in the generation after that of ``run``."""
    generation = run.generation + 1
    # A run's *rules* are flags for the behaviour of the release that started it. Early releases never changed a key
    # that the code had chosen.
    renewal = generation if rules.renews_explicit_keys else 0
    # The empty call matches none, so `other` always applies, and `keys` is unused.
    return ReusableStep(call=b"", keys=0, other=generation, renewal=renewal)


def record_pins(context: CommandContext, run: Run, events: Sequence[Event], cut: Cut) -> None:
    """Store the pins of a retry, and lift those of the steps that it repeats. Call it before `record_dropped`.

    ``cut`` is the retry's plan. It names the steps to pin, the clean-up steps, and the positions of the ``events``
    that caused the run's end.
    """
    for path in sorted(failed_compensations(events) - {*cut.pinned}):
        _unpin_compensation(context, run, path)
    # The retry repeats the clean-up steps and the steps that caused the run's end, even if an earlier retry has pinned
    # them.
    for path in sorted({*cut.cleanup, *(path_of(events[at]) for at in cut.causes)}):
        _unpin_step(context, run, path)
    for path in sorted(cut.pinned):
        context.txn.put(keyspace.pinned_step_key(run.id, path), b"")


def _unpin_compensation(context: CommandContext, run: Run, path: str) -> None:
    """Let a failed compensation that an earlier retry has pinned be attempted again, by removing its stored failure."""
    txn = context.txn
    if reuse.has_pin(txn, run, path):
        txn.delete(keyspace.pinned_step_key(run.id, path))
        if record := reuse.find(txn, run.id, path):
            reuse.put(context, run, path, record._replace(answer=b""))


def _unpin_step(context: CommandContext, run: Run, path: str) -> None:
    """Let a step run again. The pinned ends of its compensation and of its saga's check then no longer apply."""
    txn = context.txn
    txn.delete(keyspace.pinned_step_key(run.id, path))
    for saga_step in f"{UNDO}{path}", f"{UNDO}{path}{OUTCOME}":
        if reuse.has_pin(txn, run, saga_step):
            txn.delete(keyspace.pinned_step_key(run.id, saga_step))
            txn.delete(keyspace.dropped_step_key(run.id, saga_step))


def store_parts(
    context: CommandContext,
    run: Run,
    old: Iterable[Event],
    kept: Iterable[Event],
    undone: Collection[str],
) -> None:
    """Store the parts of the steps that a retry repeats, except those that led to a failure.

    ``old`` is the history before the retry, and ``kept`` the events that remain. Steps in ``undone`` lose all their
    parts.
    """
    for path in undone:
        keyspace.clear(context.txn, reuse.parts_prefix(run, path))
    # A step whose success stays in the history is not repeated, and needs no parts.
    completed = {event.path for event in kept if isinstance(event, ActivityEnded) and event.ok}
    for event in old:
        match event:
            case Remembered(path, part) if path not in completed and path not in undone:
                key = reuse.parts_prefix(run, path) + part.encode()
                context.txn.put(key, encode(event, floats=True))
            case AttemptFailed(path, error=failure) | ActivityEnded(path, ok=False, value=failure):
                # A failure can name the parts that the next attempt must compute again. Those nested in them go too.
                if redo := parts_to_redo(failure):
                    prefix = reuse.parts_prefix(run, path)
                    for key in [key for key, _ in context.txn.scan(prefix)]:
                        if is_inside(key[len(prefix) :].decode(), redo):
                            context.txn.delete(key)
            case _:
                pass


def record_dropped(
    context: CommandContext,
    run: Run,
    dropped: Sequence[Event],
    undone: Collection[str],
    handled: Collection[str],
    new_key: ReusableStep,
    *,
    renewed: bool,
) -> None:
    """Store a record for each step that a retry drops from the history of ``run``.

    Steps in ``undone`` were compensated, so the run repeats them. Steps in ``handled`` keep their failures. ``renewed``
    stands for ``retry --new-key``: further attempts use new idempotency keys. ``new_key`` is the `new_key_record`.
    """
    rules = runs.rules_of(context.txn, run)
    # A terminated run gets special treatment below, unless a release up to 0.4 has started it. Its rules then lack
    # `retries_undo_end`.
    was_interrupted = run.status == runs.TERMINATED and rules.retries_undo_end
    outcomes = step_outcomes(dropped) if rules.records_outcomes else {}
    # The outcome of each dropped step that may have taken effect, by path. Runs of early releases record none.
    effects = {path: each.value for path, each in outcomes.items() if each.may_have_effect}
    # A terminated run had no chance to compensate. Its saga may still have to find out whether these steps took effect,
    # which needs their old keys. So they keep those even with `renewed`.
    in_doubt = _steps_in_doubt(dropped) if was_interrupted else ()
    # A compensated step will do its work again, so its compensation needs a new key too.
    for path in undone:
        reuse.put(context, run, f"{UNDO}{path}", new_key)
    for event in dropped:
        match event:
            # A compensation gets a record here only if it is in `handled`, and so keeps its failure. If its step will
            # be repeated, the loop above has stored one.
            case ActivityEnded(path) if path.startswith(UNDO) and path not in handled:
                continue
            case ActivityEnded(path, ok=ok):
                # A result is reused, unless the activity has stopped early because it was cancelled. A failure is
                # reused only if the code has handled it.
                is_reusable = has_whole_result(event) if ok else path in handled
                # `--new-key` applies only to the steps that will be attempted again.
                needs_new_key = renewed and not is_reusable and path not in in_doubt
                if path in undone or needs_new_key:
                    record = new_key
                else:
                    record = _with_same_key(context, run, event, effects, is_reusable=is_reusable)
            # A recorded value, such as a random number, is reused. Its kind stands in for the call.
            case ValueRecorded(path, kind):
                answer = encode(event, floats=True)
                record = ReusableStep(call=kind.encode(), keys=0, other=0, answer=answer)
            case _:
                continue
        reuse.put(context, run, path, record)


def _with_same_key(
    context: CommandContext,
    run: Run,
    event: ActivityEnded,
    effects: Mapping[str, str],
    *,
    is_reusable: bool,
) -> ReusableStep:
    """Return the record of a dropped step that keeps its idempotency key.

    If the step ``is_reusable``, the record has its end. Otherwise it has the step's outcome from ``effects``, if any.
    """
    path, call = event.path, event.call
    is_marked = event.any_arguments
    keys = reuse.key_generation(context.txn, run, path, call, is_marked=is_marked)
    # `trigger` is a field that only earlier releases set, in the end of a compensation. Their retries replaced it with
    # `REUSED`. Members of different releases must store the same bytes, so this one does the same.
    end = event._replace(trigger=REUSED) if event.trigger else event
    answer = encode(end, floats=True) if is_reusable else b""
    renewal = _renewal(context.txn, run, path)
    outcome = "" if is_reusable else effects.get(path, "")
    return ReusableStep(
        call=call,
        keys=keys,
        other=run.generation + 1,
        answer=answer,
        renewal=renewal,
        outcome=outcome,
        any_arguments=is_marked,
    )


def _steps_in_doubt(events: Iterable[Event]) -> set[str]:
    """Return the steps that failed with an unknown outcome, unless a saga has found that they had no effect."""
    is_unknown = {
        event.path: is_in_doubt(event)
        for event in events
        if isinstance(event, ActivityEnded) and not event.ok
    }
    # `is_unknown` has only failed steps. If a saga's check of a step has failed with a known outcome, the step had no
    # effect. Any other check, or none, leaves the doubt.
    known_failures = {path for path, unknown in is_unknown.items() if not unknown}
    return {
        path
        for path, unknown in is_unknown.items()
        if unknown and f"{UNDO}{path}{OUTCOME}" not in known_failures
    }


def record_cleanup(
    context: CommandContext,
    run: Run,
    dropped: Iterable[Event],
    cleanup: Collection[str],
    new_key: ReusableStep,
) -> None:
    """Replace the records of the steps in ``cleanup``, so that they are executed again with new keys."""
    for event in dropped:
        match event:
            case ActivityEnded(path) if path in cleanup:
                reuse.put(context, run, path, new_key)
            # `RESTART` in place of a call makes the child start again from the beginning.
            case ChildRequested(path) if path in cleanup:
                reuse.put(
                    context, run, path, ReusableStep(RESTART, keys=0, other=run.generation + 1)
                )
            case _:
                pass


def renew_keys(
    context: CommandContext,
    run: Run,
    kept: Iterable[Event],
    interrupted: Sequence[Event] | None,
    new_key: ReusableStep,
) -> None:
    """Give all further attempts new idempotency keys, for ``retry --new-key``.

    A kept step with an unknown outcome keeps its old key, since it may have taken effect. A key that the code has
    chosen changes only for steps that were attempted.

    ``interrupted`` is the whole history if the run was terminated, and otherwise None. Any step without an event may
    have been in flight at a termination, so those steps keep their keys too. If one had not started, its key is still
    unused.
    """
    # Give each kept step in doubt a record with its present key, so that the default record does not apply to it.
    for event in kept:
        if isinstance(event, ActivityEnded) and is_in_doubt(event):
            keys = reuse.key_generation(
                context.txn, run, event.path, event.call, is_marked=event.any_arguments
            )
            renewal = _renewal(context.txn, run, event.path)
            record = ReusableStep(event.call, keys, other=run.generation + 1, renewal=renewal)
            reuse.put(context, run, event.path, record)
    if interrupted is None:
        # Steps without a record get a new generated key. With `renewal=0`, a key that the code has chosen stays.
        reuse.put(context, run, DEFAULT_PATH, new_key._replace(renewal=0))
        return
    # The run was terminated, so only the steps that cannot have been in flight get new keys.
    for path in _steps_between_attempts(interrupted, runs.end_time(context.txn, run)):
        reuse.put(context, run, path, new_key)
    # This default record changes no key. It only makes `has_new_keys` true, so that the run's children get new keys.
    if not reuse.has_new_keys(context.txn, run):
        reuse.put(
            context, run, DEFAULT_PATH, ReusableStep(call=b"", keys=0, other=run.key_generation)
        )


def _steps_between_attempts(events: Iterable[Event], now: Millis) -> list[str]:
    """Return the steps that are waiting for their next attempt, and of which no attempt may have taken effect."""
    next_at: dict[str, Millis] = {}
    in_doubt: set[str] = set()
    for event in events:
        if isinstance(event, AttemptFailed) and not event.path.endswith(OUTCOME):
            next_at[event.path] = event.next_at
            # `lost` counts the attempts that never finished, as when their node crashed.
            if event.lost or outcome_of_failure(event.error).may_have_effect:
                in_doubt.add(event.path)
        elif isinstance(event, ActivityEnded):
            next_at.pop(event.path, None)
    # An attempt that was due by `now` may have been in flight.
    return [path for path, at in next_at.items() if at > now and path not in in_doubt]
