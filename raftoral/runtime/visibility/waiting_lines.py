"""Notices the runs that wait for their turn in a line that does not move, for `raftoral attention`.

A run is *held* while one of its steps waits for an operator, and gives up its place in its queue or schedule meanwhile.
Suppose that import-1 takes a lock in another system, and is then held. import-2 gets its place, and keeps trying to
take that lock. Once the step is resolved, import-1 waits for its *turn*, which never comes.

Raftoral cannot see the lock, so only an operator can tell this from a slow run. This module therefore only reports the
waiting runs, once the same runs have been ahead of them for `UNMOVED_S`.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.machines.queues import queued_runs, queues
from raftoral.machines.schedules import scheduled_runs
from raftoral.runtime.visibility import occupants

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftoral.ids import GroupId
    from raftoral.kv import Reader
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.execution.driver.executor import Executor

CHECK_EVERY_S: Final = 2.0
UNMOVED_S: Final = 20.0


class _Line(NamedTuple):
    """The runs ``waiting`` for a queue or a schedule, and those ``ahead`` of them, which have its places.

    ``moved_at`` is when the line last moved, by the loop's clock.
    """

    waiting: list[str]
    ahead: set[str]
    moved_at: float


class WaitingLines:
    """Watches the queues and schedules of this node's groups. Call all methods on the node's loop."""

    def __init__(self, routing: Routing, executors: Mapping[GroupId, Executor]) -> None:
        self._routing = routing
        self._executors = executors
        self._due_at = 0.0
        self._lines: dict[GroupId, dict[tuple[str, str], _Line]] = {}
        """The lines of each Raft group, under keys such as ``("queue", "imports")``."""
        self._read_at: dict[GroupId, int] = {}
        """The applied index of each group when its lines were last read."""

    def tick(self) -> None:
        """Read the lines again, if that is due."""
        now = asyncio.get_running_loop().time()
        if now >= self._due_at:
            self._due_at = now + CHECK_EVERY_S
            for group in filter(self._routing.is_here, self._executors):
                self._refresh(group, now)

    def unmoved(self, group: GroupId) -> list[tuple[str, float]]:
        """Return each run whose line has not moved for `UNMOVED_S`, with the seconds since it has."""
        now = asyncio.get_running_loop().time()
        self._refresh(group, now)
        return [
            (run_id, now - line.moved_at)
            for line in self._lines[group].values()
            if now - line.moved_at >= UNMOVED_S
            for run_id in line.waiting
        ]

    def _refresh(self, group: GroupId, now: float) -> None:
        """Read a group's lines again if it has applied new entries. A line that has not moved keeps its time."""
        applied = self._routing.applied(group)
        if self._read_at.get(group) == applied:
            return
        state, earlier, lines = self._routing.state(group), self._lines.get(group, {}), {}
        for limit, waiting in _waiting_runs(state):
            line = _Line(waiting, {*occupants.read(state, *limit).runs}, now)
            old = earlier.get(limit)
            # A run that joins the line does not count as a move.
            if old and old.ahead == line.ahead and {*old.waiting} <= {*waiting}:
                line = line._replace(moved_at=old.moved_at)
            lines[limit] = line
        self._lines[group], self._read_at[group] = lines, applied


def _waiting_runs(state: Reader) -> Iterator[tuple[tuple[str, str], list[str]]]:
    """Yield ``(("queue" or "schedule", name), run ids)`` for each line in which runs wait after a hold."""
    # A run requests its place in a queue through a *session*. After a hold, the session's name has this prefix.
    for queue, names in queues.waiting_sessions(state, queued_runs.AFTER_HOLD).items():
        sessions = filter(None, (queues.session(state, each) for each in names))
        yield ("queue", queue), [each.run_id for each in sessions]
    for schedule in scheduled_runs.with_waiting_runs(state):
        yield ("schedule", schedule), [*scheduled_runs.waiting_ids(state, schedule)]
