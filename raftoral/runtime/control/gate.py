"""Keeps callers' changes out of a cluster that is *closed* after a restore, and reopens it.

A backup is taken at 09:00. A customer cancels an order at 09:30, and the cluster is lost at 10:00. The restored cluster
lacks the cancellation. If it took requests at once, the application's next signal could ship that order. So it starts
closed: an operator first sends the lost requests again, and then runs `raftoral reopen`.

`raftoral.runtime.handlers` passes each operation through `Gate.check` until then. What passes includes:

- reads, and the declarations that services make when they start;
- the operator's `raftoral` commands;
- a start that only joins an existing run;
- lost requests that the *outbox* sends again. That is a table in the application's database, into which it writes
  starts and signals for the cluster. The table has outlived the cluster, so it still has those from after 09:00.

Reopening has a second effect. Suppose that an application loses its data folder and starts an empty cluster, with the
same outbox. The new cluster lacks the runs of the rows that the old one has received, so it delivers none: the outbox
is *held*. `Gate.reopen` releases it, and `closed_warnings` reports both conditions.

Group 0, the Raft group with the cluster's metadata, is on every node. It stores whether the cluster is closed
(`raftoral.machines.cluster.reopening`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import Unavailable
from raftoral.ids import MANAGEMENT
from raftoral.interface.operations import deletion, lanes, runs, schedules
from raftoral.interface.operations.base import CLUSTER_CLOSED
from raftoral.interface.views import WarningView
from raftoral.machines.children import lineage
from raftoral.machines.cluster import management, outbox_claims, reopening
from raftoral.machines.commands import JOIN, Reopen
from raftoral.runtime.transactions.lost_rows import split_resent
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from raftoral.interface.operations.base import Operation
    from raftoral.kv import Reader
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.transactions.receipts import Receipts

log = OwnLogger("raftoral.node")

# Each kind of operation belongs to a *lane*, a class of requests. The lanes `WORK` and `CONTROL` have the starts,
# messages, cancellations and the like.
_CHANGES: Final = {
    *(kind for kind, lane in lanes.LANES.items() if lane in (lanes.WORK, lanes.CONTROL)),
    runs.Migrate,
    runs.MigrateAsNew,
    schedules.BackfillSchedule,
    deletion.Delete,
} - {schedules.PutSchedule, runs.BeatCallback}
"""The operations that change runs, and so are refused.

`PutSchedule` passes, because services declare their schedules when they start. So does `BeatCallback`, by which an
outside system only says that it is still working on a result for a run.
"""

_CLOSED: Final = (
    f"{CLUSTER_CLOSED}: steps, timers and schedules wait, and applications can only read"
)
_WAY_ON: Final = (
    "Send the lost requests again with `raftoral` commands, and then run `raftoral reopen`"
)


class Gate:
    """One node's view of whether its cluster is closed. Call all methods on the node's loop."""

    def __init__(self, routing: Routing, receipts: Receipts) -> None:
        self._routing, self._receipts = routing, receipts
        self.is_open = False
        """Whether the cluster is known to be open. False also while a joining node has yet to receive group 0."""
        self.refresh()
        # `topology` is this node's replica of group 0.
        if reopening.read(routing.topology).is_closed:
            log.warning("%s. %s", _CLOSED, _WAY_ON)

    def refresh(self) -> bool:
        """Read group 0 again, and return whether a closed cluster has just been reopened."""
        # An open cluster does not close again while its nodes run. A joining node has nothing to read yet.
        if self.is_open or management.cluster(self._routing.topology) is None:
            return False
        state = reopening.read(self._routing.topology)
        self.is_open = not state.is_closed
        # `at` is the time of the reopening. It is 0 while the cluster is closed, and also if it never was closed.
        return bool(state.at)

    async def check(self, op: Operation[Any]) -> None:
        """Raise `Unavailable` if the cluster is closed to ``op``."""
        # An operation `is_command` if an operator sends it, by the command line or the console.
        if type(op) not in _CHANGES or op.is_command or _is_redelivery(op):
            return
        # Wait until this node's replica of group 0 has caught up, since another node may have reopened the cluster.
        await self._routing.barrier(MANAGEMENT)
        if reopening.read(self._routing.topology).is_closed and not await self._only_joins(op):
            # `quoting("")` marks the message as free of run data, so that any caller may see all of it.
            raise Unavailable(
                f"{CLUSTER_CLOSED}, so it takes no changes from applications. {_WAY_ON}"
            ).quoting("")

    async def _only_joins(self, op: Operation[Any]) -> bool:
        """Return whether ``op`` is the start of an existing run, which a service may send at each of its own starts."""
        # With the policy `JOIN`, a start whose id is in use returns that run instead of starting another.
        if not isinstance(op, runs.Start) or not op.id or op.policy != JOIN:
            return False
        # Find out whether the run exists. The receipt for an id has a `lineage`, the identity of its run, only if there
        # is one.
        return bool((await self._receipts.receipt(op.id)).lineage)

    async def reopen(self) -> bool:
        """Open the cluster, and return whether anything was closed.

        This also releases each *held* outbox: one that is not delivered because another cluster has received its rows.
        """
        await self._routing.barrier(MANAGEMENT)
        # There is nothing to do unless the cluster is closed, or an outbox is held.
        if not closed_warnings(self._routing.topology):
            return False
        await self._routing.propose(MANAGEMENT, Reopen().encode())
        # Wait until this node has applied the command, so that it takes the caller's next request.
        await self._routing.barrier(MANAGEMENT)
        return True


def closed_warnings(topology: Reader) -> list[WarningView]:
    """Return the findings of `raftoral doctor` that `raftoral reopen` ends."""
    warnings = [
        WarningView(
            "outbox_held",
            "warning",
            f"the outbox of the database {label} is not delivered: another cluster has received its rows, and this "
            "one lacks their runs",
            "If this application has lost its data folder, mount it again or run `raftoral restore`. If the other "
            "cluster still runs, `join` it, or use another database. To give up its runs, run `raftoral reopen`",
        )
        for label in outbox_claims.held_labels(topology)
    ]
    if reopening.read(topology).is_closed:
        warnings.append(WarningView("closed", "warning", _CLOSED, _WAY_ON))
    return warnings


def _is_redelivery(op: Operation[Any]) -> bool:
    """Return whether an outbox sends ``op`` for a row from before the restore."""
    if isinstance(op, runs.Start):
        # An outbox marks such a row in the id of its request.
        _, is_restored = lineage.split_request(op.request or "")
        return is_restored
    if not isinstance(op, runs.Signal):
        return False
    # The id of such a signal contains the time at which it was first sent.
    _, first_sent_at = split_resent(op.id or "")
    return bool(first_sent_at)
