"""The executor of a storage-only node, which only counts a group's live runs and their owners."""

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


class PassiveExecutor(Executor):
    """Keeps every live run evicted. An ordinary executor also replays, adopts and bars runs that it does not own."""

    def _load_all(self) -> None:
        for run_id, owner, _ in runs.live_owners(self._port.reader):
            self.evicted[run_id] = evicted_run(owner)

    def applied(self, events: Sequence[execution.Event]) -> None:
        """Note which runs are live, and who owns them."""
        for run in (each.run for each in events if isinstance(each, _WITH_RUN)):
            if run.live and not run.unstarted:
                self.evicted[run.id] = evicted_run(run.owner)
            else:
                self.evicted.pop(run.id, None)

    def tick(self, *, leaves_cluster: bool = False) -> None:
        """Do nothing."""

    def load_evicted(self, run_id: RunId) -> None:
        """Do nothing."""

    def retry_bars(self) -> None:
        """Do nothing."""
