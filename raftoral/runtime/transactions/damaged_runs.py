"""Reports the runs whose commits a database has lost, and decides when such a loss counts as repaired.

A transactional step commits a marker, its *row*, together with its SQL. Suppose that a failover of the application's
database loses the debit that the run transfer-7 has committed. The run is then *damaged*: its history says that the
step succeeded, but the row is missing. Only the nodes that have this database can notice that, and they raise a
warning. Operators may ask any node about the run, so `DamagedRuns.find` asks those that warn.

An operator may give the debit up. They cancel the transfer, which undoes its steps by running their *compensations*,
and they skip that of the debit, since there is nothing to refund. The row then stays missing for good.
`DamagedRuns.unrepaired` drops such a step once the run has compensated, so that the warning ends.

A *generation* is one of a run's numbered histories. Each retry or `ContinueAsNew` starts the next.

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
        # This makes `_known_here` callable from other nodes.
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
        # Two reporters may know of the same loss.
        return _oldest({(each.id, each.database): each for each in views}.values())

    async def _known_here(self, run_id: str) -> Any:
        """Return the fields of each loss that this node has found, as its response to `find` on any node."""
        # A watch checks one table of rows. Its `damaged` has the losses that were found there, by run id.
        tables = [watch.damaged for watch in self._watches.by_table.values()]
        if run_id:
            views = [each[run_id] for each in tables if run_id in each]
        else:
            # `insert` is the SQL that restores the row once an operator has redone the step. Only the view of a single
            # run has it.
            views = [replace(view, insert="") for each in tables for view in each.values()]
        return [[*astuple(each)] for each in _oldest(views)]

    async def unrepaired(
        self, steps: Iterable[Committed], recorded: Container[Hashable]
    ) -> list[Committed]:
        """Return those ``steps`` that their runs still rely on. All of them lack their rows.

        A run is stored in a Raft group, and this node can judge only the runs of the groups that it has. For any other
        step it trusts ``recorded``, the identities of the lost steps that the nodes have noted in the database.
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
        # Whether a step was given up is recorded in the history that has the step, so find that generation. A retry
        # carries completed steps into the current one, and they keep their `identity`.
        current = {each.identity for each in committed_steps.of_run(reader, run)}
        by_generation: dict[int, list[Committed]] = defaultdict(list)
        for each in lost:
            if each.identity in current:
                by_generation[run.generation].append(each)
            # Otherwise the step may be in an earlier generation, its `last_generation`. It must then be of this run,
            # and not of an older one with the same id, which has another `lineage`. A step that fits neither case is
            # dropped: after a restore from a backup, the run may not have it.
            elif each.lineage == lineage.of_run(run) and each.last_generation < run.generation:
                by_generation[each.last_generation].append(each)
        histories = {each: runs.history(reader, run.id, generation=each) for each in by_generation}
        kept = []
        for generation, steps in by_generation.items():
            given_up = await self._given_up(run, generation, histories[generation])
            kept += [each for each in steps if each.path not in given_up]
        return kept

    async def _given_up(self, run: Run, generation: int, events: list[bytes]) -> frozenset[str]:
        """Return the paths of the steps that an operator has given up, in the generation that has these ``events``.

        Skipping a step's compensation is not enough, because the run may still complete and so rely on the step. Its
        *saga*, the block of steps that are undone together, must also have compensated.
        """
        if not (skipped := committed_steps.skipped(events)):
            return skipped
        has_ended = not run.live or generation < run.generation
        if generation < run.generation:
            # Replay an earlier generation with the code on which it started, which its first event names by a version
            # and a hash.
            started: Any = decode(events[0])
            run = run._replace(version=started.version, meaning_hash=started.meaning_hash)
        try:
            # `unwound` has the steps whose saga has compensated. No event says that, so only a replay knows it.
            unwound: set[str] = await self._inspect_run(
                run, events, attrgetter("compensations.unwound")
            )
        except RunConflict, UnknownDefinition:
            # No replay is possible, as when the code is gone. For an ended history the skip alone must do, or the
            # warning might never end. A live run keeps its warning.
            return skipped if has_ended else frozenset()
        return skipped & unwound


def _oldest(views: Iterable[DamagedRunView]) -> list[DamagedRunView]:
    return sorted(views, key=lambda each: (each.at, each.id))[: LISTED_MAX + 1]
