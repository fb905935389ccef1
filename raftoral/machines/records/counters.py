"""Counters of runs by version and status, and of stopped runs by cause, so that reading them needs no scan.

A payment service is down, and 5,000 orders fail at the same step. An operator should see one line, and get it at once,
however many runs the Raft group stores. So each change of a run also updates these keys:

    n/total/failed/2/order          5,000: the runs by status, version and workflow
    n/cause/<cause>                 5,000: the runs with one `Cause`, here (failed, order, 2, charge, Timeout)
    n/runs/<cause><since><run id>   which runs those are, oldest first
    n/run/<run id>                  the cause under which a run was counted, to remove it again

A run has such a cause if it has failed, is paused, or is *parked*: blocked until code or a person changes something. It
can have a second cause at the same time: a *held* step, which waits for an operator's decision, its *verdict*. Three
rarer causes are counted in the same way: `OVERDUE`, `DELAYED` and `UNREAD`.

A group starts counting at its first `CountRuns` command. Each such command backfills a batch of existing runs in
order of start time, which includes those stored by older releases. The *cursor* is the index key of the last run
counted. Changes to runs after the cursor are ignored until the backfill reaches them.
"""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.machines import group_time, keyspace
from raftoral.machines.records.held_steps import CHECKED, HELD, IN_DOUBT
from raftoral.replay import sealed_texts
from raftoral.replay.display.describe import step_name
from raftoral.replay.history import StepEnd, decode, decode_lightly

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.kv import Reader, Transaction
    from raftoral.machines.records.runs import Run

CURSOR: Final = keyspace.count_key("cursor")
ALL: Final = b"\xff"
"""The value of the cursor once all runs are counted."""
_TOTALS: Final = "total/"
_CAUSES: Final = keyspace.count_key("cause/")
_RUNS_OF_CAUSE: Final = keyspace.count_key("runs/")
_CAUSE_OF_RUN: Final = keyspace.count_key("run/")
_OF_HOLD: Final = b"\0"
"""Appended to ``n/run/<run id>`` for the cause of a held step, so that a run can store it beside that of its status."""

_OF_UNREAD: Final = b"\1"
"""Appended likewise for the cause `UNREAD`."""

OVERDUE, DELAYED, UNREAD = "overdue", "delayed", "unread"
"""The kinds of cause that are neither a status nor a held step:

- `OVERDUE`: the run's time limit has cancelled it.
- `DELAYED`: the run waits for its start time.
- `UNREAD`: the run is a *hub*, a built-in run that keeps the published events of one key of a topic. It has dropped an
  event that no subscriber had read (`raftoral.machines.topics.receipts`).
"""

_SINCE_BYTES: Final = 8
"""The length of ``<since>`` in a key: the time since which a run has had its cause."""

EVENTS_SEARCHED: Final = 200
"""How many events before the end of a history are searched for the failed step."""


class Cause(NamedTuple):
    """Why runs have stopped.

    ``kind`` is their status, the kind of their held step, `OVERDUE`, `DELAYED` or `UNREAD`. ``detail`` is the name of
    the error, or the reason of the pause or block.
    """

    kind: str
    workflow: str
    version: int
    step: str
    detail: str
    in_doubt: bool = False
    """Whether a held step may have done its work. It is not stored; the view for operators reads it from the runs."""

    def key(self) -> bytes:
        """Return the stored form."""
        return pack_record([self.kind, self.workflow, self.version, self.step, self.detail])


def add(txn: Transaction, run: Run, delta: int) -> None:
    """Add a run to the counters (1) or remove it (-1), if the cursor has passed it."""
    cursor = txn.get(CURSOR)
    # The group does not count yet.
    if cursor is None:
        return
    # This is the run's key in the index of all runs. If it lies after the cursor, the backfill will count the run.
    if keyspace.list_key(keyspace.EVERYTHING, run.started_at, run.id) > cursor:
        return
    keyspace.add(txn, f"{_TOTALS}{run.status}/{run.version}/{run.name}", delta)
    is_cancelled_by_limit = run.overdue and run.status == "cancelled"
    if run.status in ("failed", "parked", "paused") or is_cancelled_by_limit:
        if delta > 0:
            _add_cause(txn, run, _cause_of_status(txn, run))
        else:
            _remove_cause(txn, run.id)
    # The second cause is the run's first held step.
    if run.first_hold:
        kind, step, error = run.first_hold
        # The run is still trying to find out whether this step has done its work, so no operator is needed yet.
        if kind == CHECKED:
            return
        if delta > 0:
            _add_cause(txn, run, Cause(kind, run.name, run.version, step, error), _OF_HOLD)
        else:
            _remove_cause(txn, run.id, _OF_HOLD)


def _cause_of_status(reader: Reader, run: Run) -> Cause:
    """Return the cause of a run that has failed, is parked or paused, or was cancelled by its time limit."""
    if run.status == "cancelled":
        return Cause(OVERDUE, run.name, run.version, step="", detail="")
    # A run whose start is delayed until ``starts_at`` is stored as paused. If a user has paused it too, that counts.
    if run.status == "paused" and run.starts_at and not run.user_paused:
        return Cause(DELAYED, run.name, run.version, step="", detail="")
    # An encrypted reason has other bytes in each run, so use the form that equal reasons share.
    step, detail = "", sealed_texts.comparable(run.reason)[:200]
    # Of these runs, only a failed one is not live. Its history shows the error, and the step that raised it.
    if not run.live:
        detail, event = find_failure(reader, run)
        step = "" if event is None else step_name(event)
    return Cause(run.status, run.name, run.version, step, detail)


def _add_cause(txn: Transaction, run: Run, why: Cause, suffix: bytes = b"") -> None:
    """Count a run under its cause, and index it in both directions: cause by run, and runs by cause and time."""
    cause = why.key()
    since = run.ended_at or group_time.now(txn)
    entry = cause + keyspace.u64(since)
    txn.put(_CAUSE_OF_RUN + run.id.encode() + suffix, entry)
    txn.put(_RUNS_OF_CAUSE + entry + run.id.encode(), b"")
    txn.put(_CAUSES + cause, keyspace.u64(keyspace.number_of(txn.get(_CAUSES + cause)) + 1))


def _remove_cause(txn: Transaction, run_id: str, suffix: bytes = b"") -> None:
    """Undo `_add_cause`, using the cause that it stored for the run."""
    entry = txn.get(_CAUSE_OF_RUN + run_id.encode() + suffix)
    assert entry is not None, "a counted run has no stored cause"
    txn.delete(_CAUSE_OF_RUN + run_id.encode() + suffix)
    txn.delete(_RUNS_OF_CAUSE + entry + run_id.encode())
    # The entry is ``<cause><since>``.
    key = _CAUSES + entry[:-_SINCE_BYTES]
    if remaining := keyspace.number_of(txn.get(key)) - 1:
        txn.put(key, keyspace.u64(remaining))
    else:
        txn.delete(key)


def has_unread(reader: Reader, hub_id: str) -> bool:
    """Return whether a hub is counted as having lost an unread event."""
    return reader.get(_CAUSE_OF_RUN + hub_id.encode() + _OF_UNREAD) is not None


def add_unread(txn: Transaction, hub: Run) -> None:
    """Count a hub as having lost an unread event, unless it is counted."""
    if not has_unread(txn, hub.id):
        _add_cause(txn, hub, Cause(UNREAD, hub.name, hub.version, step="", detail=""), _OF_UNREAD)


def remove_unread(txn: Transaction, hub_id: str) -> None:
    """Undo `add_unread`, if that was called."""
    if has_unread(txn, hub_id):
        _remove_cause(txn, hub_id, _OF_UNREAD)


def find_failure(reader: Reader, run: Run) -> tuple[str, StepEnd | None]:
    """Return a failed run's error name, and the event of the step that caused the error, if any."""
    # Read the run's present history (its `generation`) from the end. Each stored event starts with a timestamp.
    stored = reader.scan(keyspace.history_prefix(run.id, run.generation), reverse=True)
    # In a history with large values, leave those undecoded.
    read = decode_lightly if run.is_large else decode
    events: Iterator[Any] = (read(data[keyspace.STAMP_BYTES :]) for _, data in stored)
    # The last event is `RunEnded`, and a failure starts with the name of its error.
    run_ended = next(events)
    name = str(run_ended.value[0])
    for event in islice(events, EVENTS_SEARCHED):
        has_failed = isinstance(event, StepEnd) and not event.ok
        # `CompensationFailed` wraps the error of a step that was to undo another, so any failed step matches it.
        if has_failed and name in (event.value[0], "CompensationFailed"):
            return name, event
    return name, None


def counts(reader: Reader) -> dict[tuple[str, str, int], int]:
    """Return the number of runs by status, workflow and version. Complete once the cursor is `ALL`."""
    prefix, totals = keyspace.count_key(_TOTALS), {}
    for key, data in reader.scan(prefix):
        status, version, name = key[len(prefix) :].decode().split("/", 2)
        totals[status, name, int(version)] = keyspace.number_of(data)
    return totals


def causes(reader: Reader, kind: str = "") -> Iterator[tuple[Cause, int]]:
    """Yield each cause with its number of runs, by kind; with ``kind``, only those of that kind."""
    # The prefix of all causes of one kind is a packed record of five fields that ends after the first. To get it, pack
    # None for the other four fields, which takes one byte each, and cut those four bytes off.
    prefix = pack_record([kind, *[None] * 4])[:-4] if kind else b""
    for key, data in reader.scan(_CAUSES + prefix):
        yield Cause(*unpack_record(key[len(_CAUSES) :])), keyspace.number_of(data)


def held_runs(reader: Reader) -> Counter[str]:
    """Return the number of runs with a step that needs a verdict, by workflow."""
    totals = Counter[str]()
    # A `HELD` step waits for its verdict. One that is `IN_DOUBT` has ended, but may have done its work.
    for cause, number in (*causes(reader, HELD), *causes(reader, IN_DOUBT)):
        totals[cause.workflow] += number
    return totals


def runs_of(reader: Reader, cause: Cause) -> Iterator[tuple[int, str]]:
    """Yield ``(since, run id)`` for each run that has this cause, oldest first."""
    prefix = _RUNS_OF_CAUSE + cause.key()
    for key, _ in reader.scan(prefix):
        rest = key[len(prefix) :]
        yield keyspace.number_of(rest[:_SINCE_BYTES]), rest[_SINCE_BYTES:].decode()
