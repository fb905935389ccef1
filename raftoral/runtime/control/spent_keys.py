"""Collects the idempotency keys whose work a run and its relatives have compensated.

An order charges a card under the key ``order-7``, fails, and refunds the charge. It is then started again, or forked.
If the new run sent ``order-7`` once more, the provider would return the old charge without taking any money. The key is
*spent*, and the new run must send ``order-7/redo-1`` (`raftoral.machines.starts.renewed_keys`).

The refund may have been made by a child or by an earlier fork. Those *relatives* can be in any Raft group, and a group
cannot read another while it applies its log. So the node that gets the request walks the family, and the command that
starts the new run carries the result. That is a list of strings, the *entries*: each has a key's digest, and how often
the key was spent.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftoral.machines.commands import NoteFork
from raftoral.machines.records import runs
from raftoral.machines.starts import renewed_keys
from raftoral.runtime.base.routing import rerouted

if TYPE_CHECKING:
    from raftoral.ids import RunId
    from raftoral.runtime.base.routing import Routing

RUNS_MAX: Final = 500
"""How many runs of a family are read, so that a start ends within its timeout."""

BATCH: Final = 16
"""How many runs are read concurrently."""


class SpentKeys:
    """One node's search for spent keys."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        # The handle through which a node calls `_read_here` on a member of a run's group.
        self._method = routing.serve_plain("run.spent_keys", self._read_here)

    async def of_family(self, run_id: str) -> list[str]:
        """Return the entries for a run that replaces or forks ``run_id``. Expired runs add none."""
        # A breadth-first search. The first ``done`` runs of ``family`` have been read.
        entries, family, done = set[str](), [run_id], 0
        while batch := family[done : min(done + BATCH, RUNS_MAX)]:
            done += len(batch)
            for own, relatives in await asyncio.gather(*map(self._read, batch)):
                entries.update(own)
                family = [*dict.fromkeys(family + relatives)]
        return sorted(entries)

    async def note_fork(self, source_id: RunId, fork_id: RunId) -> None:
        """Record in a run that it has a fork, so that `of_family` finds the fork. Call it before the fork starts."""
        await self._routing.propose_for_run(source_id, NoteFork(source_id, fork_id).encode())

    # `rerouted` repeats the read if this node gives up its replica meanwhile.
    @rerouted
    async def _read(self, run_id: str) -> list[list[str]]:
        """Return the result of `_read_here` from a member of the run's group."""
        group = await self._routing.find_group(runs.check_known_id(run_id))
        return await self._method.on_group(group, run_id)

    async def _read_here(self, run_id: str) -> list[list[str]]:
        """Return ``[entries, ids of relatives]`` for a run of which this node has a replica."""
        checked_id, routing = runs.check_known_id(run_id), self._routing
        group = await routing.find_group(checked_id)
        routing.check_here([group])
        # Wait until this replica has caught up. The group may leave this node meanwhile, hence the second check.
        await routing.barrier(group)
        routing.check_here([group])
        state = routing.state(group)
        if runs.find(state, checked_id) is None:
            return [[], []]
        relatives = renewed_keys.relatives(state, checked_id)
        # `after_run` returns the entries for a run that does this one's work again: those that this run has started
        # with, counted up for each key that it has spent itself.
        return [renewed_keys.after_run(state, checked_id), relatives[:RUNS_MAX]]
