"""The executor of a storage-only node, which only counts a group's live runs and their owners.

A storage-only node replicates a Raft group's log and votes, but runs no application. An ordinary `Executor` would not
leave it at that, even if it owned no run. It also replays other nodes' runs for views, adopts runs that have no owner,
and calls activities to keep the database transactions of terminated runs from committing late. This subclass turns all
of that off, and keeps only the owner of each live run.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines import execution
from raftoral.machines.records import runs
from raftoral.runtime.execution.driver.evicted_runs import evicted_run
from raftoral.runtime.execution.driver.executor import Executor

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.ids import RunId

_WITH_RUN = (execution.Settled, execution.RunCreated, execution.OwnerChanged, execution.Regenerated)
"""The events of the group's state machine that carry a run's new record: after new events in its history, its start, a
new owner, or a new history or code."""


class PassiveExecutor(Executor):
    """Keeps every live run *evicted*: known by its id and owner, and never replayed.

    It uses two fields of `Executor`. ``evicted`` maps the id of each run that is not in memory to a summary, which here
    has only the owner. ``_port.reader`` reads the group's stored state.
    """

    def _load_all(self) -> None:
        for run_id, owner, _ in runs.live_owners(self._port.reader):
            self.evicted[run_id] = evicted_run(owner)

    def applied(self, events: Sequence[execution.Event]) -> None:
        """Note which runs are live, and who owns them."""
        for run in (each.run for each in events if isinstance(each, _WITH_RUN)):
            # The start of an `unstarted` run was refused. Nothing executes it until some code accepts that start.
            if run.live and not run.unstarted:
                self.evicted[run.id] = evicted_run(run.owner)
            else:
                self.evicted.pop(run.id, None)

    def tick(self, *, leaves_cluster: bool = False) -> None:
        """Do nothing: this node has no timers or attempts."""

    def load_evicted(self, run_id: RunId) -> None:
        """Do nothing: this node replays no run."""

    def retry_bars(self) -> None:
        """Do nothing. Other nodes call activities here, to write *bars*: rows that block late database commits."""
