"""Reads which rows the completed children of a run have committed, since the run builds on them as on its own.

A transactional step commits a *row* with its result to the application's database. Suppose that a transfer debits an
account in a child, and that a failover of the database loses this commit. The transfer must not continue with the
credit (`raftoral.runtime.transactions.row_guard`). But its own history only says that the child has completed. The
debit is in the child's history, which may be in another Raft group, so this module reads it from there.

A `RowWatch` stands for one table of such rows, and a `Committed` describes one step that must have a row.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

from raftoral.interface.peer_records import read_response
from raftoral.machines.records import runs
from raftoral.replay.transactional import Committed
from raftoral.runtime.base.routing import rerouted
from raftoral.runtime.transactions import committed_steps

if TYPE_CHECKING:
    from raftoral.ids import RunId
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.transactions.row_watches import RowWatch

READS_IN_FLIGHT: Final = 50


class ChildRows:
    """Reads the histories of children on one node, in any group."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._committed_method = routing.serve_plain("run.committed", self._read)
        """Calls `_read` on a node that stores the child's group."""

    async def of(
        self, children: dict[RunId, int], watches: list[RowWatch]
    ) -> dict[RowWatch, list[Committed]]:
        """Return the committed steps of these children and of their descendants, by table.

        ``children`` maps each child to the position of its end in the parent's history. The steps of a child and of its
        descendants get that position, since the parent builds on them from there on.
        """
        unread, steps = [*children.items()], list[Committed]()
        while unread:
            batch, unread = unread[:READS_IN_FLIGHT], unread[READS_IN_FLIGHT:]
            responses = await asyncio.gather(*(self._read(run_id) for run_id, _ in batch))
            for (_, position), (rows, grandchildren, *_) in zip(batch, responses, strict=True):
                steps += [read_response(Committed, row)._replace(position=position) for row in rows]
                unread += [(run_id, position) for run_id in grandchildren]
        steps.sort(key=lambda each: each.at)
        # `own` picks the steps whose rows belong in that table.
        return {watch: await watch.own(self._routing, steps) for watch in watches}

    # `rerouted` repeats the read if this node gives up its replica meanwhile.
    @rerouted
    async def _read(self, run_id: RunId) -> Any:
        """Return ``[steps, ids]``: the fields of each committed step of a run, and the ids of its completed children.

        Both are empty unless the run is stored and completed.
        """
        group = await self._routing.find_group(run_id)
        if not self._routing.is_here(group):
            return await self._committed_method.send_to_group(group, run_id)
        # Catch up with the group, since this node's replica may not have the child's end yet.
        await self._routing.barrier(group)
        reader = self._routing.state(group)
        run = runs.find(reader, run_id)
        if run is None or run.status != runs.COMPLETED:
            return [[], []]
        steps = committed_steps.of_run(reader, run)
        # An operator who skips the compensation of a lost step has given that step up.
        skipped = committed_steps.skipped(runs.history(reader, run_id))
        return [
            [[*each] for each in steps if each.path not in skipped],
            [*committed_steps.completed_children(reader, run, start=0, requested={})],
        ]
