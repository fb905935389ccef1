"""Makes the timers of restored runs wait until the application's outboxes have been delivered once.

An order waits until 10:00 for the signal ``paid``, which arrives at 09:30 through the *outbox*, a table in the
application's database. At 11:00 the cluster is restored from the backup of 09:00. The timer is overdue, and the signal
is gone. The outbox will deliver it again, but the timer would fire first, and cancel a paid order.

So such timers wait until each outbox has had one *pass*, a delivery of all its rows. There are two kinds of outbox:

- This node reads some itself. Each must have had a pass since the node started, and calls `Redelivery.report` then.
- Others are read by *workers*, the application's processes outside the cluster, and a node cannot see those. So group
  0, the Raft group with the cluster's own state, records for each the id of the cluster to which it was last
  delivered. A restore changes the cluster's id, so an outbox has had its pass once its record has the new id.

There is a second, short wait. A restored cluster is *closed* until an operator reopens it, and timers then wait for
another `REOPENING_S`.

After `WAIT_S`, the waiting runs are blocked until an operator decides; see `raftoral.owner.outbox_timers`.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError
from raftoral.ids import MANAGEMENT
from raftoral.machines.cluster import management, worker_outboxes
from raftoral.machines.commands import MarkOutboxes
from raftoral.runtime.base.tasks import poll_until

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.kv import Reader
    from raftoral.runtime.base.routing import Routing

WAIT_S: Final = 60.0
"""How long timers wait before an operator is asked, because a database may be down, or no worker may start."""

REOPENING_S: Final = 2.0
"""How long timers wait after an operator has reopened a restored cluster. Such a cluster is *closed* at first, and its
runs stand still. They need a moment to act on the signals that were delivered meanwhile, before their timers fire."""


class Redelivery:
    """The first pass over the outboxes, as one node knows it. All methods must be called on the node's loop."""

    def __init__(self, databases: int) -> None:
        self._has_started = False
        """Whether a timer has waited, which starts the count of `WAIT_S`."""
        # Set once `WAIT_S` have passed since then.
        self._has_waited_long = False
        self._is_given_up = False
        """Whether an operator has decided not to wait for the outboxes of workers."""
        self._is_reopening = False
        """Whether the `REOPENING_S` are running."""
        self._remaining = databases
        """How many databases have yet to `report` their pass."""
        self._has_outboxes = databases > 0
        # The callbacks of `when_done`.
        self._waiting: list[Callable[[], None]] = []
        self._routing: Routing | None = None
        """Set while the outboxes of workers may matter, but nothing waits for them yet. When the first timer waits,
        this is cleared, and they all count as one more database in `_remaining`."""
        self._task: asyncio.Task[None] | None = None

    def include_workers(self, routing: Routing) -> None:
        """Also wait for the outboxes that workers had delivered before the restore."""
        self._routing = routing

    @property
    def is_done(self) -> bool:
        """Whether timers may fire."""
        # `worker_outboxes.clusters` returns group 0's records, as ``{digest of an outbox: cluster id}``. If there are
        # none, no worker has an outbox to wait for. `include_workers` cannot check that, since a joining node has no
        # replica of group 0 (`topology`) at its start.
        if self._routing is not None and not worker_outboxes.clusters(self._routing.topology):
            self._routing = None
        # All databases have reported, no wait for the workers' outboxes is still to be started, and the pause after a
        # reopening is over.
        return self._remaining <= 0 and self._routing is None and not self._is_reopening

    @property
    def is_overdue(self) -> bool:
        """Whether timers have waited for an outbox for `WAIT_S`."""
        return self._has_waited_long and self._remaining > 0

    def when_done(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, when `is_done` or `is_overdue` may have become true."""
        if not self._has_started:
            self._has_started = True
            asyncio.get_running_loop().call_later(WAIT_S, self._on_overdue)
        self._waiting.append(callback)
        # The first timer that waits starts the wait for the workers' outboxes, which counts as one more database.
        if (routing := self._routing) is not None:
            self._routing, self._remaining = None, self._remaining + 1
            self._task = asyncio.create_task(self._wait_for_workers(routing))

    def give_up_on_workers(self) -> None:
        """Stop waiting for the outboxes of workers, as an operator has decided. One may no longer be in use."""
        self._is_given_up = True

    async def _wait_for_workers(self, routing: Routing) -> None:
        """Call `report` once each outbox of a worker has had a pass for this cluster, or an operator has given up."""
        formed = management.cluster(routing.topology)
        assert formed is not None, "only a cluster has runs"
        cluster, _ = formed

        # The outboxes whose last pass was for another cluster id, such as the one from before the restore.
        def awaited() -> list[bytes]:
            recorded = worker_outboxes.clusters(routing.topology)
            return [digest for digest, last in recorded.items() if last != cluster]

        await poll_until(lambda: self._is_given_up or not awaited(), math.inf)
        if digests := awaited():
            # The operator has given these up, so record them as delivered. Otherwise an outbox that is no longer in use
            # would delay timers after every restart.
            with suppress(RaftoralError):
                await routing.propose(MANAGEMENT, MarkOutboxes(digests, cluster).encode())
        # A worker may have sent its signals through another node. So wait until this node's replicas have applied them
        # (`barrier`), before a timer fires. Errors are ignored, since an unavailable group must not hold up the others.
        groups = filter(routing.is_here, routing.groups())
        await asyncio.gather(*map(routing.barrier, groups), return_exceptions=True)
        await self.report()

    def on_reopened(self, topology: Reader) -> None:
        """Let timers wait for `REOPENING_S`, if an outbox may have delivered signals to the closed cluster."""
        if self._has_outboxes or worker_outboxes.clusters(topology):
            self._is_reopening = True
            asyncio.get_running_loop().call_later(REOPENING_S, self._end_reopening)

    def _end_reopening(self) -> None:
        self._is_reopening = False
        self._wake()

    def close(self) -> None:
        """Stop waiting for workers."""
        if self._task is not None:
            self._task.cancel()

    async def report(self) -> None:
        """Record that one database has had its pass, or has no outbox."""
        self._remaining -= 1
        if self._remaining <= 0:
            self._remaining = 0
            self._wake()

    def _on_overdue(self) -> None:
        self._has_waited_long = True
        self._wake()

    def _wake(self) -> None:
        waiting, self._waiting = self._waiting, []
        for callback in waiting:
            asyncio.get_running_loop().call_soon(callback)
