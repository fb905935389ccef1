"""Keeps a backlog of steps out of memory while their activity's threads or processes are busy.

A million slow steps arrive, and a *pool* of a few dozen threads runs them. If all were handed to the pool at once, all
their runs would have to stay in memory. So once `WAITING_MAX` attempts wait in a pool, it is *crowded*, and further
steps wait in a *line* in front of it. Their runs can be dropped from memory meanwhile, and still react to messages and
timers. A step then passes these stages:

1. If the application has put it in a *queue* with limits, such as ten calls at a time, it waits for that queue.
2. It waits in the line for one of a few *slots*. A slot is the right to wait in the pool itself.
3. It waits in the pool. When its attempt starts, the slot is free again, so slots never limit how many attempts run.

A `PoolPermit`, or *slot permit*, takes one step through these stages. Its base class, and that of `PoolLine`, are in
`raftoral.runtime.execution.slot_permits`.

Each Raft group of the node has its own lines and slots. A group without a leader starts no attempts, and would keep
shared slots from the others.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftoral.runtime.execution.slot_permits import Line, SlotPermit
from raftoral.runtime.execution.threads import WAITING_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sized

    from raftoral.replay.waits import ComputeWait

SLOTS: Final = 32
"""How many steps of one activity and group may have their slot permit without having started."""


class PoolLines:
    """The lines of one group, by activity."""

    def __init__(self, crowded: Mapping[str, Sized]) -> None:
        """``crowded`` has the waiting attempts of each activity whose pool has ever been crowded."""
        self.crowded = crowded
        self._lines: dict[str, PoolLine] = {}

    def must_wait(self, wait: ComputeWait) -> bool:
        """Return whether a pending step needs a slot permit before its attempt."""
        # An `at_most_once` step is recorded as started (claimed) before its attempt. From then on a crash would leave
        # it interrupted, so it should not wait in a line.
        is_claimed = wait.effect.options.once and wait.claimed_attempt == wait.attempt
        return not is_claimed and self.line_of(wait.effect.call.activity).is_needed()

    def line_of(self, activity: str) -> PoolLine:
        """Return the line of an activity."""
        if activity not in self._lines:
            self._lines[activity] = PoolLine(lambda: len(self.crowded.get(activity, ())))
        return self._lines[activity]


class PoolLine(Line):
    """The steps of one activity and group that wait for a slot.

    `Line` provides ``queued``, the steps that must first pass the limits of their own queue; ``waiting``, the number
    that wait for a slot; and ``granted``, the number that have their permit.
    """

    def __init__(self, count_pooled: Callable[[], int]) -> None:
        """``count_pooled`` returns how many attempts wait in the pool."""
        # This becomes the line's `on_change`, which is called when a step enters or a slot is freed.
        super().__init__(self._grant_soon)
        self.unstarted: set[SlotPermit] = set()
        """The permits that occupy a slot."""
        self._count_pooled = count_pooled
        self._loop = asyncio.get_running_loop()
        self._is_scheduled = False

    def is_needed(self) -> bool:
        """Return whether a further step must join the line: the pool is crowded, or the step would pass others."""
        return self.waiting > 0 or self._count_pooled() >= WAITING_MAX

    def _grant_soon(self) -> None:
        """Schedule `_grant` if a step waits and a slot is free."""
        # Not at once: the caller may be in the middle of processing the very run that would get the permit.
        if self.waiting and len(self.unstarted) < SLOTS and not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._grant)

    def _grant(self) -> None:
        """Give the free slots to the oldest steps, at most `SLOTS` in one iteration of the loop."""
        self._is_scheduled = False
        for _ in range(SLOTS):
            if not self.waiting or len(self.unstarted) >= SLOTS:
                return
            slot_permit = self.take_oldest()
            self.unstarted.add(slot_permit)
            # The permit's `on_change`, unlike the line's, tells the step's run that it may start.
            slot_permit.on_change(slot_permit, True)
        self._grant_soon()


class PoolPermit(SlotPermit):
    """A request for a slot in a pool of this node.

    `SlotPermit` provides ``backlog``, its line; ``permit``, the permission of the step's own queue, if it has one; and
    ``on_change``, which tells the step's run that it may start (True) or has lost its place (False).
    """

    __slots__ = ("_is_in_process",)
    backlog: PoolLine

    def __init__(
        self,
        line: PoolLine,
        on_change: Callable[[SlotPermit, bool], None],
        *,
        is_in_process: bool,
    ) -> None:
        # A `Line` sorts by this time, and then by arrival. With 0 for all, it is first come, first served. If the time
        # of the step's request were used, an old step that keeps failing would go to the front with each retry. And an
        # old step would pass an urgent new one that their queue had admitted first.
        super().__init__(line, 0, on_change)
        self._is_in_process = is_in_process

    @property
    def waits_for(self) -> str:
        """What views show while the step waits. "worker process" is the public name of an activity process."""
        return "worker process" if self._is_in_process else "thread"

    def enter(self) -> None:
        """Wait for a slot, unless none is needed.

        A step in a queue with limits gets here once it has that queue's ``permit``. If the pool is not crowded by then,
        the step may start at once, and occupies no slot.
        """
        # A step without a queue has only just been told by `must_wait` that it needs the line.
        if self.permit is None or self.backlog.is_needed():
            super().enter()
            return
        # Skip the line: move the step from those that wait for their queue straight to those that are granted, and tell
        # its run. It is not added to `unstarted`, so it takes no slot.
        del self.backlog.queued[self]
        self.backlog.granted += 1
        self.is_granted = True
        self.on_change(self, True)

    @property
    def awaits_start(self) -> bool:
        """Whether `report_start` must be called: to free the slot, or because the step's queue limits its rate."""
        return self in self.backlog.unstarted or super().awaits_start

    def report_start(self) -> None:
        """Free the slot, since the attempt's code has started, and tell the step's queue if that needs to know."""
        self.vacate()
        if super().awaits_start:
            super().report_start()

    def vacate(self) -> None:
        """Free the slot, and let the line grant it to the next step."""
        self.backlog.unstarted.discard(self)
        # The line's `on_change` is `PoolLine._grant_soon`.
        self.backlog.on_change()
