"""Tracks whether the outboxes have been delivered once: a node's own since its start, and workers' since the restore.

The timers of restored runs wait for that, since a signal that the lost cluster received in time is among those rows.
"""

from __future__ import annotations

import asyncio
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
"""The longest that timers wait, because a database may be down, or no worker may start."""

REOPENING_S: Final = 2.0
"""How long timers wait after the reopening. A signal that waited for it may yet cancel a child whose timer is due."""


class Redelivery:
    """The first pass over the outboxes, as one node knows it. All methods must be called on the node's loop."""

    def __init__(self, databases: int) -> None:
        self._remaining = databases
        self._has_outboxes = databases > 0
        self._waiting: list[Callable[[], None]] = []
        self._routing: Routing | None = None
        """Set until a timer first waits. From then on, all workers' outboxes count as one database."""
        self._task: asyncio.Task[None] | None = None

    def include_workers(self, routing: Routing) -> None:
        """Also wait for the outboxes that workers have delivered to the lost cluster."""
        self._routing = routing

    @property
    def is_done(self) -> bool:
        """Whether timers may fire."""
        # Read at the first restored run, since a joining node has no state of group 0 before.
        if self._routing is not None and not worker_outboxes.clusters(self._routing.topology):
            self._routing = None
        return self._remaining <= 0 and self._routing is None

    def when_done(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when `is_done` becomes true."""
        if not self._waiting:
            asyncio.get_running_loop().call_later(WAIT_S, self._finish)
        self._waiting.append(callback)
        if (routing := self._routing) is not None:
            self._routing, self._remaining = None, self._remaining + 1
            self._task = asyncio.create_task(self._wait_for_workers(routing))

    async def _wait_for_workers(self, routing: Routing) -> None:
        formed = management.cluster(routing.topology)
        assert formed is not None, "only a cluster has runs"
        cluster = formed[0]

        def awaited() -> list[bytes]:
            recorded = worker_outboxes.clusters(routing.topology)
            return [digest for digest, last in recorded.items() if last != cluster]

        await poll_until(lambda: not awaited(), WAIT_S)
        if digests := awaited():
            # Otherwise an outbox that is no longer in use would delay timers after every restart.
            with suppress(RaftoralError):
                await routing.propose(MANAGEMENT, MarkOutboxes(digests, cluster).encode())
        # The signals may have gone through another node. A group that is unavailable must not hold up the others.
        groups = filter(routing.is_here, routing.groups())
        await asyncio.gather(*map(routing.barrier, groups), return_exceptions=True)
        await self.report()

    def on_reopened(self, topology: Reader) -> None:
        """Let timers wait for `REOPENING_S`, if an outbox may have delivered signals to the closed cluster."""
        if self._has_outboxes or worker_outboxes.clusters(topology):
            self._remaining = max(self._remaining, 0) + 1
            asyncio.get_running_loop().call_later(REOPENING_S, self._count_down)

    def close(self) -> None:
        """Stop waiting for workers."""
        if self._task is not None:
            self._task.cancel()

    async def report(self) -> None:
        """Record that one database has had its pass, or has no outbox."""
        self._count_down()

    def _count_down(self) -> None:
        self._remaining -= 1
        if self._remaining <= 0:
            self._finish()

    def _finish(self) -> None:
        self._remaining, waiting, self._waiting = 0, self._waiting, []
        for callback in waiting:
            asyncio.get_running_loop().call_soon(callback)
