"""Paces the large log entries that a node proposes, so that they slow their own writers and nothing else.

Suppose that a hundred activities each return 400 KB at once. Small entries and heartbeats share the event loop, the
disk's sync and the connections with those entries. If all were proposed together, every other step would wait behind 40
MB, and late heartbeats could cause an election.

So a node has about 512 KiB of large entries in flight, and delays the next while its disk is behind with its writes.
All members of a group store the same bytes, so the node takes its own disk as a measure of theirs.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

WINDOW_BYTES: Final = 512 * 1024
"""How many bytes of paced entries a node has in flight."""

PAUSE_AFTER_S: Final = 0.06
"""After a sync that takes longer than this, the caller of `Pacer.pause` delays large entries for as long again."""

PAUSE_MAX_S: Final = 1.0
"""The longest that an entry waits for the disk. A full disk never catches up, and must not stop the runs in flight."""

_POLL_S: Final = 0.01


class Pacer:
    """Admits one node's large entries in the order of their arrival."""

    def __init__(self, is_disk_behind: Callable[[], bool], monotonic: Callable[[], float]) -> None:
        self._is_disk_behind = is_disk_behind
        self._monotonic = monotonic
        self._admission = asyncio.Lock()
        """Held by the entry that is admitted next. The others wait for the lock in order."""
        self._has_shrunk = asyncio.Event()
        """Set when an entry has left `_in_flight`, the bytes of the admitted entries."""
        self._in_flight = 0
        self._paused_until = 0.0

    def pause(self, seconds: float) -> None:
        """Admit nothing for that long."""
        self._paused_until = self._monotonic() + min(seconds, PAUSE_MAX_S)

    @asynccontextmanager
    async def turn(self, size: int) -> AsyncIterator[None]:
        """Wait until an entry of ``size`` bytes may be proposed. It is in flight until the block ends."""
        async with self._admission:
            # With nothing in flight, any size is admitted, or an entry above the window would wait forever.
            while self._in_flight and self._in_flight + size > WINDOW_BYTES:
                self._has_shrunk.clear()
                await self._has_shrunk.wait()
            deadline = self._monotonic() + PAUSE_MAX_S
            while self._monotonic() < deadline and self._must_wait():  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
            self._in_flight += size
        try:
            yield
        finally:
            self._in_flight -= size
            self._has_shrunk.set()

    def _must_wait(self) -> bool:
        return self._monotonic() < self._paused_until or self._is_disk_behind()
