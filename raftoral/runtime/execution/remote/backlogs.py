"""The steps that wait for a taker at one owner.

A step needs a *slot permit* before it becomes an attempt, and there are as many as takers have slots. Its run treats it
like a queue's permit, so the step is not claimed while it waits, and the run can be evicted.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.registry.offers import Shape
    from raftoral.runtime.execution.remote.sessions import RemoteJob, Session
    from raftoral.runtime.queues.permits import Permit


class Backlog:
    """The remote steps of one `Shape`, and the sessions that can take them."""

    def __init__(self, shape: Shape, now: float, on_change: Callable[[], None]) -> None:
        self.shape = shape
        self.on_change = on_change
        self.sessions: list[Session] = []
        self.slots = 0
        self.without_taker_since: float | None = now
        self.is_inviting = False
        """Whether it grants no slot permit yet, because invited nodes are opening their sessions."""
        self.queued: dict[SlotPermit, None] = {}
        """The steps that still wait for the permit of a queue."""
        self.waiting = 0
        """How many steps wait for their slot permit."""
        self.granted = 0
        """How many steps have their slot permit. Most of them are running."""
        self.jobs: OrderedDict[RemoteJob, None] = OrderedDict()
        """The jobs that any session may take."""
        self.probes: OrderedDict[RemoteJob, None] = OrderedDict()
        self._heap: list[tuple[int, int, SlotPermit]] = []
        self._entered = 0

    @property
    def needs_taker(self) -> bool:
        """Whether any step or probe waits for a taker, or runs at one."""
        return bool(self.waiting or self.granted or self.jobs or self.probes)

    def wait_reason(self) -> str:
        """Say why its steps have no taker."""
        slots = sum(
            each.slots[each.pool_of(self.shape)] for each in self.sessions if not each.is_silent
        )
        if not slots:
            return "none responding" if self.sessions else "none connected"
        return f"all {slots:,} slots busy" if slots > 1 else "the only slot is busy"

    def set_sessions(self, sessions: list[Session], now: float) -> None:
        """Replace the sessions that can take its jobs."""
        if sessions or self.sessions:
            self.without_taker_since = None if sessions else now
        self.sessions = sessions
        self.slots = sum(each.slots[each.pool_of(self.shape)] for each in sessions)
        self.on_change()

    def enter(self, slot_permit: SlotPermit) -> None:
        """Let a step wait for its slot permit."""
        del self.queued[slot_permit]
        self.waiting += 1
        self._entered += 1
        heapq.heappush(self._heap, (slot_permit.since, self._entered, slot_permit))
        self.on_change()

    def leave(self, slot_permit: SlotPermit) -> None:
        """Remove a slot permit that has been released."""
        if slot_permit in self.queued:
            del self.queued[slot_permit]
        elif slot_permit.is_granted:
            self.granted -= 1
            slot_permit.count_at(None)
        else:
            self.waiting -= 1
            if len(self._heap) > 2 * self.waiting:
                self._heap = sorted(each for each in self._heap if not each[2].is_released)

    def oldest(self) -> int:
        """Return when the oldest of the steps that are ``waiting`` was requested."""
        while self._heap[0][2].is_released:
            heapq.heappop(self._heap)
        return self._heap[0][0]

    def grant_next(self) -> bool:
        """Give the oldest step its slot permit. Return False if no session has a slot for it."""
        session = next((each for each in self.sessions if each.has_slot(self.shape)), None)
        if session is None:
            return False
        self.oldest()
        slot_permit = heapq.heappop(self._heap)[2]
        self.waiting, self.granted, slot_permit.is_granted = (
            self.waiting - 1,
            self.granted + 1,
            True,
        )
        slot_permit.count_at(session)
        slot_permit.on_change(slot_permit, True)
        return True

    def revoke(self) -> None:
        """Return the steps that wait to their runs, which decide again where they go."""
        for slot_permit in [*self.queued, *(each[2] for each in self._heap)]:
            if not slot_permit.is_released:
                slot_permit.release()
                slot_permit.on_change(slot_permit, False)


class SlotPermit:
    """One step's request for a slot, with the interface of a `Permit`. A step in a queue gets its ``permit`` first."""

    __slots__ = (
        "_released",
        "backlog",
        "is_granted",
        "is_released",
        "on_change",
        "permit",
        "session",
        "since",
        "token",
    )

    def __init__(
        self, backlog: Backlog, since: int, on_change: Callable[[SlotPermit, bool], None]
    ) -> None:
        """``since`` is when the step was requested."""
        self.backlog, self.since, self.on_change = backlog, since, on_change
        self.is_granted = self.is_released = False
        self.permit: Permit | None = None
        self._released: Permit | None = None
        self.session: Session | None = None
        self.token: Any = None

    def request(self, permit: Permit | None) -> None:
        """Start to wait. ``permit`` must have been requested with `on_permit` as its callback."""
        self.permit, self.backlog.queued[self] = permit, None
        if permit is None:
            self.backlog.enter(self)

    def count_at(self, session: Session | None) -> None:
        """Occupy a slot of ``session``: at first of any that has one, and then of the one that has taken the job."""
        earlier, self.session = self.session, session
        for each, change in (earlier, -1), (session, 1):
            if each is not None:
                each.slot_permits[each.pool_of(self.backlog.shape)] += change
        if earlier not in (None, session):
            self.backlog.on_change()

    def on_permit(self, _permit: Permit, held: bool) -> None:
        """Continue after the permit was granted or lost."""
        if self.is_released:
            return
        if held:
            self.backlog.enter(self)
        else:
            self.on_change(self, False)

    @property
    def awaits_start(self) -> bool:
        """See `Permit`."""
        return self.permit is not None and self.permit.awaits_start

    def report_start(self) -> None:
        """See `Permit.report_start`."""
        if self.permit is not None:
            self.permit.report_start()

    def report_end(self, run: str, activity: str) -> None:
        """See `Permit.report_end`."""
        if self.permit is not None:
            self.permit.report_end(run, activity)

    def delay_key(self, delay: int) -> None:
        """See `Permit.delay_key`."""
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
