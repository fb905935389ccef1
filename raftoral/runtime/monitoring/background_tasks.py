"""Judges the nodes' background tasks for `raftoral doctor` and `raftoral attention`.

Suppose that a bucket's keys expire, and every backup of node 2 fails. No caller gets an error, and the operator may run
`doctor` at node 1. So each node records how its tasks fare (`raftoral.runtime.base.background`), and sends the troubled
ones to its peers, as part of its `Symptoms`, the node's report on its own health. `troubled_rows` chooses them at the
sender, and `task_warnings` words them at any node.

A task *lags* if it works, but is far behind. Only the delivery of an *outbox*, the application's table of starts and
signals, reports a lag.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.interface.explanations import duration_text
from raftoral.interface.peer_records import read_response
from raftoral.interface.views import WarningView
from raftoral.runtime.base import background
from raftoral.runtime.base.background import TaskReport

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from raftoral.ids import NodeId
    from raftoral.runtime.monitoring.symptoms import Symptoms

FAILING_S: Final = 30
"""How long a task may fail without a warning, as it does while a database restarts."""
LAG_S: Final = 60
"""From this lag on, a task gets a warning."""
REPORTED_MAX: Final = 20

_JOBS: Final = {
    background.OUTBOX: "deliver the outbox of the database",
    background.PURGE: "purge the tables of the database",
    background.SESSIONS: "end abandoned transactions in the database",
    background.PROBES: "query the table of results for the activity",
    background.INTERCEPTOR: "report ended runs to the interceptor",
    background.CODEC: "encrypt or decrypt with the codec",
    background.DNS: "look up the seed",
    background.BACKUP: "write a backup to",
    background.BACKUP_DELETION: "delete old backups from",
    background.SCHEDULE: "store the declaration of schedule",
    background.ALERTS: "look for alerts for",
}
"""What each task does, as the middle of the sentence "node 2 cannot ... TARGET"."""


def troubled_rows(reports: Iterable[TaskReport]) -> list[list[Any]]:
    """Return the tasks that deserve a warning, to be sent to peers. Each row has the fields of a `TaskReport`."""
    return [
        [*each] for each in reports if each.failing_s >= FAILING_S or (each.lag_s or 0) >= LAG_S
    ][:REPORTED_MAX]


def task_warnings(symptoms: Mapping[NodeId, Symptoms]) -> Iterator[WarningView]:
    """Yield a warning for each task that fails on a node, and one for each outbox that is read but lags."""
    lags: dict[str, int] = {}
    for node, reported in sorted(symptoms.items()):
        for row in reported.tasks:
            # This rebuilds the tuple from a peer's row, which may have more or fewer fields in another release.
            report = read_response(TaskReport, row)
            if report.error:
                yield _failure_warning(node, report)
            else:
                # Several nodes may read the same outbox. It gets one warning, with the worst lag.
                lags[report.target] = max(lags.get(report.target, 0), report.lag_s or 0)
    for target, lag_s in lags.items():
        yield WarningView(
            "outbox_lagging",
            "warning",
            f"the outbox of the database {target} lags by {duration_text(1000 * lag_s)}",
            "The column `error` of its pending rows says what they wait for. If it is empty, the cluster is "
            "unavailable or is still catching up",
        )


def _failure_warning(node: NodeId, report: TaskReport) -> WarningView:
    job = _JOBS.get(report.task, f"run the task {report.task} for")
    last = "it has not succeeded since the node started"
    if report.since_success_s is not None:
        last = f"it last succeeded {duration_text(1000 * report.since_success_s)} ago"
    hint = "Check that node's log, and that it can reach that system. Only a changed setting needs a restart"
    if report.task == background.BACKUP_DELETION:
        hint = "This stops no backup, but they take more and more space. Check that the node may delete there"
    return WarningView(
        "outbox_failing" if report.task == background.OUTBOX else "background_failing",
        "warning",
        f"node {node} cannot {job} {report.target} ({report.error}); {last}",
        hint,
        node=node,
    )
