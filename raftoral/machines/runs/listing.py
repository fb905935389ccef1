"""Lists a Raft group's runs by filter, newest first, and counts them.

Listing the failed runs of a workflow must not read a million completed ones. So a run is entered in one index for each
of its *facets*: the hash of a property, such as its status, its workflow's name, or the value of a searchable
checkpoint (a variable that a workflow publishes; a *cell* in the code). A key of an index is:

    keyspace.LISTS + facet + start time (8 bytes) + run id

A list scans one facet backwards, and chooses the narrowest that the filter allows. For "failed runs of `order`", that
is the status. So an index can contain runs that do not match, and the caller must check each with `Filter.matches`.

`counts` reads the group's totals. `count_runs` applies the command that backfills newer counters after an upgrade.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import normalize_packed
from raftoral.ids import Millis, RunId
from raftoral.machines import keyspace, send_queue
from raftoral.machines.base import ok_result
from raftoral.machines.records import counters, parent_index, runs, search
from raftoral.replay import topic_ids

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from raftoral.kv import Reader, Transaction
    from raftoral.machines.base import Result
    from raftoral.machines.commands import CountRuns
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run

_TIME_BYTES: Final = 8
"""The length of the start time in a key of an index."""
_BATCH_MAX: Final = 10_000
"""The most runs that one `CountRuns` adds."""


class Range(NamedTuple):
    """The runs of one facet that started in a period, with bounds as in `Filter`."""

    facet: bytes
    started_from: int | None = None
    started_before: int | None = None


@dataclass(frozen=True, slots=True)
class Filter:
    """Conditions that a run must meet. A field that is None matches any run.

    ``started_from`` is inclusive and ``started_before`` is exclusive. ``cells`` maps the paths of searchable
    checkpoints to their required packed values.
    """

    status: str | None = None
    name: str | None = None
    version: int | None = None
    started_from: int | None = None
    started_before: int | None = None
    cells: dict[str, bytes] = field(default_factory=dict)
    where: str = ""
    """An expression for `raftoral.runtime.visibility.filters`. It needs a run's view, so `matches` ignores it."""

    def matches(self, reader: Reader, run: Run) -> bool:
        """Return whether a run matches."""
        if not (
            self.status in (None, run.status)
            and self.name in (None, run.name)
            and self.version in (None, run.version)
        ):
            return False
        if self.started_from is not None and run.started_at < self.started_from:
            return False
        if self.started_before is not None and run.started_at >= self.started_before:
            return False
        if not self.cells:
            return True
        # Normalize the stored values, so that equal values have equal bytes whatever their Python classes are.
        stored = {
            (path, normalize_packed(data)) for path, data in search.cells(reader, run).items()
        }
        return self.cells.items() <= stored

    def facet(self) -> bytes:
        """Return the narrowest facet that all matching runs have."""
        # A checkpoint's value, such as one customer's id, is taken to be the narrowest. A match has all of the wanted
        # values, so any one of them will do.
        for path, data in sorted(self.cells.items()):
            return search.facet(path, data)
        # Most runs complete, so a name is narrower than that status, but not than the others.
        if self.status is not None and self.status != runs.COMPLETED:
            return keyspace.facet("status", self.status)
        if self.name is not None:
            return keyspace.facet("name", self.name)
        if self.status is not None:
            return keyspace.facet("status", self.status)
        return keyspace.EVERYTHING

    def range(self) -> Range:
        """Return the narrowest range that contains all matching runs."""
        return Range(self.facet(), self.started_from, self.started_before)


ALL_RUNS: Final = Filter()


def newest_first(
    reader: Reader, wanted: Filter = ALL_RUNS, before: tuple[Millis, RunId] | None = None
) -> Iterator[Run]:
    """Yield the candidate runs for a filter, most recently started first.

    ``before`` is a paging cursor, ``(started_at, run id)``: only runs that sort before it are yielded. It need
    not name a run of this group. The caller checks each run with `Filter.matches`, and may pause between runs.
    """
    return runs_in(reader, wanted.range(), before)


def runs_in(
    reader: Reader, wanted: Range, before: tuple[Millis, RunId] | None, hidden: Collection[str] = ()
) -> Iterator[Run]:
    """Yield the runs of a range, as `newest_first` does.

    A topic has one built-in run for each of its keys, its *hub*. The hubs of the ``hidden`` workflows are skipped
    without reading their records.
    """
    prefix = keyspace.LISTS + wanted.facet
    id_offset = len(prefix) + _TIME_BYTES
    # The scan goes backwards from `start`, or from the newest run if that is empty.
    start = cursor_key = b""
    if before is not None:
        cursor_time, cursor_id = before
        start = cursor_key = prefix + keyspace.u64(cursor_time) + cursor_id.encode()
    if wanted.started_before is not None:
        # The bare timestamp sorts before every run that started at that time.
        period_end = prefix + keyspace.u64(wanted.started_before)
        start = min(start, period_end) if start else period_end
    for key, _ in reader.scan(prefix, start, reverse=True):
        # The cursor's own run was on the previous page.
        if key == cursor_key:
            continue
        started = keyspace.number_of(key[len(prefix) : id_offset])
        # The scan goes back in time, so all further runs are too old as well.
        if wanted.started_from is not None and started < wanted.started_from:
            return
        run_id = RunId(key[id_offset:].decode())
        # The id of a hub contains its workflow: `topic.paid:order-7` is a run of `topic.paid`. Lists hide these
        # built-in runs unless the user asks for them.
        if hidden and topic_ids.is_hub_id(run_id) and topic_ids.workflow_of(run_id) in hidden:
            continue
        if (run := runs.find(reader, run_id)) is not None:
            yield run


@dataclass(frozen=True, slots=True)
class Counts:
    """A group's totals. ``runs`` has a count per status, and ``send_queue`` counts pending messages."""

    runs: dict[str, int]
    send_queue: int
    schedules: int

    @property
    def live(self) -> int:
        """Return the number of runs that have not ended."""
        return sum(self.runs[each] for each in runs.LIVE)


def counts(reader: Reader) -> Counts:
    """Return a group's totals. Each is read from a single key."""

    def read_count(name: str) -> int:
        return keyspace.number_of(reader.get(keyspace.count_key(name)))

    by_status = {each: read_count(each) for each in (*runs.LIVE, *runs.ENDED)}
    return Counts(by_status, send_queue.count(reader), read_count("schedules"))


def count_runs(context: CommandContext, command: CountRuns) -> Result:
    """Add the next batch of older runs to the counters and to the index by parent.

    Earlier releases kept neither, so the runs from before an upgrade are added by a series of these commands. See
    `counters` and `parent_index` in `raftoral.machines.records`.
    """
    txn, limit = context.txn, max(1, min(command.limit, _BATCH_MAX))
    for run in _next_batch(txn, counters.CURSOR, limit):
        counters.add(txn, run, 1)
    # The index by parent was added later than the counters. A log entry from before that must still leave the index
    # alone, or replicas that apply it on different releases would differ. `supports` is false for such an entry.
    if context.supports("parent_index"):
        for run in _next_batch(txn, parent_index.CURSOR, limit):
            # None is the run's previous record: the run is indexed as if it were new.
            parent_index.update(txn, run, None)
    return ok_result()


def _next_batch(txn: Transaction, cursor_key: bytes, limit: int) -> Iterator[Run]:
    """Yield the next ``limit`` runs, oldest first, and move the cursor under ``cursor_key`` past them.

    The cursor is the last key that was passed in the index of all runs, or `counters.ALL` once none is left.
    """
    prefix = keyspace.LISTS + keyspace.EVERYTHING
    cursor = txn.get(cursor_key) or prefix
    if cursor == counters.ALL:
        return
    # With a zero byte appended, the cursor is the first possible key after itself.
    keys = [key for key, _ in islice(txn.scan(prefix, cursor + b"\0"), limit)]
    # A short batch is the last one.
    txn.put(cursor_key, keys[-1] if len(keys) == limit else counters.ALL)
    for key in keys:
        run = runs.find(txn, RunId(key[len(prefix) + _TIME_BYTES :].decode()))
        assert run is not None, "an index refers to a missing run"
        yield run
