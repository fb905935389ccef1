"""Tracks whether a node has delivered its applications' outboxes once since it started.

The timers of restored runs wait for that, since a signal that the lost cluster received in time is among those rows.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

WAIT_S: Final = 60.0
"""The longest that timers wait, because a database may be down."""


class Redelivery:
    """The first pass over the outboxes of one node. All methods must be called on the node's loop."""

    def __init__(self, databases: int) -> None:
        self._remaining = databases
        self._waiting: list[Callable[[], None]] = []

    @property
    def is_done(self) -> bool:
        """Whether timers may fire."""
        return self._remaining <= 0

    def when_done(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when `is_done` becomes true."""
        if not self._waiting:
            asyncio.get_running_loop().call_later(WAIT_S, self._finish)
        self._waiting.append(callback)

    async def report(self) -> None:
        """Record that one database has had its pass, or has no outbox."""
        self._remaining -= 1
        if self.is_done:
            self._finish()

    def _finish(self) -> None:
        self._remaining, waiting, self._waiting = 0, self._waiting, []
        for callback in waiting:
            asyncio.get_running_loop().call_soon(callback)
