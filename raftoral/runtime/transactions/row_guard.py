"""Keeps the runs of one Raft group from building on a step whose commit the database has lost.

A transactional step commits a *row* with its result, together with its SQL. Suppose that the database fails over:

    10:00:00   transfer-7 commits its debit, and the history records that.
    10:00:01   A standby takes over that lacks this commit.
    10:00:02   The run would commit its credit, and so create money.

So before a transactional step or a compensation, the run's earlier rows must be found. An attempt looks for those of
its own table inside its transaction, so that no failover fits between the check and its commit. Rows in other tables
get a *look-up* just before the attempt. If a row is missing, the run is *parked*: blocked until an operator decides.

Looking for all rows at each step would take quadratic time. But a database loses only its newest commits. So the row of
a step *vouches* for the rows that the step has found, and later steps look for that row alone.

Suppose that an operator gives the lost debit up, by skipping its *compensation*, the step that would undo it. The debit
is then *excused*: its row need not be found. That holds at once for the run's other compensations. For its ordinary
steps it holds only after the saga around the debit has compensated. So the two kinds of step may need different rows,
and a run has one `EarlierRows` for each set of excused steps.

A *wait* is a pending step, and its *path* names it. The path of a compensation starts with `UNDO`. `committed_steps`
reads the rows from a history, and `child_rows` those of completed children, which count as their parent's own. A
`RowWatch` stands for one table. `remote_rows` serves the steps that workers execute, and `loss_reasons` words what the
operator can do.

The entry point is `RowGuard.before_attempt`. `on_loaded` and `on_settled` feed a second check, in which each `RowWatch`
compares histories with its table in the background.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.errors import RaftoralError
from raftoral.machines.records import runs
from raftoral.registry import calls
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.history import AttemptOutcome
from raftoral.replay.transactional import EARLIER_ROW_IS_MISSING, Loss, table_of
from raftoral.replay.waits import ComputeWait
from raftoral.runtime.transactions import committed_steps
from raftoral.runtime.transactions.loss_reasons import loss_reason

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Sequence

    from raftoral.ids import GroupId, RunId
    from raftoral.machines.records.runs import Run
    from raftoral.replay.transactional import Committed
    from raftoral.runtime.execution.driver.driver import CachedRun
    from raftoral.runtime.execution.driver.fences import Fences
    from raftoral.runtime.execution.driver.port import Port
    from raftoral.runtime.transactions.child_rows import ChildRows
    from raftoral.runtime.transactions.row_watches import RowWatch, RowWatches

ROWS_PER_ATTEMPT: Final = 32
"""The most rows that an attempt looks for without a look-up. More may be unvouched after many parallel steps, or when
the run has just been loaded. The steps of the run then share one look-up."""

LOOK_UP_VALID_S: Final = 2.0
"""How long a look-up serves the steps that were requested before it."""

MISSES_MAX: Final = 20
"""How often the attempts of a step may miss a row that look-ups find. Each miss discards a connection."""

FIRST_DELAY_S, LONGEST_DELAY_S = 0.025, 1.5
"""The bounds of the delay between those attempts. It doubles."""


@dataclass(slots=True)
class EarlierRows:
    """What the node that executes a run knows about that run's rows."""

    scope: tuple[int, int]
    """The run's *epoch* and *generation*, which grow when it gets another node or another history. If either changes,
    this record starts again."""
    is_suspect: bool = False
    """Whether a row was missing, so that the next look-up covers the whole history."""
    fallback: str = ""
    """Set after `MISSES_MAX` misses: the reason with which the run parks even if that look-up finds all rows."""
    misses: Counter[str] = field(default_factory=Counter)
    """How many attempts of each step have missed a row."""
    position: int = 0
    """How many events of the history have been read."""
    unvouched: dict[RowWatch, list[Committed]] = field(default_factory=dict)
    """The rows that the next step must find, by table."""
    first_attempts: dict[str, int] = field(default_factory=dict)
    """For each open step, the length of the history whose rows all its attempts have looked for."""
    open_children: dict[str, RunId] = field(default_factory=dict)
    """The children that have started and not ended, by the path of their step."""
    unread_children: dict[RunId, int] = field(default_factory=dict)
    """The completed children whose rows are not in ``unvouched`` yet, with the positions of their ends."""
    reading: asyncio.Task[None] | None = None
    """The task that reads the rows of those children."""
    is_looking: bool = False
    """Whether a look-up is in flight."""
    found_until: int = 0
    """The length of the history whose rows the last look-up has found."""
    found_at: float = -math.inf
    """When that look-up ended."""
    loss: Loss | None = None
    """What a look-up of the whole history has found to be lost. The run then parks."""


class Clearance(NamedTuple):
    """Whether an attempt may start. If it may not and there is no ``reason`` to park, a look-up is in flight."""

    may_start: bool
    reason: str = ""
    rows: list[list[Any]] | None = None
    """The fields of each row that the attempt itself must find. None if it has no table that is watched here."""


class RowGuard:
    """Guards the steps of one group. Call all methods on the node's loop."""

    def __init__(
        self, watches: RowWatches, children: ChildRows, group: GroupId, port: Port
    ) -> None:
        self._children = children
        # `_all` has the watch of each table. `port` gives access to the group's state.
        self._watches, self._all = watches, [*watches.by_table.values()]
        self._group, self._port = group, port
        self._loop = asyncio.get_running_loop()

    def on_loaded(self) -> None:
        """Have all histories of the group compared with the tables, now that this node has loaded it."""
        for watch in self._all:
            # `unscanned` has the groups whose histories have yet to be compared with the table. The value is a new
            # token, so that a scan which began before this load does not count.
            watch.unscanned[self._group] = object()

    def on_settled(self, run: Run, base: int, events: Sequence[bytes]) -> None:
        """Have the ``events`` compared with the tables that a run has appended from position ``base`` on.

        Every member of the group does this, since the node that executes the run may fail together with its database.
        """
        reader = self._port.reader
        if any(map(committed_steps.may_have_row, events)):
            # The events have just been appended, so each gets the present time, on the run's own clock.
            times = [runs.clock(reader) - run.clock_offset] * len(events)
            # If the run is a fork (a copy of another run) or has completed, `of_events` reads more of its stored
            # history. But later log entries may have replaced that history already. So pass it as an ordinary, running
            # run.
            current = run._replace(forked_from="", status=runs.RUNNING)
            steps = committed_steps.of_events(reader, current, base, events, times)
            for watch in self._all:
                # A background task takes these steps, and looks for their rows in the table.
                watch.new += watch.candidates(steps)

    def watch_of(self, fences: Fences, wait: ComputeWait) -> RowWatch | None:
        """Return the watch of the table in which this node writes the row of a step; None if there is none.

        ``fences`` tells which steps are transactional. A step that a worker executes has no watch here.
        """
        call, attempts = wait.effect.call, fences.attempts
        watch = self._watches.of_activity(call.activity)
        if watch is None or attempts.offers.is_remote(call) or not fences.is_transactional(wait):
            return None
        # The watch was found by the activity's name. Two functions that are not registered may have one name, so check
        # that this very function uses that table.
        function, _ = attempts.implementation(call)
        is_same = self._watches.by_table.get(table_of(function)) is watch
        return watch if is_same else None

    def before_attempt(
        self, fences: Fences, cached: CachedRun, wait: ComputeWait, wake: Callable[[], None]
    ) -> Clearance:
        """Return whether an attempt may start. ``wake`` is called at the end of a look-up that this starts."""
        run, own = cached.core.run, self.watch_of(fences, wait)
        # Check compensations and transactional steps. Check any other step only if the run may have lost a row: it is
        # suspected of that, or its group has not been compared with a table yet.
        is_guarded = (
            wait.path.startswith(UNDO)
            or fences.is_transactional(wait)
            # A node has given the run up, perhaps for a lost row: another member, or this one before a restart.
            or run.refused_by
            or any(each.suspects(run.id) or self._group in each.unscanned for each in self._all)
        )
        if not is_guarded:
            return Clearance(may_start=True)
        replay = cached.core.replay
        assert replay is not None, "a step is due only in a replay"
        skipped = replay.compensations.skipped
        # `skipped` has the steps whose compensation an operator has skipped, and `unwound` those whose saga has
        # compensated. A compensation may ignore all skipped steps, and any other step only those in both sets.
        excused = skipped if wait.path.startswith(UNDO) else skipped & replay.compensations.unwound
        state = self._update(cached, frozenset(excused))
        # There are two reasons to park. A look-up has found a `loss`. Or attempts have missed a row `MISSES_MAX` times
        # (`fallback`). In that case, first let the look-up finish (`is_suspect`), since it may name the lost steps.
        if state.loss is not None or (state.fallback and not state.is_suspect):
            return Clearance(
                may_start=False, reason=self._reason_to_park(fences, cached, wait, state, skipped)
            )
        # The rows of completed children must be found too. Postpone the step until their histories have been read.
        if state.unread_children:
            if state.reading is None or state.reading.done():
                state.reading = self._loop.create_task(self._read_children(state, wake))
            return Clearance(may_start=False)
        # The attempt itself looks for a few rows of its own table. More rows, or other tables, need a recent look-up.
        own_rows = state.unvouched.get(own, []) if own else []
        has_other_tables = any(
            steps for watch, steps in state.unvouched.items() if watch is not own
        )
        # The last look-up must cover the history up to the event that led to this step (`wait.since`), and be recent.
        has_recent_look_up = (
            state.found_until >= min(wait.since + 1, run.length)
            and self._loop.time() < state.found_at + LOOK_UP_VALID_S
        )
        needs_look_up = has_other_tables or len(own_rows) > ROWS_PER_ATTEMPT
        if state.is_suspect or (needs_look_up and not has_recent_look_up):
            self._look_up(cached, state, wake)
            return Clearance(may_start=False)
        # The step writes to no table that is watched here, so its attempt has nothing to look for.
        if own is None:
            return Clearance(may_start=True)
        # Suppose that attempt 1 looks for the rows of 10 events, and attempt 2 for those of 14. Either may be the one
        # that commits. So the step's row can vouch only for the first 10.
        if wait.attempt == 1 and wait.outcome is AttemptOutcome.NOT_STARTED:
            state.first_attempts.setdefault(wait.path, run.length)
        return Clearance(may_start=True, rows=[[*each] for each in own_rows])

    def _reason_to_park(
        self,
        fences: Fences,
        cached: CachedRun,
        wait: ComputeWait,
        state: EarlierRows,
        skipped: Container[str],
    ) -> str:
        """Return the operator's message for a run that has lost a row, or whose attempts keep missing one."""
        why = state.fallback
        if state.loss is not None:
            may_fork = self._may_fork(fences, cached, wait, state.loss)
            why = loss_reason(cached.core.run, wait.path, state.loss, skipped, may_fork=may_fork)
        return calls.refusal(wait.effect.call.activity, wait.path, why)

    def on_missing_row(self, cached: CachedRun, path: str = "") -> None:
        """Have the run's next step look up its whole history, which shows all that is lost.

        ``path`` is the step whose attempt has missed a row. That alone proves no loss: the attempt may have reached a
        former primary.
        """
        run, states = cached.core.run, cached.earlier_rows or {}
        scope, misses = (run.epoch, run.generation), Counter[str]()
        # All that is known about the run's rows is reset below, except how often each step has missed one.
        for state in states.values():
            if state.scope == scope:
                misses |= state.misses
        if path:
            misses[path] += 1
        fallback = EARLIER_ROW_IS_MISSING if max(misses.values(), default=0) >= MISSES_MAX else ""
        cached.earlier_rows = {
            excused: EarlierRows(scope, is_suspect=True, fallback=fallback, misses=misses)
            for excused in states or [frozenset()]
        }
        # The runs in `named` are suspected of a loss, so even their steps that are not transactional are checked.
        for watch in self._all:
            watch.named.add(run.id)

    def _may_fork(self, fences: Fences, cached: CachedRun, due: ComputeWait, loss: Loss) -> bool:
        """Return whether to advise a fork: a new run that repeats this one from its first lost step.

        That must repeat only lost work. ``due`` is the step that was about to start. The history does not show the
        attempts in flight, or those that were lost with their node, so this checks those too.
        """
        core, lost_in = cached.core, self._watches.of_activity(loss.steps[0].activity)
        assert core.replay is not None
        waits = [each for each in core.replay.waits.values() if isinstance(each, ComputeWait)]
        # Mark the other pending steps as attempted if a lost node may have been running them.
        core.count_losses(core.run, core.replay, [each for each in waits if each is not due])
        for wait in waits:
            is_attempted = (
                wait.outcome.may_have_effect
                or core.has_pending_answer(wait.path)
                or (wait is not due and core.is_in_flight(wait.path))
            )
            # An attempt on the table with the loss does no harm: its commit is lost too, or it has missed the row and
            # rolled back. Any other attempt may have had an effect, which a fork would repeat.
            if is_attempted and self.watch_of(fences, wait) is not lost_in:
                return False
        return committed_steps.may_fork(self._port.reader, core.run, loss.steps)

    def _update(self, cached: CachedRun, excused: frozenset[str]) -> EarlierRows:
        """Return the state of a run, with the steps that it has committed since the last call."""
        run, reader, states = cached.core.run, self._port.reader, cached.earlier_rows or {}
        scope, state = (run.epoch, run.generation), states.get(excused)
        if state is None or state.scope != scope:
            state = states[excused] = EarlierRows(scope)
            cached.earlier_rows = states
        # The events of an encrypted run must be decrypted to show which activity a step has called.
        decrypt = cached.core.decrypted.event if cached.core.decrypted else None
        for new in committed_steps.of_run(reader, run, state.position, decrypt):
            if new.path not in excused and (watch := self._watches.of_activity(new.activity)):
                steps = state.unvouched.setdefault(watch, [])
                # The new step has found the rows before `vouched_until`, so later steps need only its row for those.
                if vouched_until := state.first_attempts.pop(new.path, 0):
                    steps[:] = [each for each in steps if each.position >= vouched_until]
                steps.append(new)
        state.unread_children |= committed_steps.completed_children(
            reader, run, state.position, state.open_children
        )
        state.position = run.length
        return state

    async def _read_children(self, state: EarlierRows, wake: Callable[[], None]) -> None:
        """Add the rows of the unread children to the unvouched ones.

        After an error they stay unread. A postponed step is checked again after a delay, which starts another read.
        """
        children = dict(state.unread_children)
        with suppress(RaftoralError):
            for watch, steps in (await self._children.of(children, self._all)).items():
                state.unvouched.setdefault(watch, []).extend(steps)
            for each in children:
                del state.unread_children[each]
            wake()

    def _look_up(self, cached: CachedRun, state: EarlierRows, wake: Callable[[], None]) -> None:
        """Start looking for the unvouched rows in all tables, unless that is in flight or the node is starting."""
        # A watch gets its function `look_up` once the node has started.
        tables = [(watch.look_up, [*steps]) for watch, steps in state.unvouched.items()]
        if state.is_looking or not all(look_up for look_up, _ in tables):
            return
        state.is_looking = True
        futures = [asyncio.wrap_future(look_up(steps)) for look_up, steps in tables if look_up]
        # Attempts keep missing a row that look-ups find. Delay the next attempt, by making this look-up last longer:
        # add a sleep whose result is an empty loss.
        if state.is_suspect and (misses := max(state.misses.values(), default=0)) > 1:
            delay_s = min(FIRST_DELAY_S * 2**misses, LONGEST_DELAY_S)
            futures.append(self._loop.create_task(asyncio.sleep(delay_s, result=Loss([]))))
        done = partial(self._on_looked_up, cached, state, state.position, wake)
        asyncio.gather(*futures, return_exceptions=True).add_done_callback(done)

    def _on_looked_up(
        self,
        cached: CachedRun,
        state: EarlierRows,
        position: int,
        wake: Callable[[], None],
        responses: asyncio.Future[list[Loss | BaseException]],
    ) -> None:
        """Record the ``responses`` of all tables to a look-up that covered the history's first ``position`` events."""
        state.is_looking = False
        losses = [each for each in responses.result() if not isinstance(each, BaseException)]
        is_current = any(each is state for each in (cached.earlier_rows or {}).values())
        # A table has failed, or `state` was replaced meanwhile. The step is checked again after a delay, which starts
        # another look-up.
        if len(losses) < len(responses.result()) or not is_current:
            return
        loss = next((each for each in losses if each.steps), None)
        # This look-up covered only the unvouched rows. Older ones may be lost too, so look up the whole history.
        if loss and not state.is_suspect:
            self.on_missing_row(cached)
        elif loss:
            state.loss = loss
        else:
            state.is_suspect, state.found_until, state.found_at = False, position, self._loop.time()
            for steps in state.unvouched.values():
                steps[:] = _still_to_find(steps, position)
        wake()


def _still_to_find(steps: list[Committed], found_until: int) -> list[Committed]:
    """Return the rows that attempts must still look for, after a look-up has found all before ``found_until``.

    A database loses its newest commits first, so of the found rows only the newest are needed. Keeping half of
    `ROWS_PER_ATTEMPT` leaves room for new steps before the next look-up.
    """
    found = sorted(
        (each for each in steps if each.position < found_until), key=lambda each: each.at
    )
    added_meanwhile = [each for each in steps if each.position >= found_until]
    return found[-ROWS_PER_ATTEMPT // 2 :] + added_meanwhile
