"""Finds the times that a single node's runs and schedules are waiting for.

In development, a workflow that sleeps for three days should not take three days to try. So the clock of a lone node can
be moved ahead (`raftoral.runtime.cluster.dev_clock`). That needs to know when a run's next timer is due, and which
other timers and schedules the jump would fire. Those times come from three places:

- The sleeps, timeouts and retries of a run's pending steps. They show only when the run's code is replayed against its
  history, so this module loads each run that may have one.
- A run's delayed start and its time limit, which its Raft group keeps in an index of *alarms*.
- The next time of each schedule, which the group keeps in another index.

Times are in milliseconds. An operator can set a group's clock back, but the timestamps of its log never decrease. After
a correction by an hour, they are an hour ahead of the clock, and `group_time.offset` returns that hour. Alarms and
`idle_until` are stored as such timestamps, so the offset is subtracted from them.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from raftoral.ids import RunId
from raftoral.interface.views import DueView
from raftoral.machines import group_time
from raftoral.machines.children.children import parent_of
from raftoral.machines.records import runs
from raftoral.machines.runs import alarms
from raftoral.machines.schedules import schedules
from raftoral.replay.waits import CallbackWait, ComputeWait, SignalWait, TimerWait

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftoral.ids import GroupId
    from raftoral.owner.core import RunOwner
    from raftoral.replay.waits import Wait
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.execution.driver.executor import Executor


class Timers:
    """Reads the timers of a node that executes all runs.

    Times are in milliseconds, by the clocks of the runs' Raft groups. Those differ from the timestamps in the log by
    `group_time.offset`, if an operator has set the time back.
    """

    def __init__(self, routing: Routing, executors: Mapping[GroupId, Executor]) -> None:
        self._routing = routing
        self._executors = executors

    async def next_of(self, run_id: RunId) -> int | None:
        """Return the time of the earliest timer of a run and its descendants, or None."""
        times = []
        for group, run in self._running():
            if run_id in self._ancestry(run):
                times += [each.at for each in await self._of_run(group, run)]
            # There may be many runs, so let the node's other tasks take a turn.
            await asyncio.sleep(0)
        times += [each.at for each in self._starts_and_time_limits() if each.id == run_id]
        return min(times, default=None)

    async def due_by(self, until: int) -> list[DueView]:
        """Return the timers and the schedules that are due by a time, earliest first."""
        due = []
        for group, run in self._running():
            # A fast path. The group may have recorded that nothing happens in the run before `idle_until`. If that is
            # later than `until`, the run needs no replay.
            idle_until = run.idle_until - group_time.offset(self._routing.state(group))
            if idle_until <= until:
                due += [each for each in await self._of_run(group, run) if each.at <= until]
            await asyncio.sleep(0)
        for group in self._executors:
            by_due = schedules.by_due(self._routing.state(group))
            for at, schedule in by_due:
                if at > until:
                    break
                due.append(DueView(at, "schedule", schedule))
        due += [each for each in self._starts_and_time_limits() if each.at <= until]
        return sorted(due, key=lambda each: (each.at, each.id, each.step))

    def _starts_and_time_limits(self) -> Iterator[DueView]:
        """Yield the delayed starts and the time limits of all runs."""
        for group in self._executors:
            state = self._routing.state(group)
            for at, run_id in alarms.by_due(state):
                run = runs.find(state, run_id)
                # `starts_at` is the time of a delayed start, and `cancels_at` the end of the time limit. Each is 0
                # while it does not apply. An alarm at any other time only makes the group check the run, and is no
                # timer.
                if run is not None and at and at in (run.starts_at, run.cancels_at):
                    kind = "start" if run.starts_at else "time limit"
                    yield DueView(at - group_time.offset(state), kind, run_id)

    def _running(self) -> Iterator[tuple[GroupId, runs.Run]]:
        """Yield each running run with its group, whether it is in memory (``cached``) or not (``evicted``)."""
        for group, executor in [*self._executors.items()]:
            for run_id in [*executor.cached, *executor.evicted]:
                run = runs.find(self._routing.state(group), run_id)
                if run is not None and run.status == runs.RUNNING:
                    yield group, run

    def _ancestry(self, run: runs.Run | None) -> Iterator[RunId]:
        """Yield the ids of a run and of its stored ancestors."""
        while run is not None:
            yield run.id
            # Only a child has a slash in its id.
            if "/" not in run.id or (parent := parent_of(run.parent)) is None:
                return
            # The parent may be in another Raft group. `holder` returns None if no group of this node has it.
            group = self._routing.locator.holder(parent.id)
            run = None if group is None else runs.find(self._routing.state(group), RunId(parent.id))

    async def _of_run(self, group: GroupId, run: runs.Run) -> list[DueView]:
        """Replay a run if necessary, and return the timers of its pending steps."""
        executor = self._executors[group]
        # Bring the run into memory if it is not there. An encrypted history has to be decrypted before its replay.
        executor.load_evicted(run.id)
        await executor.wait_until_decrypted(run.id)
        cached = executor.cached.get(run.id)
        # `core` is the run's state machine. Without a `replay` of its code, its pending steps are unknown.
        if cached is None or cached.core.replay is None:
            return []
        # If the group's clock was set back by an hour after this run started, the run still counts by the earlier
        # clock. Its times are then an hour `ahead` of the group's.
        ahead = runs.clock_ahead(self._routing.state(group), run)
        return [
            DueView(at - ahead, kind, run.id, wait.path)
            for wait in cached.core.replay.active_waits()
            for kind, at in _times_of(wait, cached.core)
            if at
        ]


def _times_of(wait: Wait, core: RunOwner) -> Iterator[tuple[str, int | None]]:
    """Yield the kind of each timer that a pending step can have, with its time if it is set.

    ``core`` is the state machine of the step's run.
    """
    if isinstance(wait, TimerWait):
        yield "sleep", wait.due
    # These are a wait for a signal, a wait for an outside system to call back, and the call of an activity.
    if isinstance(wait, SignalWait | CallbackWait | ComputeWait):
        yield "timeout", wait.due
    # `beat` is the longest time that may pass between the callback's heartbeats.
    if isinstance(wait, CallbackWait) and wait.beat:
        yield "heartbeat timeout", core.last_beat(wait.path) + wait.beat
    # The call of an activity is between two attempts, and `not_before` is the time of the next.
    if isinstance(wait, ComputeWait) and (wait.not_before or 0) > core.now():
        yield "retry", wait.not_before
