"""Starts the children that wait for code (`raftoral.machines.starts.parked_starts`), once a version accepts them."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftoral.errors import InvalidInput, RaftoralError, UnknownDefinition
from raftoral.ids import MANAGEMENT
from raftoral.machines.commands import StartParked
from raftoral.machines.records import runs, start_requests
from raftoral.machines.starts import parked_starts
from raftoral.replay.history import RunStarted, decode
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from raftoral.ids import GroupId, RunId
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.control.starts import Starts

log = OwnLogger("raftoral.outbox")

CHECK_EVERY_S: Final = 5.0
"""A deploy causes a pass at once. This interval covers the rest, such as a node that restarts with other code."""

PAUSE_FACTOR: Final = 20
"""The interval is at least this multiple of the last pass's duration."""

BATCH_MAX: Final = 32
"""How many starts are tried at once."""


class ParkedStarts:
    """Tries the parked starts of the groups that this node leads. All methods must be called on the node's loop."""

    def __init__(self, routing: Routing, starts: Starts) -> None:
        self._routing = routing
        self._starts = starts
        self._led: set[GroupId] = set()
        self._due_at = 0.0
        self._checked_index = 0
        self._task: asyncio.Task[None] | None = None

    def on_leadership(self, group: GroupId, is_leader: bool) -> None:
        """Start or stop trying a group's starts when its leadership changes."""
        if is_leader:
            self._led.add(group)
            self._due_at = 0.0
        else:
            self._led.discard(group)

    def tick(self) -> None:
        """Start a pass if one is due, or if the catalog may have changed since the last one."""
        if not self._led or (self._task is not None and not self._task.done()):
            return
        loop, index = asyncio.get_running_loop(), self._routing.applied(MANAGEMENT)
        if loop.time() < self._due_at and index == self._checked_index:
            return
        self._due_at, self._checked_index = loop.time() + CHECK_EVERY_S, index
        if any(map(self._waiting, self._led)):
            self._task = loop.create_task(self._try_all())

    def close(self) -> None:
        """Cancel the current pass."""
        self._led.clear()
        if self._task is not None:
            self._task.cancel()

    def _waiting(self, group: GroupId) -> list[RunId]:
        if group not in self._led or not self._routing.is_here(group):
            return []
        return [*runs.parked_start_ids(self._routing.state(group))]

    async def _try_all(self) -> None:
        clock = asyncio.get_running_loop().time
        started_at = clock()
        for group in sorted(self._led):
            waiting = self._waiting(group)
            for at in range(0, len(waiting), BATCH_MAX):
                batch = waiting[at : at + BATCH_MAX]
                await asyncio.gather(*(self._try(group, run_id) for run_id in batch))
        self._due_at = max(self._due_at, clock() + PAUSE_FACTOR * (clock() - started_at))

    async def _try(self, group: GroupId, run_id: RunId) -> None:
        try:
            self._routing.check_here([group])
            if command := await self._command(group, run_id):
                await self._routing.propose(group, command.encode())
        except RaftoralError as error:
            log.debug("cannot try the start of run %s: %s", run_id, error)  # The next pass does.

    async def _command(self, group: GroupId, run_id: RunId) -> StartParked | None:
        """Return the command that starts a run, or changes its reason; None if nothing has changed."""
        state = self._routing.state(group)
        run = runs.find(state, run_id)
        if run is None or not (run.live and run.unstarted) or run.paused is not None:
            return None
        request, first = start_requests.get(state, run_id), decode(runs.event(state, run, 0))
        assert isinstance(first, RunStarted), "every history starts with RunStarted"
        try:
            start = await self._starts.from_stored(
                run_id, run.name, request.version, first.input, parent=run.parent
            )
        except (InvalidInput, UnknownDefinition) as error:
            start = replace(request, refusal=parked_starts.refusal_of(error))
        return None if start == request else StartParked(run.generation, start.encode())
