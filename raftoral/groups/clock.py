"""The system clock, each group's clock, and the tracking of peers' wall clocks.

A Raft group's leader timestamps each entry, and the timers of workflows fire by those timestamps. Suppose that one
node's clock is a day ahead, and that node becomes the leader. If it used its own clock, every timer of the next day
would fire at once, and that cannot be undone.

So nodes send each other their wall clocks (`PeerClocks`), and a leader uses the group's clock (`GroupClock`), which has
these properties:

- It never goes backwards and never stops.
- It follows the median of the nodes' wall clocks, and runs at half speed while it is ahead of that median.
- If the median jumps forward by more than a minute, it follows only after the jump has lasted for a minute.
- A suspend of the machine is no jump, because wall clocks are compared with the *boot time*, which includes it.

If a group's clock has got far ahead all the same, an operator gives it an *offset*: it then follows the median plus
that offset. The state machine subtracts the offset from the timestamps, so dates are right again, and no timestamp
decreases.
"""

from __future__ import annotations

import math
import time
from statistics import median_low
from typing import TYPE_CHECKING, Final, Protocol

from raftoral.ids import Millis, NodeId
from raftoral.system.platforms import boottime_clock

if TYPE_CHECKING:
    from collections.abc import Callable

JUMP_MS: Final = 60_000
"""A forward jump of the median by more than this must last for `JUMP_HOLD_S` before it is followed."""

JUMP_HOLD_S: Final = 60.0
"""How long a jump must last, and how long a silent node's clock still counts towards the median."""

_HALF_SPEED: Final = 500
"""The slowest rate of a group's clock, in its milliseconds per real second."""

TRANSIT_MS: Final = 250
"""By how much a peer's clock may seem to be behind ours only because its reading took time to arrive."""

_BOOTTIME: Final = boottime_clock()
"""The id of the system's clock that keeps counting during a suspend; None if `time.monotonic` must do."""


class Clock(Protocol):
    """A source of monotonic time and wall-clock time."""

    def monotonic(self) -> float:
        """Return seconds since an arbitrary point. The value never decreases."""
        ...

    def boottime(self) -> float:
        """Like `monotonic`, but including the time for which the machine was suspended."""
        ...

    def wall(self) -> Millis:
        """Return the wall-clock time."""
        ...


class SystemClock:
    """The clocks of the operating system."""

    monotonic = staticmethod(time.monotonic)

    def boottime(self) -> float:
        """Return monotonic seconds that include the time for which the machine was suspended."""
        return time.monotonic() if _BOOTTIME is None else time.clock_gettime(_BOOTTIME)

    def wall(self) -> Millis:
        """Return the wall-clock time in milliseconds since the Unix epoch."""
        return Millis(time.time_ns() // 1_000_000)


class GroupClock:
    """This member's estimate of a group's time. The leader timestamps its entries with it."""

    def __init__(
        self,
        boottime: Callable[[], float],
        median: Callable[[float, float], float],
        applied: Millis,
    ) -> None:
        """``applied`` is the timestamp of the last applied entry.

        ``median`` is `PeerClocks.median`: given the boot time and the least that the group's time can be, it returns
        the time that the nodes' wall clocks agree on.
        """
        self.applied = applied
        self.offset = 0
        """By how many milliseconds this clock is meant to be ahead of the median."""
        self._boottime = boottime
        self._median = median
        self._is_leader = False
        # The group's time was at least `_known` (ms) at the boot time `_since` (s). It has advanced by at
        # least 500 ms per second since then, which is half speed.
        self._known: float = applied
        self._since = boottime()

    def now(self) -> Millis:
        """Return the group's time. On the leader, this is the timestamp for an entry proposed now."""
        now = self._boottime()
        lower_bound = self._known + (now - self._since) * _HALF_SPEED
        # Follow the median, but if that is behind, keep advancing at half speed until it has caught up.
        # The median knows nothing of `offset`, so take that out of the bound, and add it to the result.
        time = max(lower_bound, self._median(now, lower_bound - self.offset) + self.offset)
        # A leader may put this time into an entry, so it must not return a lower one later.
        if self._is_leader:
            self._known, self._since = time, now
        return Millis(int(time))

    def lead(self) -> None:
        """Switch to leader mode, in which `now` never goes backwards."""
        self._is_leader = True

    def follow(self) -> None:
        """Switch to follower mode, discarding timestamps that were never committed."""
        self._is_leader = False
        self._known, self._since = self.applied, self._boottime()

    def observe(self, stamp: Millis) -> None:
        """Record that an entry with timestamp ``stamp`` was applied."""
        self.applied = stamp
        # The timestamp matters only if it exceeds the lower bound of `now`. This first test needs no clock reading.
        if stamp <= self._known:
            return
        now = self._boottime()
        if stamp > self._known + (now - self._since) * _HALF_SPEED:
            self._known, self._since = stamp, now


class PeerClocks:
    """Tracks each peer's last contact and wall clock, and the median of all the clocks.

    Wall clocks are stored as offsets from our boot time, in milliseconds. A reading therefore stays valid
    while its node is silent, across a suspend, and when our own wall clock is adjusted.
    """

    def __init__(self, clock: Clock) -> None:
        self.dev_offset = 0
        """The milliseconds that development mode adds to the median. A change is followed at once."""
        self._clock = clock
        self._monotonic = clock.monotonic
        self._boottime = clock.boottime
        self._last_contact: dict[NodeId, float] = {}
        """When each peer was last heard from, in monotonic seconds."""
        self._walls: dict[NodeId, float] = {}
        """Each peer's wall clock, as an offset. `_own`, `_median` and `_steady` are offsets too."""
        self._own = self._own_offset()
        self._median = self._own
        self._steady = self._own
        """The median, ignoring any jump that is less than a minute old."""
        self._jump: tuple[float, float] | None = None
        """The start time of the current jump, and the lowest median since then."""

    def _own_offset(self) -> float:
        """Return our wall clock minus our boot time, in milliseconds."""
        # Read the boot time first. A suspend between the two readings then looks like a brief forward jump, which
        # `update_median` ignores if it is large. In the other order, it would look like a step back, which is always
        # followed at once.
        boottime = self._boottime()
        return self._clock.wall() - boottime * 1_000

    def heard(self, node: NodeId) -> None:
        """Record that a message was received from ``node``."""
        self._last_contact[node] = self._monotonic()

    def record_wall(self, node: NodeId, wall: Millis) -> None:
        """Record the wall-clock time that ``node`` reported."""
        self._walls[node] = wall - self._boottime() * 1_000

    def seconds_since(self, node: NodeId) -> float:
        """Return the seconds since the last message from ``node``, or infinity if there was none."""
        heard = self._last_contact.get(node)
        return math.inf if heard is None else self._monotonic() - heard

    def heard_within(self, seconds: float) -> set[NodeId]:
        """Return the nodes whose last message is at most that old. This is far cheaper than asking for each."""
        since = self._monotonic() - seconds
        return {node for node, at in self._last_contact.items() if at >= since}

    def update_median(self) -> None:
        """Recompute the median, including our own clock. Call this on every heartbeat."""
        now = self._monotonic()
        # Forget the clocks of the nodes that have been silent for a minute.
        for node in self._walls.keys() - self.heard_within(JUMP_HOLD_S):
            del self._walls[node]
        self._own = self._own_offset()
        median = median_low([self._own, *self._walls.values()])
        # A peer's reading is old when it arrives, so even with equal clocks the median lags by the network's delay. Use
        # our own clock if the median is only that little behind it. Otherwise, if the application commits a signal to
        # its database and then completes a callback, the callback could get the earlier time, and overtake the signal.
        median = self._median = self._own if 0 < self._own - median <= TRANSIT_MS else median
        # A step back, or a small step forward, is no jump and is followed at once.
        if median - self._steady <= JUMP_MS:
            self._steady, self._jump = median, None
            return
        # The median is more than `JUMP_MS` ahead of `_steady`. Start timing that jump, or continue to.
        since, lowest = self._jump or (now, median)
        lowest = min(lowest, median)
        self._jump = since, lowest
        if now - since >= JUMP_HOLD_S:
            # The jump has lasted. Follow it only as far as the lowest median that it has had.
            self._steady, self._jump = lowest, None

    def median(self, now: float, lower_bound: float) -> float:
        """Return the time that a group should have at the boot time ``now``, which is in seconds.

        ``lower_bound`` is the least that the group's time can be. The result is the median, unless that is more than
        `JUMP_MS` ahead of it. Then it is the median without its recent jump.
        """
        # `_median` and `_steady` are offsets from the boot time, so adding them to `base` gives wall-clock times.
        base = now * 1_000 + self.dev_offset
        median = base + self._median
        return median if median - lower_bound <= JUMP_MS else base + self._steady

    def wall(self) -> Millis:
        """Return the median of the wall clocks, plus `dev_offset`."""
        return Millis(int(self._boottime() * 1_000 + self._median) + self.dev_offset)

    def offsets(self) -> dict[NodeId, int]:
        """Return by how many milliseconds each peer's clock is ahead of ours."""
        return {node: round(wall - self._own) for node, wall in self._walls.items()}

    def off_by(self, node: NodeId | None = None) -> int:
        """Return by how many milliseconds a node's clock (by default ours) is ahead of the median.

        Returns 0 for an unknown node, and with fewer than two peers, when it is impossible to say whose clock is
        wrong.
        """
        # A group's host uses the result to keep a node with a wrong clock from leading.
        if len(self._walls) < 2:
            return 0
        wall = self._own if node is None else self._walls.get(node, self._median)
        return round(wall - self._median)
