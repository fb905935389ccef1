"""Parks the runs that wait for a child whose end can no longer arrive.

A child's start and its end travel as messages between Raft groups. Suppose that a bug in Raftoral loses one. The parent
would show as running forever, and no error would point to it. So the node that executes the parent reads the child,
once the wait is older than `OVERDUE_MS`. If the child does not exist, or ended that long ago, the parent is *parked*:
marked as blocked, with a reason that operators can see.

The check is independent of `raftoral.runtime.control.delivery.send_queues`, so that it also finds that module's bugs.
It reads one child at a time, and reads it several times before it parks the parent.

Each Raft group stores some of the runs. Its *executor* on this node keeps runs in memory (``cached``), each with its
stored record (``core.run``) and the state of its code (``core.replay``).
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError, ResultExpired, UnknownRun
from raftoral.ids import Position
from raftoral.machines import group_time, send_queue
from raftoral.machines.records import runs
from raftoral.replay.waits import ChildWait
from raftoral.runtime.execution.driver.stall_check import CHECK_EVERY_S, SIGHTINGS_MIN
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftoral.ids import GroupId, RunId
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.execution.driver.executor import Executor
    from raftoral.runtime.visibility.lookup import Lookup

log = OwnLogger("raftoral.outbox")

OVERDUE_MS: Final = 600_000
"""How long the start or the end of a child may take to reach the other group, including a backlog."""


class StalledParents:
    """Checks the runs that this node executes (*owns*) and has in memory. Call all methods on the node's loop."""

    def __init__(
        self, routing: Routing, lookup: Lookup, executors: Mapping[GroupId, Executor]
    ) -> None:
        self._routing = routing
        self._lookup = lookup
        self._executors = executors
        self._due_at = 0.0
        self._task: asyncio.Task[None] | None = None

    def tick(self) -> None:
        """Start a pass over all parents, if one is due."""
        loop = asyncio.get_running_loop()
        if loop.time() >= self._due_at and (self._task is None or self._task.done()):
            self._due_at = loop.time() + OVERDUE_MS / 1000
            self._task = loop.create_task(self._check_all())

    def close(self) -> None:
        """Cancel the current pass."""
        if self._task is not None:
            self._task.cancel()

    async def _check_all(self) -> None:
        for group, run_id in [*self._parents()]:
            try:
                await self._check(group, run_id)
            except RaftoralError as error:
                log.debug("%s", error)  # The next pass tries again.

    def _parents(self) -> Iterator[tuple[GroupId, RunId]]:
        """Yield the group and the id of each run in memory that has an overdue wait for a child."""
        for group, executor in self._executors.items():
            yield from (
                (group, run_id) for run_id in executor.cached if self._overdue_wait(group, run_id)
            )

    def _overdue_wait(self, group: GroupId, run_id: RunId) -> ChildWait | None:
        """Return a run's oldest pending step, if this node owns the run and that step waits for an overdue child."""
        executor = self._executors.get(group)
        # `_check` calls this again after each sleep, during which the group or the run may have left this node.
        cached = None if executor is None else executor.cached.get(run_id)
        if executor is None or cached is None or (replay := cached.core.replay) is None:
            return None
        run, wait = cached.core.run, replay.waiting
        if run.owner != self._routing.node or run.status != runs.RUNNING:
            return None
        # While a replay is catching up with the history, its pending steps are outdated.
        if cached.core.is_catching_up or not isinstance(wait, ChildWait):
            return None
        # The wait's age is that of the event at the position where it began. If the history has no event there yet,
        # take its last one. `settled_at` is when an event was appended.
        _, waiting_from = replay.wait_location(wait.path)
        position = Position(min(waiting_from, run.length - 1))
        since = runs.settled_at(self._routing.state(group), run, position)
        return wait if since + OVERDUE_MS <= cached.core.now() else None

    async def _check(self, group: GroupId, run_id: RunId) -> None:
        """Park a parent if `SIGHTINGS_MIN` reads in a row find that its child cannot end its wait.

        The reads are counted, and not timed, so that a process which was frozen for a while parks nothing.
        """
        wait, why = self._overdue_wait(group, run_id), ""
        for _ in range(SIGHTINGS_MIN):
            await asyncio.sleep(CHECK_EVERY_S)
            # The parent has stopped waiting for this child, or is no longer this node's concern.
            if wait is None or self._overdue_wait(group, run_id) is not wait:
                return
            if not (why := await self._why_hopeless(group, wait)):
                return
        # Check once more, since the child's end may have arrived during the last read.
        if self._overdue_wait(group, run_id) is wait:
            executor = self._executors[group]
            # The executor parks the run at its next check for stalled runs, with `why` in the reason.
            executor.stall_check.report(executor.cached[run_id], why)

    async def _why_hopeless(self, group: GroupId, wait: ChildWait) -> str:
        """Return why no end of the child will arrive, or an empty string if it may."""
        # The time in a group's log never goes back. So after a clock was set back, the log is ahead by an offset.
        # Subtract that to get the time of day, with which the child's end is compared.
        now = self._executors[group].now() - group_time.offset(self._routing.state(group))
        try:
            child = await self._lookup.show(wait.id)
        except UnknownRun, ResultExpired:
            # The parent's group has left this node during the read, so its messages cannot be counted.
            if not self._routing.is_here(group):
                return ""
            # While the parent's group has any undelivered message, that may be the child's start.
            if send_queue.count(self._routing.state(group)):
                return ""
            return f"it waits for child {wait.id}, which does not exist"
        if child.ended_at is not None and child.ended_at + OVERDUE_MS <= now:
            return f"it waits for child {wait.id}, whose end has not reached it"
        return ""
