"""Finds out which expired children a purge must keep, because their parent or their top-level run is live.

A subscription runs for a year. Its child `setup` ended on the first day, and the child's retention is over after a
week. The child is kept for as long as the subscription is live. But that run may be in another Raft group, which the
child's group cannot read while it applies a purge (`raftoral.machines.runs.retention`).

So the leader of the child's group reads the ancestors first. The command that purges runs, `Forget`, then lists each
due child as ``kept`` or as ``released`` for the purge. The ancestors are read only when the child's retention is over,
so a parent that ends sooner costs nothing.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from typing import TYPE_CHECKING

from raftoral.errors import RaftoralError
from raftoral.machines.commands import Forget
from raftoral.machines.records import runs
from raftoral.machines.runs import retention
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.ids import GroupId, Millis, RunId
    from raftoral.runtime.base.routing import Routing

log = OwnLogger("raftoral.node")


class KeptChildren:
    """Builds the `Forget` commands of one node. ``log_time`` returns the timestamp of a group's next entry."""

    def __init__(self, routing: Routing, log_time: Callable[[GroupId], Millis]) -> None:
        self._routing = routing
        self._log_time = log_time
        self._live_method = routing.serve_plain("run.live_keys", self._serve_live_generations)

    async def command(self, group: GroupId, limit: int) -> Forget:
        """Return the command that purges up to ``limit`` runs of a local group.

        A child whose ancestors cannot be read is in neither list, and is left for a later purge.
        """
        # Each due child with its parent and its top-level run, which may be the same run, as in `{"sub-1/0/setup":
        # [("sub-1", 0), ("sub-1", 0)]}`. The number is the *generation* that the ancestor had when the child was
        # started. It rises when that run continues as new, but not when it is retried.
        due = retention.due_children(self._routing.state(group), self._log_time(group), limit)
        known = await self._live_generations(
            {run_id for each in due.values() for run_id, _ in each}
        )
        kept: list[RunId] = []
        released: list[RunId] = []
        for child, ancestors in due.items():
            # The generation must match too: a live run with that id may have continued as new, or be another run.
            if any(known.get(run_id) == generation for run_id, generation in ancestors):
                kept.append(child)
            elif all(run_id in known for run_id, _ in ancestors):
                released.append(child)
        # With `spares_children`, the group purges a due child only if it is among the released ones.
        return Forget(limit, spares_children=True, kept=kept, released=released)

    async def _live_generations(self, run_ids: Iterable[RunId]) -> dict[RunId, int | None]:
        """Return the generation of each live run, and None for the others. Unreadable runs are omitted.

        It is `Run.key_generation`, the one in the ids of children, which a retry does not change.
        """
        by_group: defaultdict[GroupId, list[RunId]] = defaultdict(list)
        found: dict[RunId, int | None] = {}

        async def fetch(group: GroupId, ids: list[RunId]) -> None:
            try:
                found.update(
                    zip(ids, await self._live_method.on_group(group, group, ids), strict=True)
                )
            except RaftoralError as error:
                log.debug("cannot read the parents in group %d: %s", group, error)

        try:
            for run_id in sorted(run_ids):
                by_group[await self._routing.find_group(run_id)].append(run_id)
        except RaftoralError as error:
            log.debug("cannot locate the parents of expired children: %s", error)
        await asyncio.gather(*(fetch(*each) for each in by_group.items()))
        return found

    async def _serve_live_generations(
        self, group: GroupId, run_ids: list[RunId]
    ) -> list[int | None]:
        self._routing.check_here([group])
        # Wait until this replica has caught up, or a live run could seem to be missing. The group may leave this node
        # meanwhile, hence the second check.
        await self._routing.barrier(group)
        self._routing.check_here([group])
        found = (runs.find(self._routing.state(group), each) for each in run_ids)
        return [run.key_generation if run is not None and run.live else None for run in found]
