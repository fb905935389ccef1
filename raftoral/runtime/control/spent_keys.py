"""Collects the explicit keys that a run and its descendants have compensated, for a run that repeats their work.

See `raftoral.machines.starts.renewed_keys`. The descendants are in any group, so `apply` cannot read them.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftoral.machines.records import runs
from raftoral.machines.starts import renewed_keys
from raftoral.replay.history import ChildEnded, ChildRequested, decode, is_kind
from raftoral.runtime.base.routing import rerouted

if TYPE_CHECKING:
    from raftoral.runtime.base.routing import Routing

RUNS_MAX: Final = 500
"""How many runs of a family are read, so that a start ends within its timeout."""

BATCH: Final = 16


class SpentKeys:
    """One node's search for spent keys."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._method = routing.serve_plain("run.spent_keys", self._read_here)

    async def of_family(self, run_id: str) -> list[str]:
        """Return the entries for a run that replaces or forks ``run_id``. Expired runs add none."""
        if not self._routing.supports("renewed_keys"):
            return []
        entries, family, done = set[str](), [run_id], 0
        while batch := family[done : min(done + BATCH, RUNS_MAX)]:
            done += len(batch)
            for own, children in await asyncio.gather(*map(self._read, batch)):
                entries.update(own)
                family += children
        return sorted(entries)

    @rerouted
    async def _read(self, run_id: str) -> list[list[str]]:
        group = await self._routing.find_group(runs.check_known_id(run_id))
        return await self._method.on_group(group, run_id)

    async def _read_here(self, run_id: str) -> list[list[str]]:
        """Return a run's entries and its children. Those that have not completed come first."""
        checked_id, routing = runs.check_known_id(run_id), self._routing
        group = await routing.find_group(checked_id)
        routing.check_here([group])
        await routing.barrier(group)
        routing.check_here([group])
        state = routing.state(group)
        if runs.find(state, checked_id) is None:
            return [[], []]
        stored = runs.history(state, checked_id)
        events = [
            decode(data)
            for data in stored
            if is_kind(data, ChildRequested) or is_kind(data, ChildEnded)
        ]
        completed = {each.path for each in events if isinstance(each, ChildEnded) and each.ok}
        children = [each for each in events if isinstance(each, ChildRequested)]
        children.sort(key=lambda each: each.path in completed)
        return [
            renewed_keys.after_run(state, checked_id),
            [each.id for each in children[:RUNS_MAX]],
        ]
