"""Computes the *lineage* of a run: what distinguishes it from other runs that had or will have its id.

A transactional step writes a row to the application's database, under a key that identifies the step. If the row
exists, the step is not done again. That key needs more than the run's id, for two opposite reasons:

- order-7 is purged, and months later a new run gets that id. It must not find the old run's rows.
- The cluster is restored from a backup, and starts a child that the original, *lost* cluster had started too. That
  child must find its rows, although it starts at another time.

So the key contains a lineage, which comes from whatever causes the start and survives a restore:

    1767225600000                  started by a caller: its start time. Its children have the same lineage.
    1767225600000+2                a child that such a run has requested after a retry, in its generation 2
    1767225600000@1767312000000    restarted by a signal after it had completed, at the second time
    schedule 0                     started by a schedule; see `of_scheduled` for the number

A *generation* is the number of one history of a run, and each retry starts the next. A run can also be started by a row
in the application's *outbox* table, and its lineage is then the id of that row. docs/design/transactions.md lists all
cases.

A run that is given its lineage by a parent, a schedule or an outbox stores it in `Run.request`, as in
``~lineage:schedule 0``. That field normally has the id of the caller's request, but these runs have no such caller.

A *family* is a top-level run and all its descendants.
"""

from __future__ import annotations

import re
from datetime import datetime
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from raftoral.ids import RunId
from raftoral.machines import group_time, keyspace
from raftoral.machines.children.children import parent_of
from raftoral.machines.commands import JOIN
from raftoral.machines.records import runs
from raftoral.values import millis_since_epoch

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.commands import StartRun
    from raftoral.machines.records.runs import Run

_PREFIX: Final = "~lineage:"
_RESTORED: Final = "~restored"
_SCHEDULED: Final = re.compile("schedule ([0-9]{1,19})")

PERIOD_MAX_MS: Final = 30 * 86_400_000
"""The longest period of `of_scheduled`. An id is reserved for this long by default, so this period is not stored."""


def as_request(lineage: str, *, restored: bool = False) -> str:
    """Return the `Run.request` that gives a new run this lineage. Set ``restored`` if a lost cluster started it too."""
    return _PREFIX + lineage + _RESTORED * restored


def is_in(request: str) -> bool:
    """Return whether a request id is from `as_request`, and not a caller's."""
    return request.startswith(_PREFIX)


def split_request(request: str) -> tuple[str, bool]:
    """Return the id by which a start is deduplicated, and the ``restored`` of `as_request`."""
    is_restored = request.startswith(_PREFIX) and request.endswith(_RESTORED)
    return request.removesuffix(_RESTORED) if is_restored else request, is_restored


def of_run(run: Run) -> str:
    """Return the lineage of a run. Stored rows depend on this formula."""
    # The field holds the request's id, possibly followed by a digest of the start's options and input.
    request, _digest = runs.split_start(run.request)
    first = request.removeprefix(_PREFIX) if request.startswith(_PREFIX) else str(run.started_at)
    # A restart adds its time, and not its generation. Suppose that signal A restarted the run as generation 2 in the
    # lost cluster, and that signal B does so after the restore. B is other work, and must not find A's rows.
    return f"{first}@{run.restarted_at}" if run.restarted_at else first


def of_restart_by_ask(start: StartRun) -> int:
    """Return the number that follows the ``@`` if a step of another run restarts a run; 0 for any other ``start``.

    Such a step (an *ask*) has sent a signal or an update with ``start``. A restored cluster repeats that step at a
    later time, and the restarted run must still find its rows. So the number is a digest of the message's id, and not a
    time.
    """
    # The request of such a start has the message's id, which begins with "ask-".
    if not start.request.startswith(f"{_PREFIX}ask-"):
        return 0
    # It is never 0, and with 40 bits it is smaller than any real time; see `latest_time`.
    return 1 + int.from_bytes(blake2b(start.request.encode(), digest_size=5).digest(), "big")


def is_inherited(run: Run) -> bool:
    """Return whether a run was given its lineage. The children that old releases have started were not."""
    return run.request.startswith(_PREFIX)


def of_top_level(lineage: str) -> str:
    """Return the part of a lineage that all members of a family share, whatever their retries and restarts."""
    # This tells a child of the current order-7 from one that a purged order-7 has left under the same id.
    return lineage.partition("+")[0].partition("@")[0]


def has_restart(lineage: str) -> bool:
    """Return whether a message has restarted the run with this lineage, or one of its ancestors."""
    return "@" in lineage


def latest_time(lineage: str) -> int:
    """Return the time of the last call or signal that a lineage depends on; 0 if there is none."""
    # For ``1767225600000+2@1767312000000``, the parts are the two times, without the generation.
    parts = [each.partition("+")[0] for each in lineage.split("@")]
    # Times in milliseconds lie between 2**40 (the year 2004) and 2**48. A digest from `of_restart_by_ask` is smaller,
    # and the id of an outbox's row is larger.
    numbers = [int(each) for each in parts if each.isdecimal()]
    return max((each for each in numbers if 1 << 40 < each < 1 << 48), default=0)


def of_start(reader: Reader, start: StartRun) -> str:
    """Return the lineage for a run that a parent or a schedule starts; empty if the parent has been purged.

    ``reader`` is the state of the sender's group. The run's group completes the lineage of a schedule, in
    `of_scheduled`.
    """
    parent = parent_of(start.parent)
    assert parent is not None, "only parents and schedules send starts"
    # A parent without a step's path is a schedule.
    if not parent.path:
        return f"schedule {_since_scheduled_time(reader, parent.id, start)}"
    run = runs.find(reader, RunId(parent.id))
    if run is None:
        return ""
    # A start's policy says what to do if the child's id is in use. It is `JOIN` unless the parent has been retried.
    if start.policy == JOIN:
        return of_run(run)
    # The parent has been retried. The child that it started before may have been compensated and purged, and the new
    # child must not find the rows of those undone steps. So the lineage ends with the generation of the retry, which is
    # normally the parent's current one.
    # But suppose that it requested the child in generation 2, and has *continued as new* since: it has started an empty
    # history as generation 3. Unlike a retry, that changes `key_generation`, here to 3, while the request has kept its
    # old value (`parent.generation`). The generation before the new history is then used, which is 2.
    retried_as = (
        run.generation if run.key_generation == parent.generation else run.key_generation - 1
    )
    return f"{of_run(run)}+{retried_as}"


def _since_scheduled_time(reader: Reader, schedule: str, start: StartRun) -> int:
    """Return the milliseconds since the time for which an operator has backfilled or triggered a run.

    That time is in the run's id, as in ``nightly@2026-11-25T09:00:00Z``. Return 0 if the schedule has fired by itself.
    """
    # The schedule has this key for each run that it tracks beside its regular one. A *backfilled* run is one: an
    # operator has started it for a time in the past.
    if reader.get(keyspace.scheduled_key(schedule, start.run_id)) is None:
        return 0
    _schedule, _, scheduled_time = start.run_id.rpartition("@")
    due = millis_since_epoch(datetime.fromisoformat(scheduled_time))
    return max(0, group_time.now(reader) - due)


def of_scheduled(txn: Transaction, start: StartRun) -> str:
    """Return the lineage to store for a new run, in its own group. Only that of a schedule's run changes here.

    The id of a scheduled run contains its time, as in ``nightly@2026-03-01T00:00:00Z``. Once that run is purged and its
    id is free, an operator can *backfill* the same time. The second run has the same id, so it needs another lineage.

    `of_start` has therefore sent the milliseconds since the scheduled time. This function divides them by a *period*,
    which is no longer than any earlier run has reserved its id for. Suppose that the period is 30 days. The first run
    is ``schedule 0``. Its id is free 30 days later at the earliest, so the backfilled run is at least ``schedule 1``.
    """
    scheduled = _SCHEDULED.fullmatch(start.lineage)
    # The children of a scheduled run, whose ids have a slash, inherit a lineage that is already counted in periods.
    if scheduled is None or "/" in start.run_id:
        return start.lineage
    # After a run's end, its history stays for ``retention``, and its id is reserved for ``id_retention``.
    period = _shorten_period(txn, start.run_id, max(start.retention, start.id_retention))
    since_scheduled_ms = int(scheduled[1])
    return f"schedule {since_scheduled_ms // period}"


def note_purge(txn: Transaction, run: Run) -> None:
    """Record for how long a purged run of a schedule reserves its id, since its retention may have been changed."""
    if run.request.startswith(f"{_PREFIX}schedule ") and "/" not in run.id:
        _shorten_period(txn, run.id, max(run.retention, run.id_retention))


def _shorten_period(txn: Transaction, run_id: str, reserved: int) -> int:
    """Return the period of a run's schedule, after lowering it to ``reserved`` milliseconds.

    The record is never deleted, since a deleted schedule's id can be used again. To bound their number, schedules share
    65,536 keys by a hash. A period that another schedule has shortened is still short enough.
    """
    schedule = run_id.rpartition("@")[0]
    key = keyspace.REUSE_PERIODS + blake2b(schedule.encode(), digest_size=2).digest()
    # A missing key reads as 0.
    period = keyspace.number_of(txn.get(key)) or PERIOD_MAX_MS
    if 0 < reserved < period:
        txn.put(key, keyspace.u64(reserved))
        return reserved
    return period
