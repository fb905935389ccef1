"""Keeps a run that was held from waiting forever for its turn in a queue or a schedule.

The runs that have taken its place may be waiting for it: for its result, its lock or its ``per_key`` slot. If two
checks in a row find that all of them only wait for other runs, one waiting run gets a place beyond the limit. That
place counts like any other, so the next run waits for it. They may also wait for a run that they have passed while that
waited for the held run's key. A check reads other runs only while a run waits for one of these reasons.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError
from raftoral.machines.children import children
from raftoral.machines.commands import ForcePermit, ForceTurn
from raftoral.machines.queues import queued_runs, queues
from raftoral.machines.records import runs
from raftoral.machines.runs import held_runs
from raftoral.machines.schedules import scheduled_runs
from raftoral.runtime.visibility import occupants

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.ids import GroupId, RunId
    from raftoral.kv import Reader
    from raftoral.machines.command_codec import Command
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.views import RunView
    from raftoral.runtime.visibility.lookup import Lookup
    from raftoral.values import Value

log = logging.getLogger("raftoral.queues")

CHECK_EVERY_S: Final = 3.0

_Limit = tuple["GroupId", str, str]
"""A group, ``queue`` or ``schedule``, and the name of that."""

_Waits = dict[str, set[tuple[int, str]]]
"""The runs that a check has visited, each with the generations and paths of its waiting steps, or with its queue."""


class Deadlocks:
    """Checks the queues and schedules of the groups that this node leads. Call all methods on the node's loop."""

    def __init__(self, routing: Routing, lookup: Lookup) -> None:
        self._routing = routing
        self._lookup = lookup
        self._led: set[GroupId] = set()
        self._due_at = 0.0
        self._task: asyncio.Task[None] | None = None
        self._suspected: dict[_Limit, _Waits] = {}
        """The limits whose occupants were all blocked at the last check."""
        routing.serve("run.awaited_children", self._serve_children)

    def on_leadership(self, group: GroupId, is_leader: bool) -> None:
        """Start or stop checking a group when its leadership changes."""
        if is_leader:
            self._led.add(group)
        else:
            self._led.discard(group)

    def tick(self) -> None:
        """Start a check, if one is due and a run waits for its turn."""
        loop = asyncio.get_running_loop()
        if loop.time() < self._due_at or not (self._task is None or self._task.done()):
            return
        self._due_at = loop.time() + CHECK_EVERY_S
        limits: list[_Limit] = []
        for group in sorted(self._led):
            state = self._routing.state(group)
            names = {*queues.waiting_sessions(state, queued_runs.AFTER_HOLD)}
            names |= {each.name for each in queues.queues(state) if each.has_bypassed}
            limits += [(group, "queue", name) for name in sorted(names)]
            limits += [
                (group, "schedule", name) for name in scheduled_runs.with_waiting_runs(state)
            ]
        suspected, self._suspected = self._suspected, {}
        if limits:
            self._task = loop.create_task(self._check_all(limits, suspected))

    def close(self) -> None:
        """Cancel the current check."""
        if self._task is not None:
            self._task.cancel()
        self._led.clear()

    async def _check_all(self, limits: list[_Limit], suspected: dict[_Limit, _Waits]) -> None:
        for limit in limits:
            try:
                await self._check(limit, suspected.get(limit))
            except RaftoralError as error:
                log.debug("%s", error)  # A later check tries again.

    async def _check(self, limit: _Limit, earlier: _Waits | None) -> None:
        """Let one run continue beyond a limit if its occupants are blocked, in the same waits as ``earlier``."""
        group, kind, name = limit
        found = await self._lookup.occupants.of(kind, name)
        waits: _Waits = {}
        if not (found.is_full and await self._are_blocked(found.runs, waits)):
            return
        self._suspected[limit] = waits
        self._routing.check_here([group])
        state = self._routing.state(group)
        if waits != earlier or occupants.read(state, kind, name).runs != found.runs:
            return
        forcing = _forcing_commands(state, kind, name)
        if not (forcing or found.has_held_key) and {(0, f"queue {name}")} in waits.values():
            forcing = _forcing_next(state, name)
        if forcing:
            run_id = next((each for each in forcing if each in waits), next(iter(forcing)))
            await self._routing.propose(group, forcing[run_id].encode())
            log.warning(
                "run %s continues beyond the limit of %s %s, whose runs only wait for other runs",
                *(run_id, kind, name),
                extra={"run": run_id},
            )

    async def _are_blocked(self, ids: Iterable[str], waits: _Waits) -> bool:
        """Return whether none of some runs can continue by itself. Adds the runs that it visits to ``waits``."""
        for run_id in ids:
            if run_id not in waits:
                waits[run_id] = set()
                if not await self._is_blocked(await self._lookup.show(run_id), waits):
                    return False
        return True

    async def _is_blocked(self, view: RunView, waits: _Waits) -> bool:
        """Return whether a run does no work, and waits for other runs that cannot continue by themselves either."""
        if view.turn == "parent":
            return await self._are_blocked([view.parent], waits)
        if view.turn == "schedule":
            return await self._is_limit_blocked("schedule", view.parent, waits)
        if view.queue:
            waits[view.id] = {(0, f"queue {view.queue}")}
            return await self._is_limit_blocked("queue", view.queue, waits)
        if view.status != runs.RUNNING or view.held:
            return bool(view.held)
        if _is_working(view):
            return False
        steps = [each for each in view.standing if each.kind == "ask" or each.queue]
        waits[view.id] = {(view.generation, each.path) for each in steps}
        for step in steps:
            if step.queue and not await self._is_limit_blocked("queue", step.queue, waits):
                return False
            # Nothing shows who has a lock, so any update counts as a wait for the run that was held.
            is_result = (step.kind, step.name) == ("ask", "result")
            if is_result and not await self._are_blocked([step.target], waits):
                return False
        group = await self._routing.find_group(view.id)
        awaited = await self._routing.call_any(
            group, "run.awaited_children", self._serve_children, [group, view.id]
        )
        return bool(steps or awaited) and await self._are_blocked(awaited, waits)

    async def _is_limit_blocked(self, kind: str, name: str, waits: _Waits) -> bool:
        """Return whether the work that waits in a queue or a schedule depends on blocked or held runs."""
        found = await self._lookup.occupants.of(kind, name)
        return found.has_held_key or (found.is_full and await self._are_blocked(found.runs, waits))

    async def _serve_children(self, group: GroupId, run_id: RunId) -> Value:
        """Return the children that a run awaits, except held ones."""
        self._routing.check_here([group])
        state = self._routing.state(group)
        run = runs.find(state, run_id)
        return [
            child.id
            for path, child in children.open_children(state, run_id)
            if run is not None and child.awaited and not held_runs.holder_below(state, run, path)
        ]


def _is_working(view: RunView) -> bool:
    """Return whether a run has a callback, or an activity that is neither held nor waiting in a queue."""
    held = {each.path for each in view.holds}
    return any(each.kind == "callback" for each in view.standing) or any(
        not (each.queue or each.path in held) for each in view.attempts
    )


def _forcing_commands(state: Reader, kind: str, name: str) -> dict[str, Command]:
    """Return the command that gives a place to each waiting run, in the order of their turns."""
    if kind == "schedule":
        return {each: ForceTurn(name, each) for each in scheduled_runs.waiting_ids(state, name)}
    names = queues.waiting_sessions(state, queued_runs.AFTER_HOLD).get(name, [])
    sessions = filter(None, (queues.session(state, each) for each in names))
    return {each.run_id: ForcePermit(each.name) for each in sessions}


def _forcing_next(state: Reader, name: str) -> dict[str, Command]:
    """Return the command that admits the next run of a queue in which runs may have passed others."""
    queue = queues.find(state, name)
    if queue is None or not queue.has_bypassed:
        return {}
    session = queues.session(state, queues.next_session(state, queue))
    return {session.run_id: ForcePermit(session.name)} if session and session.run_id else {}
