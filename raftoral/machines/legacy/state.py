"""Converts a Raft group's state from the format of release 0.1.0, when a node first starts on such data.

Each member converts its own copy, possibly with another release than its peers. So the output may depend only on the
old state, and must never change. `raftoral.machines.legacy.entries` applies the old log entries that remain.

Most keys are copied. Those of a run change:

- Its events (``r/ID/h/...``) each get an estimated timestamp, and move under the run's *generation*, the number of its
  present history.
- Its record (``r/ID/s``) gets the newer fields, among them the hash of the converted history.
- It gets a key under `keyspace.MIGRATED`. A run's *retention*, how long it is kept after its end, was a setting of each
  node in 0.1.0, so the conversion must not read it. A later command sets it for the runs that have this key.
- If it has ended, and no other group needs it, it gets an entry in the *expiry index*, the list of the runs to purge.

In a key, the byte 1 stands for each slash of a run's id.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftoral.codec import unpack_record
from raftoral.errors import CorruptionError
from raftoral.formats import MIGRATED_TO
from raftoral.ids import Position, RunId
from raftoral.machines import commands, group_time, keyspace, send_queue
from raftoral.machines.cluster import management
from raftoral.machines.records import runs
from raftoral.machines.records.runs import NOBODY_YET
from raftoral.machines.schedules import schedules
from raftoral.replay import history, legacy

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.kv import Reader
    from raftoral.machines.records.runs import Run

_RUN_FIELDS: Final = runs.Run._fields.index("request") + 1
"""The number of fields in a run's record in 0.1.0."""

_NOBODY_UP: Final = "no member of the group is up"
"""The wording of `NOBODY_YET` in 0.1.0."""


def convert_management(old: Reader) -> Iterator[tuple[bytes, bytes]]:
    """Yield the converted state of group 0, which has the cluster's metadata.

    All keys are copied. One is added: the number of the data format that the cluster writes from here on.
    """
    yield from old.scan(b"")
    yield management.FORMAT, bytes([MIGRATED_TO])


def convert_execution(old: Reader) -> Iterator[tuple[bytes, bytes]]:
    """Yield the converted state of an execution group, holding one run in memory at a time."""
    events: list[bytes] = []
    for key, value in old.scan(b""):
        section = key[:2]
        if section == b"r/":
            # ``r/order-7/h/...`` gives the name ``order-7``, and ``h/...`` inside it.
            name, _, inside = key[2:].partition(b"/")
            if inside.startswith(b"h/"):
                events.append(legacy.upgrade_event(value))
            elif inside == b"s":  # The record sorts after the events.
                run = runs.find(old, RunId(name.decode().replace("\x01", "/")))
                if run is None or run.length != len(events):
                    raise CorruptionError(f"run {name.decode()} has lost some of its events")
                yield from encode_run(run, events)
                events = []
            else:
                yield key, value
        elif section == keyspace.MESSAGES:
            yield key, _convert_message(value)
        elif section == keyspace.SCHEDULES:
            # Re-encode the record with today's fields. `encode` leaves out the schedule's id, so an empty one will do.
            schedule = schedules.Schedule("", *unpack_record(value))
            yield key, schedules.encode(schedule)
        # `CLOCK` holds the timestamp of the last log entry. 0.1.0 stored no age, so derive one from it.
        elif key == group_time.CLOCK:
            yield key, value
            yield keyspace.AGE, age_at(keyspace.number_of(value))
        # The old expiry index is left out, since `encode_run` writes the new one.
        elif section != keyspace.REMOVABLE and not is_zero_count(key, value):
            yield key, value


def age_at(now: int) -> bytes:
    """Return the stored *age* of a converted group, followed by the timestamp at which it had that age.

    The age is the clock by which retention is counted; it advances only while the group is up. 0.1.0 counted by
    timestamps. So the age starts at the timestamp ``now``, and the retention periods that have begun keep running.
    """
    # `u64` returns eight bytes, so this writes the number twice.
    return 2 * keyspace.u64(now)


def is_zero_count(key: bytes, value: bytes | None) -> bool:
    """Return whether a key and value are a counter at zero. The converted state omits those."""
    return key.startswith(keyspace.count_key("")) and value == keyspace.u64(0)


def encode_run(run: Run, events: Sequence[bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and values of a run that differ from 0.1.0: its history, record and retention."""
    times = legacy.estimated_times(events, run.ended_at)
    prefix = keyspace.history_prefix(run.id, run.generation)
    for position, (at, data) in enumerate(zip(times, events, strict=True)):
        yield prefix + keyspace.u64(position), at.to_bytes(keyspace.STAMP_BYTES, "big") + data
    # One stored text, that no node can execute the run yet, has been reworded.
    reason = NOBODY_YET if run.reason == _NOBODY_UP else run.reason
    # Keep only the fields that 0.1.0 had, and derive the newer ones from those. Suppose that one member has applied a
    # log entry under 0.1.0, and another applies it after its conversion, with today's code, and then calls this.
    # Today's code sets more fields, but both members must store the same bytes.
    run = runs.Run(*run[:_RUN_FIELDS])._replace(  # type: ignore[arg-type]
        length=Position(len(events)),
        size=sum(map(len, events)),
        # The hash of the history.
        chain=history.extend_chain(b"", events),
        warned_of_length=False,
        # ``reason`` says why a run is paused or blocked. If a node executes the run (``owner``), only the reason of a
        # pause is kept.
        reason=(run.paused or "") if run.owner else reason,
        # The generation that goes into its steps' idempotency keys.
        key_generation=run.generation,
        # Retention counts from this age, which here equals the timestamp; see `age_at`.
        ended_age=run.ended_at,
    )
    yield keyspace.record_key(run.id), run.encode()
    yield keyspace.MIGRATED + run.id.encode(), b""
    # Add the run to the expiry index, unless it is live or another group still depends on it.
    if not run.live and not run.is_referenced:
        yield keyspace.removable_key(run.ended_age + run.retention, run.generation, run.id), b""


def _convert_message(data: bytes) -> bytes:
    """Re-encode a stored message, and the command inside it, in the current format."""
    kind, *fields = unpack_record(data)
    # Of the messages between groups, a `Begin` starts a run, and a `Say` carries any other command.
    if kind == "begin":
        return send_queue.encode(send_queue.Begin(*fields))
    say = send_queue.Say(*fields)
    return send_queue.encode(replace(say, command=commands.decode(say.command).encode()))
