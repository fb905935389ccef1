"""Remembers the steps that a retry drops from a history, for the moment when the run reaches them again.

`charge(100)` fails an order, and a retry drops that step's events so that it runs again. The history no longer shows
the step, but the payment provider has seen its idempotency key. So the retry stores a `ReusableStep` under the step's
path, and the node that executes the run looks it up when the code gets there:

    before the retry              the code now calls    the step
    it failed                     charge(100)           is attempted with the same key
    it failed                     charge(90)            is attempted with a new key
    it returned, or its failure   charge(100)           gets the recorded end, without an attempt
      was handled by the code
    it was compensated            anything              is attempted with a new key

Under the old key, the provider would reject another call or return the earlier result, even a refunded one.

A generated key contains a *generation*, the number of one history of the run. Each retry starts a generation, so "a new
key" means the number of that one. `Run.key_generation` is the number to use by default, which a retry does not change.
So if it equals `Run.generation`, the run was not retried and has no records, and the functions here return early.

Invariants:

- A completed step that was not compensated is never repeated with the same call, unless it is *clean-up*: a step such
  as the release of a lock in a `finally` block.
- A *pinned* step ends as it did even if its call changes. Suppose that `charge` failed, and the code sent an invoice
  instead. That failure is pinned, since a charge that succeeded in the retry would make the customer pay twice.
- A repeated attempt keeps its idempotency key.
- A different call never reuses an idempotency key, unless the code has chosen that key, or the step is *marked* with
  `Compute.allow_changed_arguments`.

A *part* is a result that an activity saved with `remember` before it ended. Parts are stored among these records, under
the step's path, a zero byte and the part's name.

A *saga* undoes its finished steps after a failure. The *compensation* of ``charge`` has the path ``undo/charge``
(`UNDO`). If it is unknown whether ``charge`` took effect, the step is *in doubt*, and the saga first checks that in a
step ``undo/charge#outcome`` (`OUTCOME`).

`raftoral.machines.starts.retries` calls most functions that write. Where they get the run as it was before the retry,
the retry's own generation is ``run.generation + 1``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftoral.codec import (
    Sealed,
    may_be_sealed,
    normalize_packed,
    pack_record,
    trim_defaults,
    unpack_record,
    unpack_trusted,
)
from raftoral.machines import keyspace
from raftoral.machines.records import runs
from raftoral.machines.retry.steps import path_of
from raftoral.machines.retry.truncation import failed_compensations
from raftoral.replay.attempt_outcomes import (
    has_whole_result,
    is_in_doubt,
    recorded_outcome,
    step_outcomes,
)
from raftoral.replay.effects.sagas import OUTCOME, REUSED, UNDO
from raftoral.replay.errors.failures import outcome_of_failure
from raftoral.replay.history import (
    ActivityEnded,
    AttemptFailed,
    AttemptOutcome,
    ChildRequested,
    Remembered,
    ValueRecorded,
    decode,
    encode,
    is_inside,
    parts_to_redo,
    sealed_in,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from raftoral.ids import Millis, RunId
    from raftoral.kv import Reader
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.machines.retry.truncation import Cut
    from raftoral.replay.history import Event
    from raftoral.replay.rules import Rules


class ReusableStep(NamedTuple):
    """The record of one dropped step.

    - ``call``: the packed call that it made. An empty one matches no call, so the step gets a new key.
    - ``keys``: the generation in its idempotency key if the code makes the same call again.
    - ``other``: the generation in its key if the code makes a different call.
    - ``answer``: the encoded event to reuse as its end, or empty if it must be attempted.
    - ``renewal``: the generation in which it last got a new key regardless of its call, or 0. That number is appended
      to a key that the code has chosen (`raftoral.machines.retry.explicit_keys`).
    - ``outcome``: its `AttemptOutcome`, if it must be attempted although it may have taken effect.
    - ``any_arguments``: whether it was marked with ``allow_changed_arguments`` when it made that call.
    - ``key``: a digest of the key that the code had chosen for it, if any (`explicit_keys.identity`).
    """

    call: bytes
    keys: int
    other: int
    answer: bytes = b""
    renewal: int = 0
    outcome: str = ""
    any_arguments: bool = False
    key: str = ""

    def is_same_work(self, call: bytes, *, is_marked: bool) -> bool:
        """Return whether an attempt of ``call`` continues the recorded step."""
        # A step that is marked, now or before, may change its arguments. But an empty `call` demands a new key.
        if self.call and (is_marked or self.any_arguments):
            return True
        return normalize_packed(self.call) == normalize_packed(call)


DEFAULT_PATH = ""
"""The path of the default record. It exists if steps without their own record get new keys."""

_RESTART = b"restart"
"""The ``call`` in the record of a child that must start again from the beginning."""


def find(reader: Reader, run_id: RunId, path: str) -> ReusableStep | None:
    """Return the record of a step, or None."""
    data = reader.get(keyspace.dropped_step_key(run_id, path))
    return None if data is None else ReusableStep(*unpack_record(data))


def key_generation(
    reader: Reader, run: Run, path: str, call: bytes, *, is_marked: bool = False
) -> int:
    """Return the generation to use in the idempotency key of a step that makes ``call``."""
    if run.key_generation == run.generation:
        return run.key_generation
    record = find(reader, run.id, path) or find(reader, run.id, DEFAULT_PATH)
    if record is None:
        return run.key_generation
    return record.keys if record.is_same_work(call, is_marked=is_marked) else record.other


def _renewal(reader: Reader, run: Run, path: str) -> int:
    """Return the `ReusableStep.renewal` of a step, or 0 if it has no record."""
    record = find(reader, run.id, path)
    return 0 if record is None else record.renewal


def new_key_record(run: Run, rules: Rules) -> ReusableStep:
    """Return the record that gives a step a new idempotency key in the generation after that of ``run``."""
    generation = run.generation + 1
    # A run's *rules* are flags for the behaviour of the release that started it. Early releases never changed a key
    # that the code had chosen.
    renewal = generation if rules.renews_explicit_keys else 0
    # The empty call matches none, so `other` always applies, and `keys` is unused.
    return ReusableStep(call=b"", keys=0, other=generation, renewal=renewal)


def is_completed(reader: Reader, run: Run, path: str) -> bool:
    """Return whether a step succeeded before the retry and was not compensated."""
    record = find(reader, run.id, path)
    end = decode(record.answer) if record is not None and record.answer else None
    return isinstance(end, ActivityEnded) and end.ok


def renew_compensation(context: CommandContext, run: Run, path: str) -> bool:
    """Give a new key to the compensation of a step that was executed again; return whether it had succeeded before.

    The recorded end of that compensation must not be reused, since there is new work to undo.
    """
    txn, undo = context.txn, UNDO + path
    has_succeeded = is_completed(txn, run, undo)
    # A pinned compensation has a recorded end too, although that may be a failure.
    if has_succeeded or _has_pin(txn, run, undo):
        txn.delete(keyspace.pinned_step_key(run.id, undo))
        # The retry has already begun its generation here, so unlike in `new_key_record`, nothing is added to it.
        new_key = ReusableStep(call=b"", keys=0, other=run.generation, renewal=run.generation)
        put(context, run, undo, new_key)
    return has_succeeded


def call_of(reader: Reader, run: Run, path: str) -> bytes:
    """Return the call that a step made before the retry; empty if there is no record."""
    record = None if run.key_generation == run.generation else find(reader, run.id, path)
    return b"" if record is None else record.call


def was_dropped(reader: Reader, run: Run, path: str) -> bool:
    """Return whether a retry may have dropped a step. A dropped compensation may have no record, so each counts."""
    return path.startswith(UNDO) or find(reader, run.id, path) is not None


def answer_of(reader: Reader, run: Run, path: str, call: bytes) -> bytes:
    """Return the event that ended a step before the retry; empty if it cannot be reused for ``call``."""
    if run.key_generation == run.generation:
        return b""
    record = find(reader, run.id, path)
    if record is None or not record.answer:
        return b""
    is_same_call = normalize_packed(record.call) == normalize_packed(call)
    return record.answer if is_same_call or is_pinned(reader, run, path) else b""


def is_pinned(reader: Reader, run: Run, path: str) -> bool:
    """Return whether a step keeps its earlier end even if its call changes, as every reused compensation does."""
    return path.startswith(UNDO) or _has_pin(reader, run, path)


def _has_pin(reader: Reader, run: Run, path: str) -> bool:
    """Return whether a pin is stored for a step."""
    return reader.get(keyspace.pinned_step_key(run.id, path)) is not None


def pinned_steps(reader: Reader, run: Run) -> set[str]:
    """Return the steps that retries have pinned."""
    prefix = keyspace.pinned_step_key(run.id, "")
    return {key[len(prefix) :].decode() for key, _ in reader.scan(prefix)}


def record_pins(context: CommandContext, run: Run, events: Sequence[Event], cut: Cut) -> None:
    """Store the pins of a retry, and lift those of the steps that it repeats. Call it before `record_dropped`.

    ``cut`` is the retry's plan. It names the steps to pin, the clean-up steps, and the positions of the ``events``
    that caused the run's end.
    """
    txn = context.txn
    # A failed compensation that is no longer pinned is attempted again, so its recorded failure is removed.
    for path in sorted(failed_compensations(events) - {*cut.pinned}):
        if _has_pin(txn, run, path):
            txn.delete(keyspace.pinned_step_key(run.id, path))
            if record := find(txn, run.id, path):
                put(context, run, path, record._replace(answer=b""))
    # The retry repeats the clean-up steps and the steps that caused the run's end, even if an earlier retry has pinned
    # them.
    repeated = {*cut.cleanup, *(path_of(events[at]) for at in cut.causes)}
    for path in sorted(repeated):
        txn.delete(keyspace.pinned_step_key(run.id, path))
        # The step runs again, so the pinned ends of its compensation and of its saga's check no longer apply.
        for saga_step in f"{UNDO}{path}", f"{UNDO}{path}{OUTCOME}":
            if _has_pin(txn, run, saga_step):
                txn.delete(keyspace.pinned_step_key(run.id, saga_step))
                txn.delete(keyspace.dropped_step_key(run.id, saga_step))
    for path in sorted(cut.pinned):
        txn.put(keyspace.pinned_step_key(run.id, path), b"")


def earlier_outcome(
    reader: Reader, run: Run, path: str, call: bytes, *, is_marked: bool = False
) -> AttemptOutcome:
    """Return the outcome with which a step that makes ``call`` starts after a retry."""
    record = find(reader, run.id, path)
    if not (record and record.outcome and record.is_same_work(call, is_marked=is_marked)):
        return AttemptOutcome.NOT_STARTED
    # The recorded outcome may also be `DONE`, if the activity had returned but its result was lost. The run does not
    # know that result, so this counts as unknown.
    is_partial = record.outcome == AttemptOutcome.PARTIAL
    return AttemptOutcome.PARTIAL if is_partial else AttemptOutcome.UNKNOWN


def other_call_in_doubt(reader: Reader, run: Run, path: str, call: bytes) -> ReusableStep | None:
    """Return a step's record if it made another call than ``call`` before the retry, and that may have taken effect."""
    record = find(reader, run.id, path) if run.retried else None
    if record is None or record.is_same_work(call, is_marked=False):
        return None
    end = decode(record.answer) if record.answer else None
    # If the code has handled that call's failure, the record has the failure's event in `answer`, and no `outcome`.
    # Return it with the outcome from that event instead.
    if isinstance(end, ActivityEnded) and not end.ok and recorded_outcome(end).may_have_effect:
        return record._replace(answer=b"", outcome=recorded_outcome(end).value)
    return record if record.outcome else None


def parts_of(reader: Reader, run: Run, path: str) -> dict[str, bytes]:
    """Return the encoded events of a step's parts that were recorded before the retry, by name."""
    if run.key_generation == run.generation:
        return {}
    prefix = _parts_prefix(run, path)
    return {key[len(prefix) :].decode(): data for key, data in reader.scan(prefix)}


def events_of(reader: Reader, run: Run) -> list[bytes]:
    """Return all events that `answer_of` and `parts_of` can return."""
    if run.key_generation == run.generation:
        return []
    prefix = keyspace.dropped_step_key(run.id, "")
    events = (
        # A key with a zero byte is that of a part, and its value is the event itself.
        data if b"\0" in key[len(prefix) :] else ReusableStep(*unpack_record(data)).answer
        for key, data in reader.scan(prefix)
    )
    return [data for data in events if data]


def sealed_calls(reader: Reader, run: Run) -> list[Sealed]:
    """Return all encrypted (*sealed*) calls that `call_of` can return."""
    steps = steps_of(reader, run) if run.encrypted and run.retried else ()
    calls = (unpack_trusted(step.call) for _, step in steps if may_be_sealed(step.call))
    return [sealed for each in calls if (sealed := sealed_in(each))]


def steps_of(reader: Reader, run: Run) -> Iterator[tuple[str, ReusableStep]]:
    """Yield the path and the record of each dropped step."""
    prefix = keyspace.dropped_step_key(run.id, "")
    for key, data in reader.scan(prefix):
        # A key with a zero byte is that of a part.
        if b"\0" not in (path := key[len(prefix) :]):
            yield path.decode(), ReusableStep(*unpack_record(data))


def _parts_prefix(run: Run, path: str) -> bytes:
    return keyspace.dropped_step_key(run.id, f"{path}\0")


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
        keyspace.clear(context.txn, _parts_prefix(run, path))
    # A step whose success stays in the history is not repeated, and needs no parts.
    completed = {event.path for event in kept if isinstance(event, ActivityEnded) and event.ok}
    for event in old:
        match event:
            case Remembered(path, part) if path not in completed and path not in undone:
                key = _parts_prefix(run, path) + part.encode()
                context.txn.put(key, encode(event, floats=True))
            case AttemptFailed(path, error=failure) | ActivityEnded(path, ok=False, value=failure):
                # A failure can name the parts that the next attempt must compute again. Those nested in them go too.
                if redo := parts_to_redo(failure):
                    prefix = _parts_prefix(run, path)
                    for key in [key for key, _ in context.txn.scan(prefix)]:
                        if is_inside(key[len(prefix) :].decode(), redo):
                            context.txn.delete(key)
            case _:
                pass


def has_new_keys(reader: Reader, run: Run) -> bool:
    """Return whether the run was retried with new keys for all steps."""
    return find(reader, run.id, DEFAULT_PATH) is not None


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
        put(context, run, f"{UNDO}{path}", new_key)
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
        put(context, run, path, record)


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
    keys = key_generation(context.txn, run, path, call, is_marked=is_marked)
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
                put(context, run, path, new_key)
            case ChildRequested(path) if path in cleanup:
                put(context, run, path, ReusableStep(_RESTART, keys=0, other=run.generation + 1))
            case _:
                pass


def must_restart(reader: Reader, run: Run, path: str) -> bool:
    """Return whether the child of a step must start again."""
    return run.key_generation != run.generation and call_of(reader, run, path) == _RESTART


def take_restart(context: CommandContext, run: Run, path: str) -> bool:
    """Return whether the child of a step must start again, and delete that mark so that it applies only once."""
    if not must_restart(context.txn, run, path):
        return False
    context.txn.delete(keyspace.dropped_step_key(run.id, path))
    return True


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
            keys = key_generation(
                context.txn, run, event.path, event.call, is_marked=event.any_arguments
            )
            renewal = _renewal(context.txn, run, event.path)
            record = ReusableStep(event.call, keys, other=run.generation + 1, renewal=renewal)
            put(context, run, event.path, record)
    if interrupted is None:
        # Steps without a record get a new generated key. With `renewal=0`, a key that the code has chosen stays.
        put(context, run, DEFAULT_PATH, new_key._replace(renewal=0))
        return
    # The run was terminated, so only the steps that cannot have been in flight get new keys.
    for path in _steps_between_attempts(interrupted, runs.end_time(context.txn, run)):
        put(context, run, path, new_key)
    # This default record changes no key. It only makes `has_new_keys` true, so that the run's children get new keys.
    if not has_new_keys(context.txn, run):
        put(context, run, DEFAULT_PATH, ReusableStep(call=b"", keys=0, other=run.key_generation))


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


def put(context: CommandContext, run: Run, path: str, record: ReusableStep) -> None:
    """Store the record of a step."""
    # Trailing defaults are omitted. But earlier releases always store the first four fields, up to `answer`.
    fields = record[: max(4, len(trim_defaults(record)))]
    context.txn.put(keyspace.dropped_step_key(run.id, path), pack_record(fields))
