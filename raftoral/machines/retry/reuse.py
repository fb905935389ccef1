"""Remembers the steps that a retry drops from a history, for the moment when the run reaches them again.

`charge(100)` fails an order, and a retry drops that step's events so that it runs again. The history no longer shows
the step, but the payment provider has seen its idempotency key. So the retry stores a `ReusableStep` under the step's
path, and the run's owner looks it up when the code gets there:

    before the retry              the code now calls    the step
    it failed                     charge(100)           is attempted with the same key
    it failed                     charge(90)            is attempted with a new key
    it returned, or its failure   charge(100)           gets the recorded end, without an attempt
      was handled by the code
    it was compensated            anything              is attempted with a new key

Under the old key, the provider would reject another call or return the earlier result, even a refunded one.

A generated key contains a *generation*, the number of one history of the run. Each retry starts a generation, so "a new
key" means the number of that one. `Run.key_generation` is the number to use by default. If it equals the current
generation, the run was not retried, and has no records.

Invariants:

- A completed step that was not compensated is never repeated, unless it is clean-up (`Cut.cleanup`).
- A *pinned* step ends as it did even if its call changes. A failure is pinned if its fallback has done the work.
- A repeated attempt keeps its idempotency key.
- A different call never reuses an idempotency key, unless the code has chosen that key, or the step is *marked* with
  `Compute.allow_changed_arguments`.

A *part* is a result that an activity saved with `remember` before it ended. Parts are stored among these records, under
the step's path, a zero byte and the part's name. `raftoral.machines.starts.retries` calls the functions that write.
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
    - ``any_arguments``: whether it was marked when it made that call.
    - ``key``: the `explicit_keys.identity` of the chosen key that it has sent, if any.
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
    record = find(reader, run.id, path)
    return 0 if record is None else record.renewal


def new_key_record(run: Run, rules: Rules) -> ReusableStep:
    """Return the record that gives a step a new idempotency key in the generation after that of ``run``."""
    generation = run.generation + 1
    renewal = generation if rules.renews_explicit_keys else 0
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
    if has_succeeded or _has_pin(txn, run, undo):
        txn.delete(keyspace.pinned_step_key(run.id, undo))
        new_key = ReusableStep(call=b"", keys=0, other=run.generation, renewal=run.generation)
        put(context, run, undo, new_key)
    return has_succeeded


def call_of(reader: Reader, run: Run, path: str) -> bytes:
    """Return the call that a step made before the retry; empty if there is no record."""
    record = None if run.key_generation == run.generation else find(reader, run.id, path)
    return b"" if record is None else record.call


def was_dropped(reader: Reader, run: Run, path: str) -> bool:
    """Return whether a retry may have dropped a step from the history. Not every compensation has a record."""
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
    return reader.get(keyspace.pinned_step_key(run.id, path)) is not None


def pinned_steps(reader: Reader, run: Run) -> set[str]:
    """Return the steps that retries have pinned."""
    prefix = keyspace.pinned_step_key(run.id, "")
    return {key[len(prefix) :].decode() for key, _ in reader.scan(prefix)}


def record_pins(context: CommandContext, run: Run, events: Sequence[Event], cut: Cut) -> None:
    """Store the pins of a cut, and lift those of the steps that it repeats. Call it before `record_dropped`."""
    txn = context.txn
    # A failed compensation that is no longer pinned is attempted again, so its recorded failure is removed.
    for path in sorted(failed_compensations(events) - {*cut.pinned}):
        if _has_pin(txn, run, path):
            txn.delete(keyspace.pinned_step_key(run.id, path))
            if record := find(txn, run.id, path):
                put(context, run, path, record._replace(answer=b""))
    for path in sorted({*cut.cleanup, *(path_of(events[at]) for at in cut.causes)}):
        txn.delete(keyspace.pinned_step_key(run.id, path))
        # The step runs again, so what its saga had found out about it, or undone, no longer applies.
        for resolution in f"{UNDO}{path}", f"{UNDO}{path}{OUTCOME}":
            if _has_pin(txn, run, resolution):
                txn.delete(keyspace.pinned_step_key(run.id, resolution))
                txn.delete(keyspace.dropped_step_key(run.id, resolution))
    for path in sorted(cut.pinned):
        txn.put(keyspace.pinned_step_key(run.id, path), b"")


def earlier_outcome(
    reader: Reader, run: Run, path: str, call: bytes, *, is_marked: bool = False
) -> AttemptOutcome:
    """Return the outcome with which a step that makes ``call`` starts after a retry."""
    record = find(reader, run.id, path)
    if not (record and record.outcome and record.is_same_work(call, is_marked=is_marked)):
        return AttemptOutcome.NOT_STARTED
    # A step that was done is attempted again only if its result was lost.
    is_partial = record.outcome == AttemptOutcome.PARTIAL
    return AttemptOutcome.PARTIAL if is_partial else AttemptOutcome.UNKNOWN


def other_call_in_doubt(reader: Reader, run: Run, path: str, call: bytes) -> ReusableStep | None:
    """Return the record of a step that made another call before the retry, which has no result but may have worked."""
    record = find(reader, run.id, path) if run.retried else None
    if record is None or record.is_same_work(call, is_marked=False):
        return None
    end = decode(record.answer) if record.answer else None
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
    """Return all encrypted calls that `call_of` can return."""
    steps = steps_of(reader, run) if run.encrypted and run.retried else ()
    calls = (unpack_trusted(step.call) for _, step in steps if may_be_sealed(step.call))
    return [sealed for each in calls if (sealed := sealed_in(each))]


def steps_of(reader: Reader, run: Run) -> Iterator[tuple[str, ReusableStep]]:
    """Yield the path and the record of each dropped step."""
    prefix = keyspace.dropped_step_key(run.id, "")
    for key, data in reader.scan(prefix):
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
    completed = {event.path for event in kept if isinstance(event, ActivityEnded) and event.ok}
    for event in old:
        match event:
            case Remembered(path, part) if path not in completed and path not in undone:
                key = _parts_prefix(run, path) + part.encode()
                context.txn.put(key, encode(event, floats=True))
            case AttemptFailed(path, error=failure) | ActivityEnded(path, ok=False, value=failure):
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

    Steps in ``undone`` were compensated, so the run repeats them. Steps in ``handled`` keep their failures. With
    ``renewed``, all further attempts use new idempotency keys, except those of a terminated run's steps with an unknown
    outcome: a saga may still have to resolve them. ``new_key`` is the `new_key_record`.
    """
    rules = runs.rules_of(context.txn, run)
    was_interrupted = run.status == runs.TERMINATED and rules.retries_undo_end
    outcomes = step_outcomes(dropped) if rules.records_outcomes else {}
    effects = {path: each.value for path, each in outcomes.items() if each.may_have_effect}
    in_doubt = _steps_in_doubt(dropped) if was_interrupted else ()
    for path in undone:
        put(context, run, f"{UNDO}{path}", new_key)
    for event in dropped:
        match event:
            case ActivityEnded(path) if path.startswith(UNDO) and path not in handled:
                continue  # The loop above has stored a record for each compensation whose step will be repeated.
            case ActivityEnded(path, ok=ok):
                is_reusable = has_whole_result(event) if ok else path in handled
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
    """Return the record of a dropped step that keeps its idempotency key: with its end, or else with its outcome."""
    path, call = event.path, event.call
    is_marked = event.any_arguments
    keys = key_generation(context.txn, run, path, call, is_marked=is_marked)
    end = event._replace(trigger=REUSED) if event.trigger else event
    answer = encode(end, floats=True) if is_reusable else b""
    renewal = _renewal(context.txn, run, path)
    outcome = "" if is_reusable else effects.get(path, "")
    return ReusableStep(call, keys, run.generation + 1, answer, renewal, outcome, is_marked)


def _steps_in_doubt(events: Iterable[Event]) -> set[str]:
    """Return the steps that failed with an unknown outcome, unless a saga has found that they had no effect."""
    is_unknown = {
        event.path: is_in_doubt(event)
        for event in events
        if isinstance(event, ActivityEnded) and not event.ok
    }
    return {
        path
        for path, unknown in is_unknown.items()
        if unknown and is_unknown.get(f"{UNDO}{path}{OUTCOME}", True)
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
    for event in kept:
        if isinstance(event, ActivityEnded) and is_in_doubt(event):
            keys = key_generation(
                context.txn, run, event.path, event.call, is_marked=event.any_arguments
            )
            renewal = _renewal(context.txn, run, event.path)
            record = ReusableStep(event.call, keys, run.generation + 1, renewal=renewal)
            put(context, run, event.path, record)
    if interrupted is None:
        put(context, run, DEFAULT_PATH, new_key._replace(renewal=0))
        return
    for path in _steps_between_attempts(interrupted, runs.end_time(context.txn, run)):
        put(context, run, path, new_key)
    if not has_new_keys(context.txn, run):
        put(context, run, DEFAULT_PATH, ReusableStep(call=b"", keys=0, other=run.key_generation))


def _steps_between_attempts(events: Iterable[Event], now: Millis) -> list[str]:
    """Return the steps that are waiting for their next attempt, and of which no attempt may have taken effect."""
    next_at: dict[str, Millis] = {}
    in_doubt: set[str] = set()
    for event in events:
        if isinstance(event, AttemptFailed) and not event.path.endswith(OUTCOME):
            next_at[event.path] = event.next_at
            if event.lost or outcome_of_failure(event.error).may_have_effect:
                in_doubt.add(event.path)
        elif isinstance(event, ActivityEnded):
            next_at.pop(event.path, None)
    return [path for path, at in next_at.items() if at > now and path not in in_doubt]


def put(context: CommandContext, run: Run, path: str, record: ReusableStep) -> None:
    """Store the record of a step."""
    fields = record[: max(4, len(trim_defaults(record)))]
    context.txn.put(keyspace.dropped_step_key(run.id, path), pack_record(fields))
