"""Admission control: limits the number of concurrent requests on a node's loop.

An application starts 100,000 runs at once. If all those calls entered the node's loop, the last ones would time out,
and Raft's heartbeats would wait behind them.

So a burst of requests waits outside that loop, on the caller's side. A request's timeout starts only when it is
admitted. Callers may be on any thread and loop.

A *lane* is a class of requests (`WORK`, `CONTROL`, `READ` or `LARGE`) with its own concurrency limit and waiting line.
"""

from __future__ import annotations

import asyncio
import threading
from collections import OrderedDict
from contextvars import ContextVar
from typing import Final

from raftoral.errors import Unavailable
from raftoral.interface.operations.lanes import CONTROL, LARGE, LARGE_ADMITTED_MAX, READ, WORK

ADMITTED_MAX: Final = 256
"""The maximum number of concurrent requests in one lane."""

WAITING_MAX: Final = 10_000
"""A lane rejects requests from the network once this many are waiting."""
LARGE_WAITING_MAX: Final = 16
"""The same for the lane of requests that carry a large value."""

current_ticket: Final[ContextVar[Ticket | None]] = ContextVar("current_ticket", default=None)
"""The ticket of the request that the current handler is serving."""


class Ticket:
    """One request's slot in a lane, whether it is still waiting or already admitted."""

    __slots__ = ("admitted", "is_large", "lane")

    def __init__(self, lane: Lane) -> None:
        self.lane = lane
        self.is_large = False
        """Whether the request carries a large value. The code that executes the request sets it."""
        self.admitted: asyncio.Future[None] | None = None
        """The future on which a waiting request sleeps. None if it was admitted at once."""

    def release(self) -> None:
        """Release the slot. Idempotent."""
        self.is_large = False
        self.lane.release(self)


class Lane:
    """Admits requests in the order of their arrival."""

    def __init__(self, limit: int = ADMITTED_MAX, waiting_max: int | None = None) -> None:
        self._limit = limit
        self._waiting_max = waiting_max
        # The lock is reentrant: the garbage collector may finalize a dropped caller while this thread holds it, and
        # that releases the caller's ticket.
        self._lock = threading.RLock()
        self._admitted: set[Ticket] = set()
        self._waiting: OrderedDict[Ticket, None] = OrderedDict()

    @property
    def waiting(self) -> int:
        """The number of requests that are waiting for admission."""
        return len(self._waiting)

    async def admit(self, *, may_refuse: bool = False) -> Ticket:
        """Wait for a slot, which the caller must release.

        With ``may_refuse``, raises `Unavailable` if too many requests are waiting.
        """
        ticket = Ticket(self)
        with self._lock:
            if len(self._admitted) < self._limit:
                self._admitted.add(ticket)
                return ticket
            if may_refuse and self.waiting >= (self._waiting_max or WAITING_MAX):
                raise Unavailable(
                    f"this node is overloaded: {self.waiting:,} requests are waiting. This one had no "
                    "effect; try again later, or on another node"
                )
            ticket.admitted = asyncio.get_running_loop().create_future()
            self._waiting[ticket] = None
        try:
            await ticket.admitted
        except BaseException:
            ticket.release()
            raise
        return ticket

    def release(self, ticket: Ticket) -> None:
        """Release a ticket's slot, and admit the request that has waited longest."""
        with self._lock:
            self._waiting.pop(ticket, None)
            self._admitted.discard(ticket)
            while self._waiting and len(self._admitted) < self._limit:
                oldest, _ = self._waiting.popitem(last=False)
                assert oldest.admitted is not None
                try:
                    oldest.admitted.get_loop().call_soon_threadsafe(_wake, oldest.admitted)
                except RuntimeError:
                    continue  # The caller's loop is closed, so nobody would use or release the slot.
                self._admitted.add(oldest)


def _wake(admitted: asyncio.Future[None]) -> None:
    # The caller may have been cancelled since this callback was scheduled.
    if not admitted.done():
        admitted.set_result(None)


def lanes() -> dict[str, Lane]:
    """Create the lanes of one node. They are separate, so that a burst of starts cannot delay cancels or reads."""
    # `WORK` is for requests such as starts, `CONTROL` for those such as cancels, and `LARGE` for those with a large
    # value.
    usual = {name: Lane() for name in (WORK, CONTROL, READ)}
    return {**usual, LARGE: Lane(LARGE_ADMITTED_MAX, LARGE_WAITING_MAX)}


def is_request_large() -> bool:
    """Return whether the current request has a large value. A task that outlives its request has none."""
    ticket = current_ticket.get()
    return ticket is not None and ticket.is_large


def release_early() -> None:
    """Release the current request's slot, once the request is committed and is only waiting for a result."""
    if (ticket := current_ticket.get()) is not None:
        ticket.release()
