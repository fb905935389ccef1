"""Estimates when the rows of an outbox were committed, which a database does not tell.

The *outbox* is a table in which the application commits signals and events, and which a *relay* polls. An event is
written at 9:00:00, and its transaction commits at 9:00:05. A run that subscribes with ``since`` 9:00:02 must get it,
but the row only says 9:00:00. A poll at 9:00:04 that missed the row proves that it was committed later. So the row
gets the time of the last such poll, and `raftoral.transactions.sending` sends that time with the event.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftoral.replay.history import DUE_MAX
from raftoral.transactions import outbox
from raftoral.transactions.background_calls import BackgroundCaller
from raftoral.transactions.database import now

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.transactions.background_calls import Source

BLOCKED_S: Final = 0.5
"""The interval of `poll_while_blocked`."""


class CommitDates:
    """When one relay last missed each pending row."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._listed_at = 0
        """When the last poll started that has listed all pending rows."""
        self._missed_at: dict[int, int] = {}
        """For each pending row's id, the start of the last poll that listed all pending rows, and lacked this one."""
        self._seen: set[int] = set()
        """The ids that the current pass has found. A *pass* is the relay's reading of all pending rows, page by
        page."""

    def missed_at(self, row: int) -> int:
        """Return a time before which a row was not committed; 0 if no poll has missed it."""
        return self._missed_at.get(row, 0)

    def note(self, entries: Iterable[outbox.Entry]) -> None:
        """Record that a poll has found some rows."""
        for each in entries:
            self._missed_at.setdefault(each.id, self._listed_at)
            self._seen.add(each.id)

    def end_pass(self, started_at: int) -> None:
        """Record that a pass has listed all rows, and forget those that are no longer pending."""
        self._listed_at = max(self._listed_at, started_at)
        self._missed_at, self._seen = {row: self._missed_at[row] for row in self._seen}, set()

    async def poll_while_blocked(self) -> None:
        """Poll on another connection until cancelled. The relay runs this while it updates its delivered rows.

        In SQLite, a long transaction of the application blocks that update. Without these polls, the rows of that
        transaction would be dated to before it.
        """
        await asyncio.sleep(BLOCKED_S)
        # `source` says how to connect, and `caller` runs queries on a connection without blocking the loop.
        caller = BackgroundCaller(self._source)
        try:
            with suppress(Exception):  # If the database fails, the relay's update reports that.
                while True:
                    started_at = now()
                    # Read the first page of pending rows. `DUE_MAX` serves only as a number above every id.
                    lowest_id, highest_id = 0, DUE_MAX
                    entries = await caller.execute(outbox.pending, lowest_id, highest_id)
                    self.note(entries)
                    # A full page may have left rows out, so it proves no absence.
                    if len(entries) < outbox.BATCH:
                        self._listed_at = started_at
                    await asyncio.sleep(BLOCKED_S)
        finally:
            await caller.close()
