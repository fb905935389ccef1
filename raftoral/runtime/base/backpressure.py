"""Admission control: bounds the requests that are inside a node's loop at once.

That loop also sends the heartbeats and settles the steps, so a burst has to wait before it, on the caller's side.
A request's timeout starts only when it is admitted. Callers may be on any thread and loop.
"""

from __future__ import annotations

import asyncio
import threading
from collections import OrderedDict
from contextvars import ContextVar
from typing import Final

from raftoral.errors import Unavailable

ADMITTED_MAX: Final = 256
"""How many requests of one lane are in progress at once."""

WAITING_MAX: Final = 10_000
"""With so many waiting, a lane refuses requests from the network."""

WORK: Final = "work"
CONTROL: Final = "control"
READ: Final = "read"

current_ticket: Final[ContextVar[Ticket | None]] = ContextVar("current_ticket", default=None)
"""Inside a handler: the admission of its request."""


class Ticket:
    """One request's place in a lane, first in its queue and then among the admitted."""

    __slots__ = ("lane", "turn")

    def __init__(self, lane: Lane) -> None:
        self.lane = lane
        self.turn: asyncio.Future[None] | None = None

    def release(self) -> None:
        """Give the place up; a second call does nothing."""
        self.lane.release(self)


class Lane:
    """Admits requests in the order of their arrival."""

    def __init__(self, limit: int = ADMITTED_MAX) -> None:
        self._limit = limit
        self._lock = (
            threading.RLock()
        )  # The garbage collector may release a dropped caller's ticket.
        self._admitted: set[Ticket] = set()
        self._waiting: OrderedDict[Ticket, None] = OrderedDict()

    @property
    def waiting(self) -> int:
        """How many requests wait for admission."""
        return len(self._waiting)

    async def admit(self, *, may_refuse: bool = False) -> Ticket:
        """Wait for a place, which the caller must release. With ``may_refuse``, a full queue is `Unavailable`."""
        ticket = Ticket(self)
        with self._lock:
            if len(self._admitted) < self._limit:
                self._admitted.add(ticket)
                return ticket
            if may_refuse and self.waiting >= WAITING_MAX:
                raise Unavailable(
                    f"this node is overloaded: {self.waiting:,} requests are waiting. This one had no "
                    "effect; try again later, or at another node"
                )
            ticket.turn = asyncio.get_running_loop().create_future()
            self._waiting[ticket] = None
        try:
            await ticket.turn
        except BaseException:
            ticket.release()
            raise
        return ticket

    def release(self, ticket: Ticket) -> None:
        """Pass a ticket's place on to the request that has waited longest."""
        with self._lock:
            self._waiting.pop(ticket, None)
            self._admitted.discard(ticket)
            while self._waiting and len(self._admitted) < self._limit:
                following, _ = self._waiting.popitem(last=False)
                assert following.turn is not None
                try:
                    following.turn.get_loop().call_soon_threadsafe(_wake, following.turn)
                except RuntimeError:
                    continue  # Its loop is closed.
                self._admitted.add(following)


def _wake(turn: asyncio.Future[None]) -> None:
    if not turn.done():
        turn.set_result(None)


def lanes(limit: int = ADMITTED_MAX) -> dict[str, Lane]:
    """Return the lanes of one node. They are separate, so that a burst of starts delays no cancel and no read."""
    return {name: Lane(limit) for name in (WORK, CONTROL, READ)}


def release_early() -> None:
    """Free the place of the current request: it is committed, and only waits from here on."""
    if (ticket := current_ticket.get()) is not None:
        ticket.release()
