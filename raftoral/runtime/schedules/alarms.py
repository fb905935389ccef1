"""Starts delayed runs and enforces time limits, in the Raft groups that this node leads.

A reminder is started with a delay of a day, and with ``cancel_after`` of an hour. A group changes only when a command
is applied, so something must propose one at each of those times. The group keeps an index of *alarms*: for each such
run, the next time at which it must be checked. Its leader sleeps until the first alarm, and proposes `RingAlarm`.
`raftoral.machines.runs.alarms` then starts or cancels the run.

The index is in the group's state, so a new leader continues where the old one stopped.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final

from raftoral.errors import Unavailable
from raftoral.machines import results
from raftoral.machines.base import is_refused, value_of
from raftoral.machines.cluster import reopening
from raftoral.machines.commands import Many, RingAlarm
from raftoral.machines.runs import alarms
from raftoral.runtime.schedules.firing import BATCH_MAX, PAUSE_S, POLL_S
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.ids import GroupId, Millis
    from raftoral.runtime.base.routing import Routing

log = OwnLogger("raftoral.node")

SCAN_EVERY_S: Final = 0.02
"""The shortest time between two reads of the index that find nothing due."""


class AlarmRunner:
    """Runs one task for each group that this node leads, while that group has alarms. Call it on the node's loop."""

    def __init__(self, routing: Routing, log_time: Callable[[GroupId], Millis]) -> None:
        # ``log_time`` returns the timestamp that a group's next log entry would get. Alarms are set in that time.
        self._routing = routing
        self._log_time = log_time
        self._led: set[GroupId] = set()
        self._tasks: dict[GroupId, asyncio.Task[None]] = {}
        self._changes: dict[GroupId, asyncio.Event] = {}
        """For each task, the event that makes it read the index again."""

    def on_leadership(self, group: GroupId, is_leader: bool) -> None:
        """Start or stop ringing the alarms of a group."""
        if is_leader:
            self._led.add(group)
            self.on_alarm_set(group)
        else:
            self._led.discard(group)
            if group in self._tasks:
                del self._changes[group]
                self._tasks.pop(group).cancel()

    def on_alarm_set(self, group: GroupId) -> None:
        """Make sure that a group's alarms are watched."""
        if group in self._led and group not in self._tasks:
            self._changes[group] = asyncio.Event()
            self._tasks[group] = asyncio.get_running_loop().create_task(self._run(group))

    def changed(self, group: GroupId) -> None:
        """Make a group's task read the index again. Called after each batch of entries, which may have changed it."""
        if group in self._changes:
            self._changes[group].set()

    def close(self) -> None:
        """Stop all tasks."""
        for group in [*self._led]:
            self.on_leadership(group, is_leader=False)

    async def _run(self, group: GroupId) -> None:
        """Sleep until a group's first alarm, ring those that are due, and repeat. End when no alarm is left."""
        changed = self._changes[group]
        while first := next(alarms.by_due(self._routing.state(group)), None):
            changed.clear()
            due_at, _run_id = first
            if (left_s := (due_at - self._log_time(group)) / 1_000) > 0:
                # In a busy group, ``changed`` is set all the time, so first sleep a little regardless of it. The
                # group's clock may jump, so the second wait lasts at most `POLL_S`.
                await asyncio.sleep(min(left_s, SCAN_EVERY_S))
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(left_s, POLL_S) - SCAN_EVERY_S):
                        await changed.wait()
                continue
            try:
                await self._ring(group)
            except Exception as error:
                # `Unavailable` is routine, as during an election.
                level = logging.DEBUG if isinstance(error, Unavailable) else logging.ERROR
                log.log(level, "group %d: cannot ring its alarms, will retry: %s", group, error)
                await asyncio.sleep(PAUSE_S)
        del self._tasks[group], self._changes[group]

    async def _ring(self, group: GroupId) -> None:
        """Propose the due alarms in one entry. Each is applied separately, so a refused one delays no other."""
        now, state = self._log_time(group), self._routing.state(group)
        due = takewhile(lambda each: each[0] <= now, alarms.by_due(state))
        run_ids = [run_id for _, run_id in islice(due, BATCH_MAX)]
        # A cluster that was restored from a backup is idle until an operator reopens it. Time limits do not count
        # before that. The time is 0 for any other cluster.
        reopened_at = reopening.read(self._routing.topology).at
        # `pauses_timers` is a field that only releases before 2.0 set.
        batch = [
            RingAlarm(each, pauses_timers=False, reopened_at=reopened_at).encode()
            for each in run_ids
        ]
        # `Many` puts several commands into one entry, and returns the result of each.
        outcomes = value_of(await self._routing.propose(group, Many(batch).encode()))
        for run_id, result in zip(run_ids, outcomes, strict=True):
            if is_refused(result):
                continue
            rung = results.read(results.Rung, result)
            # The alarm was the run's time limit, and the group has requested its cancellation.
            if rung.outcome == "overdue":
                log.error("the cancellation of run %s is requested: %s", run_id, rung.reason)
        # A refused alarm is still due, and would be proposed again at once.
        if any(map(is_refused, outcomes)):
            await asyncio.sleep(PAUSE_S)
