"""Keeps a restored run from committing SQL on another path than the one that it took before the restore.

The *lost cluster* is the one from which the backup came, and which kept working after it. The application's database
has all that it committed:

    09:00   Backup. An order waits until 10:00 for the signal ``approve``.
    09:30   The signal arrives, and the transactional step `ship` commits.
    11:00   Restore. The signal is gone, so the timer would fire, and the step `refund` would commit too.

Timers and signals leave no trace in the database. But each transactional step that has ended has a *row* there, with
its result or with a *bar*: its failure, which keeps any late attempt from committing. So the run's rows are listed
before it takes such a step. A row is *unreached* if it has a result, and the run has not come to its step, like that of
`ship`. The run is *parked* (blocked for an operator) rather than contradict the rows:

- While a row is unreached, a transactional step without a row does not start. If the lost cluster had taken `refund`
  on its way to `ship`, then `refund` would have a row too. So `ship` is on another path. (This does not follow if the
  two are in parallel branches, or are both compensations.) Nor does the run end, unless it was cancelled.
- A timer is *beaten* if an unreached row is from before it was due, since the timer cannot have led to that row. It
  then fires only after a resume.
- A step that the lost cluster has cancelled or terminated does not start, because its bar would report that as a
  failure.

This module also holds timers back for the *outbox*, a table in the application's database from which signals are sent.
After a restore, the outbox delivers its signals again, and no timer may overtake them. If that takes too long, the
outbox is *overdue*, and a run whose timer is due is parked.

A *wait* is something that the run's code is blocked on, such as a timer, a signal, or an activity (`ComputeWait`).
Its *path* names it within its run. The path of a compensation is that of its step after `UNDO`, as in ``undo/ship``.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.machines.children import lineage
from raftoral.machines.records import runs
from raftoral.machines.records.park_kinds import Kind
from raftoral.machines.retry import reuse
from raftoral.machines.runs import restored_runs
from raftoral.owner import mailboxes, outbox_timers, restored_timers
from raftoral.owner.obstacles import Obstacle
from raftoral.replay import child_ids
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.history import ActivityEnded, ChildRequested, StepSkipped, decode, is_kind
from raftoral.replay.stored_failures import failure_details
from raftoral.replay.transactional import ListedRow, Listing, ListQuery
from raftoral.replay.waits import CallbackWait, ComputeWait, SignalWait, TimerWait, UpdateWait

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Hashable, Iterator

    from raftoral.ids import RunId
    from raftoral.replay.interpreter import Replay
    from raftoral.replay.waits import Wait
    from raftoral.runtime.execution.driver.driver import CachedRun
    from raftoral.runtime.execution.driver.fences import Fences
    from raftoral.runtime.execution.driver.port import Port

CAUGHT_UP_MAX: Final = 20_000
"""For how many runs a group remembers that they have reached all their rows, so that a reload needs no listing."""

NAMED_MAX: Final = 5
"""How many steps the reason for parking names."""

CLOCK_SKEW_MS: Final = 1_000
"""By how much a row must precede a timer, since its time is from the clock of the process that wrote it."""

_LISTING: Final = ""
"""The reason of a run that only waits until its rows are listed. Such a run is not parked."""

_REACHING: Final = (ActivityEnded, ChildRequested, StepSkipped)
"""The events which show that a run has come to the step with their path."""


class Verdict(NamedTuple):
    """The result of a check: whether the whole run must stop, and which of its steps must not start."""

    park_reason: str | None = None
    """Why the run must park; `_LISTING` while its rows are being listed, and None if it may continue."""
    deferred: Collection[str] = ()
    """The paths of the steps and timers that must wait."""


@dataclass(slots=True)
class LostRows:
    """The rows that a run has yet to pass."""

    key: Hashable
    """The `_listing_key` for which this was listed."""
    activities: set[str] = field(default_factory=set)
    """The activities whose tables have been listed."""
    tables: set[str] = field(default_factory=set)
    """The ids of those tables. Two activities often share one, which is then listed once."""
    is_listing: bool = False
    steps: dict[str, ListedRow] = field(default_factory=dict)
    """The run's own rows, by path."""
    children: dict[str, ListedRow] = field(default_factory=dict)
    """One row with a result for each descendant of the run. That of the child ``order-7/0/pay`` is under ``pay``."""
    later: ListedRow | None = None
    """A result from a later *generation* of the run: a history that a retry or `ContinueAsNew` has started. The lost
    cluster has got that far, so a step without a row in this generation is on another path."""
    position: int = 0
    """The position in the history up to which passed rows have been removed."""


class RestoredPaths:
    """Checks the paths of the restored runs of one group."""

    def __init__(
        self, port: Port, fences: Fences, on_progress: Callable[[list[RunId]], None]
    ) -> None:
        """``port`` reads the group's state. ``fences`` lists rows, through a call of one of the run's activities.

        ``on_progress`` has runs checked again, when their rows have been listed or the outbox has been delivered.
        """
        self._port = port
        self._fences = fences
        self._on_progress = on_progress
        self._redelivery = fences.attempts.redelivery
        self._awaiting_outbox: dict[RunId, None] = {}
        """The runs whose timers wait for the outbox, as an ordered set."""
        self._caught_up: dict[Hashable, tuple[set[str], set[str]]] = {}
        """The listed activities and tables of the runs that have no rows left, by `_listing_key`."""
        self._purged_tables: set[str] = set()
        """The tables from which the lost cluster has purged rows that are newer than the backup."""
        self._table_of: dict[str, str] = {}
        """The table of each listed activity."""

    def check(self, cached: CachedRun, replay: Replay) -> tuple[Obstacle | None, set[str]]:
        """Return why a run must not continue now, if so, and the paths of the steps and timers that must wait."""
        steps = self._check_steps(cached, replay)
        # `cached` is what this node keeps in memory for the run, and `core` is the part that decides its next steps.
        core, awaiting_outbox = cached.core, self._deferred_timers(cached, replay)
        # `restored_timers` has the rules that need no rows: a timer or a signal may have to wait until an operator has
        # sent the lost messages again.
        general = restored_timers.check(core, self._port.reader, replay, self._port.reopening())
        core.defer_signals(general.signals)
        timers = self._check_timers(cached, replay)
        # Several checks may want to park the run. The reason of the steps comes first. That of a beaten timer names the
        # rows, so it replaces the general reason for a timer, but no other.
        obstacle, park_reason = general.reason, steps.park_reason
        if park_reason is None and (obstacle is None or obstacle.kind is Kind.RESTORED_TIMER):
            park_reason = timers.park_reason
        if park_reason is not None:
            obstacle = Obstacle(Kind.RESTORED, park_reason)
        if obstacle is None and self._is_blocked_by_outbox(cached, replay, awaiting_outbox):
            obstacle = outbox_timers.NOT_REDELIVERED
        return obstacle, {*steps.deferred, *awaiting_outbox, *general.paths, *timers.deferred}

    def _check_timers(self, cached: CachedRun, replay: Replay) -> Verdict:
        """Defer the timers that may be beaten, and park the run before one that is. Rows are read once one is due."""
        core, reader = cached.core, self._port.reader
        # A node reaches the application's database only through a transactional activity, so the rows of a run that has
        # called none cannot be listed. `replay.called` has a finished step for each activity that it has called.
        if not any(map(self._fences.is_transactional, (replay.called or {}).values())):
            return Verdict()
        # The due time of each timer, by path. A timer that has started anew since the restore is left out: it was due
        # at another time in the lost cluster, so the times of the rows say nothing about it.
        timers, now = restored_timers.with_first_due(core, reader, replay), core.now()
        # None is due yet. Defer them all, so that none fires before this check has looked at the rows.
        if not timers or min(timers.values()) > now:
            return Verdict(deferred=timers)
        if (rows := self._rows_of(cached, replay, waits=[])) is None:
            return Verdict(_LISTING, timers)
        # Timers are on the run's own clock, which is ahead of the wall clock if the group's time was set back. So
        # convert the time of the restore to the run's clock. Rows have the wall clock's time, for which a due time is
        # `due - skew`, with a margin.
        restored_at = restored_runs.lost_until(reader) - core.run.clock_offset
        skew = runs.clock_ahead(reader, core.run) + CLOCK_SKEW_MS
        unreached, reason, deferred = self._unreached(cached, replay, rows), None, []
        for path, due in timers.items():
            # A row beats the timer if it was written before the timer was due. That holds for all rows if the timer is
            # due after the restore. Otherwise the row's time decides, unless that is unknown (0).
            beating = [
                row
                for row in _conflicts(replay, path, unreached, rows.later)
                if due > restored_at or 0 < row.created_at < due - skew
            ]
            # Park only when firing this timer is the next thing that the run would do. A resume lets it fire.
            if beating and due <= now and restored_timers.is_next_input(core, reader, replay, due):
                if restored_timers.is_resumed(reader, core.run, max(restored_at, due)):
                    continue
                reason = reason or _beaten_reason(cached.id, beating)
            # A timer that is not due yet is deferred too, and is checked again when it is due.
            if beating or due > now:
                deferred.append(path)
        return Verdict(reason, deferred)

    def _deferred_timers(self, cached: CachedRun, replay: Replay) -> list[str]:
        """Return the timers that wait for the outbox, and have the run processed again after that."""
        if self._redelivery.is_done:
            return []
        paths = [wait.path for wait in replay.waits.values() if _must_wait_for_outbox(wait)]
        if self._redelivery.is_overdue:
            # An operator who has resumed the run since a timer was due has decided not to wait for the outbox.
            timers = outbox_timers.due_timers(cached.core, replay, paths)
            resumed = {path for path, due in timers.items() if due <= cached.core.run.resumed_at}
            # Such a resume also shows that the operator has given up on the outboxes that workers deliver, so no run
            # waits for those any longer. The exception is a restored cluster that is still *closed*: until it is
            # reopened, every timer needs a resume anyway, so this one says nothing about other runs.
            if resumed and not self._port.reopening().is_closed:
                self._redelivery.give_up_on_workers()
            paths = [path for path in paths if path not in resumed]
        if paths:
            # One callback serves all waiting runs, so only the first registers it.
            if not self._awaiting_outbox:
                self._redelivery.when_done(self._on_outbox_delivered)
            self._awaiting_outbox[cached.id] = None
        return paths

    def _is_blocked_by_outbox(self, cached: CachedRun, replay: Replay, paths: list[str]) -> bool:
        """Return whether the outbox is overdue, and the run's next input would be one of the timers in ``paths``."""
        core = cached.core
        # `fault` is the stored reason for which the run is parked. A run that is parked for the outbox stays so, even
        # if this node has not waited long enough to find the outbox overdue.
        is_parked_for_outbox = core.run.fault == outbox_timers.NOT_REDELIVERED.text
        if not (self._redelivery.is_overdue or is_parked_for_outbox):
            return False
        timers = outbox_timers.due_timers(core, replay, paths)
        reader = self._port.reader
        return bool(timers) and restored_timers.is_next_input(
            core, reader, replay, min(timers.values())
        )

    def _on_outbox_delivered(self) -> None:
        run_ids, self._awaiting_outbox = self._awaiting_outbox, {}
        self._on_progress([*run_ids])

    def _check_steps(self, cached: CachedRun, replay: Replay) -> Verdict:
        """Compare the transactional steps that a run is about to start, or its end, with its rows."""
        run = cached.core.run
        waits = [
            wait
            for wait in replay.waits.values()
            if isinstance(wait, ComputeWait) and self._fences.is_transactional(wait)
        ]
        would_end = replay.ended and not run.cancel_asked
        if not (waits or would_end):
            return Verdict()
        rows = self._rows_of(cached, replay, waits)
        if rows is None:
            return Verdict(_LISTING)
        if would_end:
            unreached = [row for _, row in self._unreached(cached, replay, rows)]
            return Verdict(_path_reason(run.id, unreached, "end") if unreached else None)
        starting = [wait for wait in waits if _would_start(cached, wait)]
        return self._check_starts(cached, replay, rows, starting)

    def _check_starts(
        self, cached: CachedRun, replay: Replay, rows: LostRows, waits: list[ComputeWait]
    ) -> Verdict:
        """Defer those ``waits`` that the lost cluster has stopped, or that would leave its path.

        The run parks only if none of its other steps can change that.
        """
        run = cached.core.run
        # A row's `stop` is set if the lost cluster has cancelled or terminated its step.
        stopped = [wait.path for wait in waits if (row := rows.steps.get(wait.path)) and row.stop]
        new = [wait.path for wait in waits if wait.path not in rows.steps]
        # If the lost cluster has purged rows of its table, a step without a row may have had one. The run stops before
        # such a step, so that an operator checks whether it was done.
        cached.core.maybe_purged = [
            wait.path
            for wait in waits
            if wait.path in new
            and self._table_of.get(wait.effect.call.activity) in self._purged_tables
        ]
        unreached_by_path = self._unreached(cached, replay, rows) if new else []
        conflicts = {
            path: found
            for path in new
            if (found := [*_conflicts(replay, path, unreached_by_path, rows.later)])
        }
        deferred = {*stopped, *conflicts}
        others = [wait for wait in replay.waits.values() if wait.path not in deferred]
        # Do not park while another step has a row, since it may lead on to the unreached ones. Nor while one is being
        # cancelled, since the deferred steps may be cancelled next.
        if conflicts and not any(_may_change_path(wait, rows) for wait in others):
            path, found = next(iter(conflicts.items()))
            return Verdict(_path_reason(run.id, found, f"start step `{path}`"), deferred)
        # Another branch may yet end, and so cancel the stopped step as it did in the lost cluster.
        if stopped and not any(self._ends_by_itself(run.id, wait) for wait in others):
            return Verdict(_stop_reason(rows.steps[stopped[0]]), deferred)
        return Verdict(deferred=deferred)

    def _ends_by_itself(self, run_id: RunId, wait: Wait) -> bool:
        """Return whether a wait will end without further input."""
        # A wait for a message ends by its timeout (`within`), or if the message is in the run's mailbox already.
        if isinstance(wait, SignalWait | UpdateWait):
            has_timeout = isinstance(wait, SignalWait) and wait.effect.within is not None
            return has_timeout or mailboxes.arrival(self._port.reader, run_id, wait) is not None
        # A callback needs someone to complete it, unless it has a deadline. Any other wait is taken to end.
        return not isinstance(wait, CallbackWait) or wait.due is not None

    # -------------------------------------------------------------- listing
    def _rows_of(
        self, cached: CachedRun, replay: Replay, waits: list[ComputeWait]
    ) -> LostRows | None:
        """Return a run's rows in the tables of all its activities so far, or None while they are being listed."""
        key, rows = _listing_key(cached.core.run), cached.lost_rows
        if rows is None or rows.key != key:
            # If the run had reached all its rows before it was dropped from memory, do not list those tables again.
            activities, tables = self._caught_up.get(key, ((), ()))
            rows = cached.lost_rows = LostRows(key, {*activities}, {*tables})
        if rows.is_listing:
            return None
        assert replay.called is not None, "the replay of a restored run collects them"
        # One table is listed at a time.
        for wait in (*waits, *replay.called.values()):
            activity = wait.effect.call.activity
            if activity not in rows.activities and self._fences.is_transactional(wait):
                rows.is_listing = True
                self._caught_up.pop(key, None)
                self._list(cached, rows, wait, after="")
                return None
        return rows

    def _list(self, cached: CachedRun, rows: LostRows, called: ComputeWait, after: str) -> None:
        """Add the rows from the key ``after`` on, in the table of the activity that ``called`` waits for."""

        def on_response(response: Any) -> None:
            # The listing is a special call of the activity, which returns a page of rows in the details of a failure.
            # None means that it could not list them. The activity then counts as listed, without further rows.
            if response is not None:
                page = Listing.from_details(failure_details(response))
                self._table_of[called.effect.call.activity] = page.table
                if restored_runs.may_be_purged(self._port.reader, page.purged_until):
                    self._purged_tables.add(page.table)
                for row in page.rows:
                    _add(cached.core.run, rows, row)
                if page.after:
                    self._list(cached, rows, called, page.after)
                    return
                rows.tables.add(page.table)
            rows.activities.add(called.effect.call.activity)
            # Compare the new rows with the whole history. Do so at once, unless the replay has events yet to process
            # (`unfed`).
            rows.is_listing, rows.position = False, 0
            if (replay := cached.core.replay) is not None and not replay.unfed:
                self._unreached(cached, replay, rows)
            self._on_progress([cached.id])

        # The query names the oldest generation of interest, where to continue, and the tables that are listed already.
        query = ListQuery(cached.core.run.key_generation, after, sorted(rows.tables))
        self._fences.list_rows(cached, called, [*query], on_response)

    def _unreached(
        self, cached: CachedRun, replay: Replay, rows: LostRows
    ) -> list[tuple[str, ListedRow]]:
        """Remove the rows that the run has passed, and return the unreached ones with their paths in the run."""
        run, reader = cached.core.run, self._port.reader
        if rows.steps or rows.children:
            self._remove_passed(run.id, replay, rows)
        found = [
            (path, row)
            for path, row in rows.steps.items()
            if row.has_result and path not in replay.waits
        ]
        # A retry removes steps from the history, although the run had reached them. So their rows are not unreached.
        if run.retried:
            found = [(path, row) for path, row in found if not reuse.was_dropped(reader, run, path)]
        found += rows.children.items()
        # If no row is left that could hold the run back, it needs no further listing of these tables.
        has_stopped_step = any(row.stop for row in rows.steps.values())
        if not (found or rows.later or has_stopped_step):
            self._remember_caught_up(rows)
        if run.cancel_asked:
            # A step that the lost cluster has both done and compensated has no effect left, so it does not keep a
            # cancelled run from compensating.
            undone = {path.removeprefix(UNDO) for path, _ in found if path.startswith(UNDO)}
            return [(path, row) for path, row in found if path.removeprefix(UNDO) not in undone]
        return found

    def _remove_passed(self, run_id: RunId, replay: Replay, rows: LostRows) -> None:
        """Remove the rows of the steps and children that the run has reached since the last call."""
        events = runs.history(self._port.reader, run_id, rows.position)
        rows.position += len(events)
        reaching: list[Any] = [
            decode(data)
            for data in (*events, *replay.uncommitted)
            if any(is_kind(data, kind) for kind in _REACHING)
        ]
        paths = {event.path for event in reaching}
        for path in paths:
            rows.steps.pop(path, None)
        if any(isinstance(event, ChildRequested) for event in reaching):
            # A descendant's name starts with the path of the step that has started this run's own child.
            rows.children = {
                name: row
                for name, row in rows.children.items()
                if paths.isdisjoint(_prefixes(name))
            }

    def _remember_caught_up(self, rows: LostRows) -> None:
        self._caught_up[rows.key] = rows.activities, rows.tables
        if len(self._caught_up) > CAUGHT_UP_MAX:
            del self._caught_up[next(iter(self._caught_up))]


def _prefixes(path: str) -> Iterator[str]:
    """Return ``a``, ``a/b`` and ``a/b/c`` for the path ``a/b/c``."""
    return accumulate(path.split("/"), "{}/{}".format)


def _listing_key(run: runs.Run) -> Hashable:
    """Return the values for which a listing stays valid.

    The *lineage* tells the run from others with its id, and the *epoch* grows when the run changes its node. An
    operator may change rows, and the resume that follows changes one of the last two values.
    """
    return run.id, lineage.of_run(run), run.resumed_at, run.epoch


def _add(run: runs.Run, rows: LostRows, row: ListedRow) -> None:
    """Add a listed row, unless it belongs to an earlier generation."""
    generation, child = row.generation, ""
    if row.run_id != run.id:
        # A descendant's id is the run's id, its generation and a path, as in ``order-7/0/pay``.
        number, _, child = row.run_id.removeprefix(f"{run.id}/").partition("/")
        # An id of any other form gets -1, and is dropped below.
        generation = int(number) if number.isdecimal() else -1
    if generation > run.generation:
        rows.later = row if row.has_result else rows.later
    # A retry starts a generation but keeps the earlier rows in use, whereas `ContinueAsNew` starts afresh.
    # `key_generation` is the oldest generation whose rows are still in use.
    elif generation < run.key_generation:
        pass
    elif not child:
        # If a step has two rows, keep that of the later generation, and then a result rather than a bar. (In MariaDB, a
        # step's key has two forms, so it can have both.)
        both = rows.steps.get(row.step, row), row
        rows.steps[row.step] = max(both, key=lambda each: (each.generation, each.has_result))
    elif row.has_result and _can_tell_when_reached(run, row):
        rows.children[child] = row


def _can_tell_when_reached(run: runs.Run, row: ListedRow) -> bool:
    """Return whether a run's history will show when it has reached a descendant's row.

    Otherwise that row would stay unreached, and park the run although it is on the lost cluster's path.
    """
    # A retry keeps no record of the children that it has removed from the history.
    if run.retried:
        return False
    # An id that would be too long is shortened. It still starts with the id of the top-level run, which has no slash,
    # but no longer names the step of that run from which it descends.
    is_top_level = "/" not in run.id
    return not (is_top_level and child_ids.is_shortened(row.run_id))


def _must_wait_for_outbox(wait: Wait) -> bool:
    """Return whether a wait could time out, or end a sleep, ahead of a signal that the outbox has yet to deliver."""
    if isinstance(wait, SignalWait):
        # `outbox` is set if this signal may come through an outbox.
        return bool(wait.effect.outbox)
    if isinstance(wait, CallbackWait):
        # `due` is its deadline, and `beat` its heartbeat timeout. No code waits for an `abandoned` callback any more.
        return bool(wait.due or wait.beat) and not wait.abandoned
    return isinstance(wait, TimerWait)


def _may_change_path(wait: Wait, rows: LostRows) -> bool:
    """Return whether a wait is a step that is being cancelled, or that has a row."""
    if not isinstance(wait, ComputeWait):
        return False
    return wait.cancelling or wait.path in rows.steps


def _would_start(cached: CachedRun, wait: ComputeWait) -> bool:
    """Return whether the next action for a step is an attempt that runs its SQL."""
    core = cached.core
    # A step with `outcome_of` only asks whether another step has committed.
    if wait.cancelling or wait.effect.options.outcome_of or core.is_in_flight(wait.path):
        return False
    # After a retry, a step may get its earlier result without an attempt.
    return core.reused_answer(wait.path, wait.call) is None


def _conflicts(
    replay: Replay, path: str, unreached: list[tuple[str, ListedRow]], later: ListedRow | None
) -> Iterator[ListedRow]:
    """Yield the unreached rows that show that the lost cluster did not take the step or timer at ``path``."""
    # For each group of parallel branches around ``path``: the group's path, and that of the branch with ``path``. For
    # ``both[0]/pay`` these are ``both`` and ``both[0]``, and a row of ``both[1]/ship`` is in a parallel branch.
    groups = replay.parallel_groups(path) if unreached else []
    for other, row in unreached:
        step = other.removeprefix(UNDO)
        are_both_compensations = path.startswith(UNDO) and other.startswith(UNDO)
        is_in_parallel_branch = any(
            step.startswith((f"{group}/", f"{group}[")) and not f"{step}/".startswith(f"{branch}/")
            for group, branch in groups
        )
        # Neither compensations nor parallel branches wait for each other, so such a row proves nothing.
        if not (are_both_compensations or is_in_parallel_branch):
            yield row
    if later is not None:
        yield later


def _step_names(run_id: RunId, rows: list[ListedRow]) -> str:
    names = sorted(
        f"`{row.step}`" + ("" if row.run_id == run_id else f" of run {row.run_id}") for row in rows
    )
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return ", ".join(names[:NAMED_MAX]) + more


def _beaten_reason(run_id: RunId, rows: list[ListedRow]) -> str:
    return (
        "the cluster was restored, and the lost one did not wait for the timer that is due: it committed "
        f"{_step_names(run_id, rows)} before then. Send the run the lost message or cancellation that led there, or "
        "terminate the run to leave the database as it is. To fire the timer anyway, resume the run"
    )


def _path_reason(run_id: RunId, rows: list[ListedRow], action: str) -> str:
    return (
        f"the cluster was restored, and the lost one took another path: the run would now {action} without having "
        f"reached {_step_names(run_id, rows)}, whose SQL is committed. Terminate the run to leave the "
        "database as it is. Or reverse by hand what must not stand, delete the rows of those steps from the table of "
        "results, and resume the run"
    )


def _stop_reason(row: ListedRow) -> str:
    advice = (
        "Terminate the run again"
        if row.stop == "Terminated"
        else "Send the run again what ended that branch, or cancel the run"
    )
    return (
        f"the cluster was restored, and the lost one has {row.stop.lower()} step `{row.step}`, which is barred. "
        f"{advice}. Or delete this run's row `{row.step}` from the table of results, and resume the run"
    )
