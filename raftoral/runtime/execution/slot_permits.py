"""Keeps steps waiting, on the node that executes their runs, until there is room to run them.

A million steps call `render`, and the workers have ten *slots*: they can run ten steps at a time. If each step became
an attempt at once, all their runs would have to stay in memory. Worse, a step that must run at most once is recorded as
started before its attempt, so after a crash it would count as interrupted although it had only waited.

So such a step first needs a *slot permit*, and there are only as many as there are slots. Its run treats that like a
`Permit`, which is the permission of a queue with limits to start a call: nothing is recorded while the step waits, and
the run can be dropped from memory. A `SlotPermit` passes through three states in its `Line`:

    queued    It waits for the permit of its queue, if the step has one.
    waiting   It waits for a slot, oldest step first.
    granted   The step may be attempted. `release` frees the slot and the queue's permit.

A run holds only the `SlotPermit`. So that passes `report_start`, `report_end` and `delay_key` on to the queue's permit.

Subclasses decide when there is a slot: `remote.backlogs` for workers, and `driver.pool_lines` for this node's threads
and processes.
"""

from __future__ import annotations

import heapq
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.runtime.queues.permits import Permit


class Line:
    """The steps that wait for the same slots, oldest first. ``on_change`` is called when one may be granted."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        self.on_change = on_change
        self.queued: dict[SlotPermit, None] = {}
        """The steps that still wait for the permit of a queue."""
        self.waiting = 0
        """How many steps wait for their slot permit."""
        self.granted = 0
        """How many steps have their slot permit. Most of them are running."""
        self._heap: list[tuple[int, int, SlotPermit]] = []
        """(time of the step's request, order of arrival, slot permit). Released ones are removed lazily."""
        self._entered = 0
        """How many steps have entered so far. It breaks ties in the heap."""

    def enter(self, slot_permit: SlotPermit) -> None:
        """Let a step wait for its slot permit."""
        del self.queued[slot_permit]
        self.waiting += 1
        self._entered += 1
        # The arrival number is unique, so the heap never has to compare two permits.
        heapq.heappush(self._heap, (slot_permit.since, self._entered, slot_permit))
        self.on_change()

    def leave(self, slot_permit: SlotPermit) -> None:
        """Remove a slot permit that has been released."""
        if slot_permit in self.queued:
            del self.queued[slot_permit]
        elif slot_permit.is_granted:
            self.granted -= 1
            slot_permit.vacate()
        else:
            self.waiting -= 1
            # The permit stays in the heap for now. Rebuild the heap once most of its entries are such leftovers. A
            # sorted list is a valid heap.
            if len(self._heap) > 2 * self.waiting:
                self._heap = sorted(each for each in self._heap if not each[2].is_released)

    def oldest(self) -> int:
        """Return when the oldest of the steps that are ``waiting`` was requested."""
        # `[0][2]` is the slot permit of the heap's oldest entry. Drop the ones that `leave` has left there.
        while self._heap[0][2].is_released:
            heapq.heappop(self._heap)
        since, _, _ = self._heap[0]
        return since

    def take_oldest(self) -> SlotPermit:
        """Count the oldest step's slot permit as granted, and return it."""
        # This drops the released permits from the top of the heap.
        self.oldest()
        _, _, slot_permit = heapq.heappop(self._heap)
        self.waiting -= 1
        self.granted += 1
        slot_permit.is_granted = True
        return slot_permit


class SlotPermit:
    """One step's request for a slot, with the interface of a `Permit`. A step in a queue gets its ``permit`` first."""

    __slots__ = (
        "_released",
        "backlog",
        "is_granted",
        "is_released",
        "on_change",
        "permit",
        "since",
        "token",
    )

    def __init__(
        self, backlog: Line, since: int, on_change: Callable[[SlotPermit, bool], None]
    ) -> None:
        """``backlog`` is the line to wait in, and ``since`` is when the step was requested.

        ``on_change`` is called with True when the step may start, and with False when it has lost its place.
        """
        self.backlog, self.since, self.on_change = backlog, since, on_change
        self.is_granted = self.is_released = False
        self.permit: Permit | None = None
        self._released: Permit | None = None
        """The queue's permit after its release, since `delay_key` may be called later than that."""
        self.token: Any = None
        """Free for the requester's use. While the run is out of memory, it is the run's id and the step's path."""

    @property
    def waits_for(self) -> str:
        """What the step needs until this is granted, for views: "worker", for example."""
        raise NotImplementedError

    def request(self, permit: Permit | None) -> None:
        """Start to wait. ``permit`` must have been requested with `on_permit` as its callback."""
        # Every step starts as queued. One without a queue moves on at once, and any other in `on_permit`.
        self.permit, self.backlog.queued[self] = permit, None
        if permit is None:
            self.enter()

    def enter(self) -> None:
        """Wait for the slot itself."""
        self.backlog.enter(self)

    def vacate(self) -> None:
        """Free the slot that this permit was granted. Subclasses implement it, since they count the slots."""

    def on_permit(self, _permit: Permit, held: bool) -> None:
        """Wait for a slot once the queue's permit is granted (``held``), or pass on that it was lost."""
        if self.is_released:
            return
        if held:
            self.enter()
        else:
            self.on_change(self, False)

    @property
    def awaits_start(self) -> bool:
        """Whether the step's queue limits the rate of starts, and so must be told of this one with `report_start`."""
        return self.permit is not None and self.permit.awaits_start

    def report_start(self) -> None:
        """Report to the queue that the call's code has started."""
        if self.permit is not None:
            self.permit.report_start()

    def report_end(self, run: str, activity: str) -> None:
        """Report to the queue that the attempt has ended, although its code may still run."""
        if self.permit is not None:
            self.permit.report_end(run, activity)

    def delay_key(self, delay: int) -> None:
        """Have the queue delay the calls with this step's key: the called service has asked for ``delay`` ms."""
        if permit := self.permit or self._released:
            permit.delay_key(delay)

    def release(self) -> None:
        """Release the slot and the queue's permit, or withdraw their requests. Idempotent."""
        if not self.is_released:
            self.is_released = True
            self.backlog.leave(self)
            permit, self.permit = self.permit, None
            if permit is not None:
                permit.release()
                self._released = permit
