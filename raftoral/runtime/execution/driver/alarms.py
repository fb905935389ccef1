"""Wake-up times for runs, measured on the group's clock.

An order sleeps for 30 days. Meanwhile its node may drop the run from memory, and keeps little more than an entry such
as ``(due time, "order-1", "cooling_off")`` in this heap. The last field is the *path*, the name of a pending step (a
*wait*) in its run. When the time comes, `executor` loads the run, and the run decides what is due.

So such an entry, an *alarm*, is only a reminder, and one too many does no harm. Alarms are never cancelled one by one;
the heap is compacted from time to time instead.

The group's clock is the time that the members of the run's Raft group share. It may jump, so one long timer of the
event loop could fire late.
"""

from __future__ import annotations

import heapq
import sys
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Iterator

    from raftoral.ids import Millis, RunId

CHECK_INTERVAL_S: Final = 1.0
"""The maximum interval between two checks of the group's clock, which may jump."""


COMPACT_ABOVE: Final = 100
"""The heap is compacted when it exceeds twice its size after the last compaction, plus this number."""


class Alarms:
    """A heap of wake-up times for the waits of runs, with one event loop timer for the earliest."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        now: Callable[[], Millis],
        on_due: Callable[[], None],
        is_live: Callable[[RunId], bool],
    ) -> None:
        """``on_due`` is called on the loop when alarms may be due, and should call `due`.

        ``is_live`` returns whether a run's alarms are still needed.
        """
        self._loop = loop
        self._now = now
        self._on_due = on_due
        self._is_live = is_live
        self._heap: list[tuple[Millis, RunId, str]] = []
        self._compact_above = COMPACT_ABOVE
        self._handle: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._heap)

    def add(self, run_id: RunId, path: str, at: Millis) -> None:
        """Set an alarm at time ``at`` for the run's wait at ``path``."""
        # Runs of one workflow wait at the same paths, so many thousands of alarms can share one string.
        heapq.heappush(self._heap, (at, run_id, sys.intern(path)))
        if len(self._heap) > self._compact_above:
            self._compact()
        # The loop's timer needs a reset only if the earliest alarm, (time, run id, path), is for this run and path.
        if self._heap[0][1:] == (run_id, path):
            self._schedule()

    def due(self) -> Iterator[tuple[RunId, str]]:
        """Remove the alarms that are due, and yield the run and path of each."""
        if self._heap:
            now = self._now()
            while self._heap and self._heap[0][0] <= now:
                _, run_id, path = heapq.heappop(self._heap)
                yield run_id, path
            self._schedule()

    def _compact(self) -> None:
        """Keep only the earliest alarm for each path of a live run.

        The later ones are not lost: when the earliest is due, the run looks at that wait, and sets the alarm it needs.
        """
        earliest: dict[tuple[RunId, str], Millis] = {}
        for due_at, run_id, path in self._heap:
            if self._is_live(run_id):
                earliest[run_id, path] = min(due_at, earliest.get((run_id, path), due_at))
        self._heap = [(due_at, run_id, path) for (run_id, path), due_at in earliest.items()]
        heapq.heapify(self._heap)
        self.expect(len(self._heap))

    def expect(self, count: int) -> None:
        """Put off the next compaction until the heap has well over ``count`` alarms.

        The executor calls this with its number of runs when it loads them. After a restart, the heaps of all groups
        would otherwise be compacted at the same moments while they fill.
        """
        self._compact_above = 2 * count + COMPACT_ABOVE

    def clear(self) -> None:
        """Remove all alarms."""
        self._heap.clear()
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _schedule(self) -> None:
        """Reset the loop timer for the earliest alarm, or for the next check of the clock if that is sooner."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None
        if self._heap:
            delay = max(0, self._heap[0][0] - self._now()) / 1000
            self._handle = self._loop.call_later(min(delay, CHECK_INTERVAL_S), self._on_due)
