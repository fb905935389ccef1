"""Finds out whether a schedule waits for a parked run, so that its due times are kept until the repair.

A nightly export must not overlap itself, so its schedule skips a time while the previous run is live. On Monday that
run hits a bug, and is *parked*: blocked until the code is corrected on Thursday. Tuesday and Wednesday would be skipped
for good. Their runs cannot start meanwhile either, since they might repeat work that Monday's has left unfinished. So
those times count as missed, and the schedule catches up once Monday's run has ended.

The same holds if the run waits for a parked descendant. Those runs may be in any Raft group, and the schedule's group
cannot read another while it applies its log. So its leader searches before it fires
(`raftoral.runtime.schedules.firing`).
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftoral.errors import Unavailable
from raftoral.machines.children import children
from raftoral.machines.records import runs
from raftoral.runtime.base.routing import rerouted

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.runtime.base.routing import Routing

RUNS_MAX: Final = 500
"""How many runs one search reads. If none of them is parked, the answer is no."""
BATCH: Final = 16
"""How many runs are read at once."""
TIMEOUT_S: Final = 2.0
"""The group's other schedules wait for the search, and must still fire punctually."""


class ParkedRuns:
    """One node's search for parked runs. It may read a replica that is slightly behind."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._method = routing.serve_plain("run.blockers", self._read_here)

    async def block(self, run_ids: Sequence[str]) -> bool:
        """Return whether one of these runs, or a descendant that it awaits, is parked or cannot be reached."""
        # A breadth-first search. The first ``done`` runs of ``family`` have been read.
        family, done = [*run_ids], 0
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while batch := family[done : min(done + BATCH, RUNS_MAX)]:
                    done += len(batch)
                    for parked, awaited in await asyncio.gather(*map(self._read, batch)):
                        if parked:
                            return True
                        family += awaited
        except Unavailable, TimeoutError:
            return True  # The run may be parked, and an outage must not lose a due time either.
        return False

    # `rerouted` repeats the read if this node gives up its replica meanwhile.
    @rerouted
    async def _read(self, run_id: str) -> list[list[str]]:
        """Get the result of `_read_here` from a member of the run's group, which may be this node."""
        group = await self._routing.find_group(runs.check_known_id(run_id))
        return await self._method.on_group(group, run_id)

    async def _read_here(self, run_id: str) -> list[list[str]]:
        """Return ``[[the run's id, if it is parked], [the children that it awaits]]``, from the local replica."""
        checked_id, routing = runs.check_known_id(run_id), self._routing
        group = await routing.find_group(checked_id)
        # Raise if this node has no replica of the group.
        routing.check_here([group])
        state = routing.state(group)
        if (run := runs.find(state, checked_id)) is None or not run.live:
            return [[], []]
        if run.status == runs.PARKED:
            return [[run.id], []]
        # The run's children that have not ended, without those that it has started and does not wait for.
        awaited = [child.id for _, child in children.open_children(state, run.id) if child.awaited]
        return [[], [*awaited[:RUNS_MAX]]]
