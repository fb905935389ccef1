"""How many runs there are, by status, workflow or step. No run is read for it, unless there is a filter."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, Final, cast

from raftoral.errors import InvalidInput
from raftoral.formats import OLDEST
from raftoral.machines import counting, listing, management
from raftoral.machines.commands import CountRuns
from raftoral.runtime.services.listing import LIST_MAX, check_upgraded
from raftoral.runtime.views import CountView

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftoral.ids import GroupId, NodeId
    from raftoral.runtime.execution.executor import Executor
    from raftoral.runtime.services.listing import Listing
    from raftoral.runtime.services.routing import Routing

SLICE: Final = 500


class Counts:
    """The counts of one node; all methods belong to the node's loop."""

    def __init__(
        self, routing: Routing, lists: Listing, executors: Mapping[GroupId, Executor]
    ) -> None:
        self._routing = routing
        self._lists = lists
        self._executors = executors
        routing.serve("run.count", self.of_groups)
        routing.serve("run.waits", self._own_steps)

    async def count(self, by: list[str], where: str) -> list[CountView]:
        """Return the counts of the whole cluster, the largest first; see `Node.count`."""
        found: Counter[tuple[str, str, str]] = Counter()
        if by == ["step"] and not where:
            for step, number in await self._steps():
                found["", "", step] += number
        elif {*by} <= {"status", "workflow"}:
            for status, name, number in await (self._listed(where) if where else self._stored()):
                found[status * ("status" in by), name * ("workflow" in by), ""] += number
        else:
            raise InvalidInput(
                "count by status, by workflow or by both; or by step, alone and without a filter"
            )
        return [
            CountView(number, *key)
            for key, number in sorted(found.items(), key=lambda e: (-e[1], e[0]))
            if number
        ]

    async def _stored(self) -> list[Any]:
        if management.cluster_format(self._routing.topology) == OLDEST:
            return await self._listed("")  # Nodes of the release before keep no such counts.

        async def ask(node: NodeId, groups: list[GroupId]) -> Any:
            is_here = node == self._routing.node
            return await (
                self.of_groups(groups)
                if is_here
                else self._routing.call(node, "run.count", [[*groups]])
            )

        return [
            row
            for rows in await self._routing.ask_nodes(ask, self._routing.groups())
            for row in rows
        ]

    async def of_groups(self, groups: list[GroupId]) -> list[Any]:
        """Return status, workflow and number of runs for some groups that are here.

        Until the upgrade to this release is finished, the workflow is empty.
        """
        found: Counter[tuple[str, str]] = Counter()
        for group in groups:
            self._routing.check_here([group])
            if management.cluster_format(self._routing.topology) == OLDEST:
                by_status = listing.counts(self._routing.state(group)).runs
                found.update({(status, ""): number for status, number in by_status.items()})
                continue
            while self._routing.state(group).get(counting.CURSOR) != counting.ALL:
                await self._routing.propose(group, CountRuns(SLICE).encode())
                self._routing.check_here([group])
            found.update(counting.counts(self._routing.state(group)))
        return [[*key, number] for key, number in found.items()]

    async def _listed(self, where: str) -> list[Any]:
        found: Counter[tuple[str, str]] = Counter()
        after = None
        while page := await self._lists.page(listing.Filter(where=where), LIST_MAX, after):
            found.update((run.status, run.name) for run in page)
            after = page[-1].id
        return [[*key, number] for key, number in found.items()]

    async def _steps(self) -> list[Any]:
        """Only its owner is sure to know where a run waits, so all nodes are asked."""
        check_upgraded(self._routing, "counting by step")
        rows = await self._own_steps()
        for node in [*self._routing.peers()]:
            rows += cast("list[Any]", await self._routing.call(node, "run.waits", []))
        return rows

    async def _own_steps(self) -> list[Any]:
        found = sum((each.steps() for each in self._executors.values()), Counter[str]())
        return [[*row] for row in found.most_common(LIST_MAX)]
