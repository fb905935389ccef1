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
key" means the number of that one. If the charge failed in generation 0, its record is::

    ReusableStep(call=<charge(100)>, keys=0, other=1)    # The same call gets the key of 0, and any other that of 1.

`Run.key_generation` is the number to use by default, which a retry does not change. So if it equals `Run.generation`,
the run was not retried and has no records, and the functions here return early.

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
(`UNDO`). A step is *in doubt* if it is unknown whether it took effect.

This file has the records and the look-ups. `raftoral.machines.retry.dropped_steps` writes them during the retry.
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
from raftoral.replay.attempt_outcomes import (
    recorded_outcome,
)
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.history import (
    ActivityEnded,
    AttemptOutcome,
    decode,
    sealed_in,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.ids import RunId
    from raftoral.kv import Reader
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run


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

RESTART = b"restart"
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
    if has_succeeded or has_pin(txn, run, undo):
        txn.delete(keyspace.pinned_step_key(run.id, undo))
        # No call matches an empty `call`, so `keys` is unused. The compensation gets the key of the current generation.
        new_key = ReusableStep(call=b"", keys=0, other=run.generation, renewal=run.generation)
        put(context, run, undo, new_key)
    return has_succeeded


def call_of(reader: Reader, run: Run, path: str) -> bytes:
    """Return the call that a step made before the retry; empty if there is no record."""
    record = None if run.key_generation == run.generation else find(reader, run.id, path)
    return b"" if record is None else record.call


def was_dropped(reader: Reader, run: Run, path: str) -> bool:
    """Return whether a retry may have dropped a step. A dropped compensation may have no record, so each counts."""
    # A retry stores no record for a failed compensation, unless it keeps that failure or repeats the step.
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
    return path.startswith(UNDO) or has_pin(reader, run, path)


def has_pin(reader: Reader, run: Run, path: str) -> bool:
    """Return whether a pin is stored for a step."""
    return reader.get(keyspace.pinned_step_key(run.id, path)) is not None


def pinned_steps(reader: Reader, run: Run) -> set[str]:
    """Return the steps that retries have pinned."""
    prefix = keyspace.pinned_step_key(run.id, "")
    return {key[len(prefix) :].decode() for key, _ in reader.scan(prefix)}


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
    # Suppose that `charge(100)` timed out, the code caught that error, and it now calls `charge(90)`. The record has
    # the timeout as its `answer`, and no `outcome`. The first charge is in doubt too, so take the outcome from there.
    if isinstance(end, ActivityEnded) and not end.ok and recorded_outcome(end).may_have_effect:
        return record._replace(answer=b"", outcome=recorded_outcome(end).value)
    return record if record.outcome else None


def parts_of(reader: Reader, run: Run, path: str) -> dict[str, bytes]:
    """Return the encoded events of a step's parts that were recorded before the retry, by name."""
    if run.key_generation == run.generation:
        return {}
    prefix = parts_prefix(run, path)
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


def parts_prefix(run: Run, path: str) -> bytes:
    """Return the prefix of the keys of a step's parts."""
    return keyspace.dropped_step_key(run.id, f"{path}\0")


def has_new_keys(reader: Reader, run: Run) -> bool:
    """Return whether the run was retried with new keys for all steps."""
    return find(reader, run.id, DEFAULT_PATH) is not None


def must_restart(reader: Reader, run: Run, path: str) -> bool:
    """Return whether the child of a step must start again."""
    return run.key_generation != run.generation and call_of(reader, run, path) == RESTART


def take_restart(context: CommandContext, run: Run, path: str) -> bool:
    """Return whether the child of a step must start again, and delete that mark so that it applies only once."""
    if not must_restart(context.txn, run, path):
        return False
    context.txn.delete(keyspace.dropped_step_key(run.id, path))
    return True


def put(context: CommandContext, run: Run, path: str, record: ReusableStep) -> None:
    """Store the record of a step."""
    # Trailing defaults are omitted. But earlier releases always store the first four fields, up to `answer`.
    fields = record[: max(4, len(trim_defaults(record)))]
    context.txn.put(keyspace.dropped_step_key(run.id, path), pack_record(fields))
