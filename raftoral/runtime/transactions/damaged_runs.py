"""Reports the runs whose commits a database has lost, and decides when such a loss counts as repaired.

A failover of the application's database loses the debit that transfer-7 has committed. The run is *damaged*: its
history has a step whose *row*, the record that it commits with its SQL, is missing. `raftoral.transactions.loss_report`
finds such steps, but only on nodes that have the database. `raftoral show` and `raftoral attention` must name the run
on any node, so `DamagedRuns.find` asks the nodes that warn of a loss.

An operator may give the debit up: they cancel the transfer, and skip the debit's compensation. The row then stays
missing for good. `DamagedRuns.unrepaired` drops such a step once its saga has compensated, so that the warning ends.

Call all methods on the node's loop.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import astuple, replace
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import RunConflict, UnknownDefinition
from raftoral.interface.peer_records import read_response
from raftoral.interface.views import DamagedRunView
from raftoral.machines.children import lineage
from raftoral.machines.records import runs
from raftoral.replay.history import decode
from raftoral.runtime.transactions import committed_steps

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Container, Hashable, Iterable

    from raftoral.ids import GroupId, NodeId, RunId
    from raftoral.kv import Reader
    from raftoral.machines.records.runs import Run
    from raftoral.replay.transactional import Committed
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.transactions.row_watches import RowWatches

LISTED_MAX: Final = 10_000


class DamagedRuns:
    """The damaged runs, as one node knows them."""

    def __init__(
        self,
        routing: Routing,
        watches: RowWatches,
        inspect_run: Callable[..., Awaitable[Any]],
        reporters: Callable[[], Collection[NodeId]],
    ) -> None:
        """``inspect_run`` replays a run's events, and returns what a given function reads from that replay.

        ``reporters`` returns the nodes to ask for losses. Nodes that share a database give the same warning, so it
        names one node for each different warning.
        """
        self._routing, self._watches = routing, watches
        self._inspect_run, self._reporters = inspect_run, reporters
        self._damaged_method = routing.serve_plain("run.damaged", self._known_here)

    async def find(self, run_id: str = "") -> list[DamagedRunView]:
        """Return the losses of one run, or without ``run_id`` the oldest losses of all runs.

        The list has at most `LISTED_MAX` + 1 items, so that the caller can tell whether there are more.
        """
        if not (reporters := self._reporters()):
            return []
        # Call `_known_here` on the reporters only.
        others = {*self._routing.nodes()}.difference(reporters)
        responses = await self._damaged_method.without(others).on_all(run_id)
        views = (read_response(DamagedRunView, row) for rows in responses.values() for row in rows)
        return _oldest({(each.id, each.database): each for each in views}.values())

    async def _known_here(self, run_id: str) -> Any:
        """Return the fields of each loss that this node has found, as its response to `find` on any node."""
        # A watch stands for one table. Its `damaged` has the losses that were found there, by run id.
        tables = [watch.damaged for watch in self._watches.by_table.values()]
        if run_id:
            views = [each[run_id] for each in tables if run_id in each]
        else:
            # A list leaves out the SQL statement that repairs each run.
            views = [replace(view, insert="") for each in tables for view in each.values()]
        return [[*astuple(each)] for each in _oldest(views)]

    async def unrepaired(
        self, steps: Iterable[Committed], recorded: Container[Hashable]
    ) -> list[Committed]:
        """Return those ``steps`` that their runs still rely on. All of them lack their rows.

        This node cannot judge a step in a Raft group that it does not store. Such a step is kept if its identity is in
        ``recorded``, the list of lost steps that the nodes keep in the table itself.
        """
        by_group: dict[GroupId, dict[RunId, list[Committed]]] = defaultdict(dict)
        for each in steps:
            group = await self._routing.find_group(each.run_id)
            by_group[group].setdefault(each.run_id, []).append(each)
        kept: list[Committed] = []
        for group, by_run in by_group.items():
            if not self._routing.is_here(group):
                for lost in by_run.values():
                    kept += [each for each in lost if each.identity in recorded]
                continue
            # Wait until this node's replica has applied all that the group has committed.
            await self._routing.barrier(group)
            for run_id, lost in by_run.items():
                if run := runs.find(reader := self._routing.state(group), run_id):
                    kept += await self._unrepaired_in(reader, run, lost)
        return kept

    async def _unrepaired_in(
        self, reader: Reader, run: Run, lost: list[Committed]
    ) -> list[Committed]:
        """Return those ``lost`` steps of one run that it still relies on."""
        # Sort the steps by the *generation* that has them: a run starts a new, numbered history with each retry or
        # `ContinueAsNew`. A step's `identity` stays the same while its run continues, and its `lineage` tells that run
        # from others with the same id. A step that no generation has is dropped, since a restored cluster may have the
        # run without it.
        current = {each.identity for each in committed_steps.of_run(reader, run)}
        by_generation: dict[int, list[Committed]] = defaultdict(list)
        for each in lost:
            if each.identity in current:
                by_generation[run.generation].append(each)
            elif each.lineage == lineage.of_run(run) and each.last_generation < run.generation:
                by_generation[each.last_generation].append(each)
        histories = {each: runs.history(reader, run.id, generation=each) for each in by_generation}
        kept = []
        for generation, steps in by_generation.items():
            given_up = await self._given_up(run, generation, histories[generation])
            kept += [each for each in steps if each.path not in given_up]
        return kept

    async def _given_up(self, run: Run, generation: int, events: list[bytes]) -> frozenset[str]:
        """Return the steps whose compensation was skipped, and whose saga has compensated. That takes a replay."""
        if not (skipped := committed_steps.skipped(events)):
            return skipped
        has_ended = not run.live or generation < run.generation
        if generation < run.generation:
            # Replay an earlier generation with the version of the code on which it started.
            started: Any = decode(events[0])
            run = run._replace(version=started.version, meaning_hash=started.meaning_hash)
        try:
            # `unwound` has the steps whose saga has compensated. No event says that, so only a replay knows it.
            unwound: set[str] = await self._inspect_run(
                run, events, attrgetter("compensations.unwound")
            )
        except RunConflict, UnknownDefinition:  # The code of an ended history may be gone.
            return skipped if has_ended else frozenset()
        return skipped & unwound


def _oldest(views: Iterable[DamagedRunView]) -> list[DamagedRunView]:
    return sorted(views, key=lambda each: (each.at, each.id))[: LISTED_MAX + 1]
