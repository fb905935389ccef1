"""The steps that wait for a worker at the node that owns their runs.

A node has 10,000 steps that call `render`, and two workers are connected. Each has five *slots*: it runs five steps at
a time. Only the ten oldest steps get a *slot permit*, and become attempts (*jobs*) that a worker can fetch. The others
wait here, where they cost little: their runs need not stay in memory, and a crash does not leave them interrupted
(`raftoral.runtime.execution.slot_permits`). Each job that ends frees a permit for the next step. Several owners may
count the same slots, so a job may still have to wait.

A *taker* is a worker, or a node that acts as one, and a `Session` is its connection with this node. There is one
backlog for each `Shape`, an activity with the form of its arguments, since during a release not every taker accepts
every call. The *dispatcher* (`raftoral.runtime.execution.remote.dispatcher`) matches backlogs with sessions.

A step may also be in a *queue*, a named limit such as a rate. It then passes that first, and only then waits for a
slot.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, cast

from raftoral.runtime.execution.slot_permits import Line, SlotPermit

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.registry.offers import Shape
    from raftoral.runtime.execution.remote.sessions import RemoteJob, Session


class Backlog(Line):
    """The remote steps of one `Shape`, and the sessions that can take them.

    `Line` provides these fields:

        queued      the steps that must first pass the limits of their own queue
        waiting     how many steps wait for a slot; ``_heap`` has them, oldest first
        granted     how many steps have their slot permit
        on_change   has the dispatcher check whether a permit can be granted
    """

    def __init__(self, shape: Shape, now: float, on_change: Callable[[], None]) -> None:
        super().__init__(on_change)
        self.shape = shape
        self.sessions: list[Session] = []
        self.slots = 0
        """The total slots of those sessions."""
        self.without_taker_since: float | None = now
        """Since when it has had no session, for operators; None while it has one."""
        self.is_inviting = False
        """Set for a moment in a new backlog, while the nodes that have its activity are invited to open sessions.

        No slot permit is granted during that time.
        """
        self.jobs: OrderedDict[RemoteJob, None] = OrderedDict()
        """The jobs that any session may take."""
        self.probes: OrderedDict[RemoteJob, None] = OrderedDict()
        """The *probes*, which are jobs that need no slot.

        An activity may write to the application's database in a transaction. A probe does not do that work, but only
        asks the database whether a step's transaction has committed.
        """

    @property
    def needs_taker(self) -> bool:
        """Whether any step or probe waits for a taker, or runs at one."""
        return bool(self.waiting or self.granted or self.jobs or self.probes)

    def wait_reason(self) -> str:
        """Return why its steps are not running, for an operator."""
        # A taker has two pools of slots: one for activities that need a process of their own, and one for the others.
        # `pool_of` selects the pool of this shape. A silent session has stopped responding, but has not expired yet.
        slots = sum(
            each.slots[each.pool_of(self.shape)] for each in self.sessions if not each.is_silent
        )
        if not slots:
            return "none responding" if self.sessions else "none connected"
        return f"all {slots:,} slots busy" if slots > 1 else "the only slot is busy"

    def set_sessions(self, sessions: list[Session], now: float) -> None:
        """Replace the sessions that can take its jobs."""
        # If there was no session before either, the time of the first absence stays.
        if sessions or self.sessions:
            self.without_taker_since = None if sessions else now
        self.sessions = sessions
        self.slots = sum(each.slots[each.pool_of(self.shape)] for each in sessions)
        self.on_change()

    def grant_next(self) -> bool:
        """Give the oldest step its slot permit. Return False if no session has a slot for it."""
        session = next((each for each in self.sessions if each.has_slot(self.shape)), None)
        if session is None:
            return False
        slot_permit = cast("TakerPermit", self.take_oldest())
        slot_permit.count_at(session)
        # Tell the step's run, which then starts the attempt.
        slot_permit.on_change(slot_permit, True)
        return True

    def revoke(self) -> None:
        """Return the waiting steps to their runs, which decide again where they go.

        This is called when the set of processes that have the activity has changed.
        """
        # Go through the steps that wait for their queue's limits, and those that wait for a slot. The heap may still
        # hold permits that were released. False tells a run that its step has lost its place.
        for slot_permit in [*self.queued, *(waiting for _, _, waiting in self._heap)]:
            if not slot_permit.is_released:
                slot_permit.release()
                slot_permit.on_change(slot_permit, False)


class TakerPermit(SlotPermit):
    """A request for a slot of a taker."""

    __slots__ = ("session",)
    backlog: Backlog

    def __init__(
        self, backlog: Backlog, since: int, on_change: Callable[[SlotPermit, bool], None]
    ) -> None:
        super().__init__(backlog, since, on_change)
        self.session: Session | None = None
        """The session whose slot it occupies, once it is granted."""

    @property
    def waits_for(self) -> str:
        """What views show while the step waits."""
        return "worker"

    def count_at(self, session: Session | None) -> None:
        """Occupy a slot of ``session``, and free the one that it had. None only frees that.

        A permit is granted on any session with a free slot. Another one may then fetch the job, and the count moves
        there.
        """
        earlier, self.session = self.session, session
        # `slot_permits` counts a session's occupied slots, by pool. Take one from the old session, and add one to the
        # new.
        for each, change in (earlier, -1), (session, 1):
            if each is not None:
                each.slot_permits[each.pool_of(self.backlog.shape)] += change
        # The permit has left a session, whose slot another step may now get.
        if earlier not in (None, session):
            self.backlog.on_change()

    def vacate(self) -> None:
        """Free the slot."""
        self.count_at(None)
