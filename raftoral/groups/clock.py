"""What time it is: on the machine, in a group, and on the other nodes.

Owns the stamps of a group's entries and what is known of the peers' wall clocks. The rules it
keeps: a group's time never goes back and never stands still; it follows the median of the nodes'
wall clocks, and runs at half speed while it is ahead of that median; when the median jumps forward by
more than a minute, the group follows only after the median has stayed there for a minute.
"""

from __future__ import annotations

import math
import time
from statistics import median_low
from typing import TYPE_CHECKING, Final, Protocol

from raftoral.ids import Millis, NodeId

if TYPE_CHECKING:
    from collections.abc import Callable

JUMP_MS: Final = 60_000
"""How far the median may jump forward until it has to stay there for a while,"""

KEPT_S: Final = 60.0
"""and for how long; the clock of a node that is silent counts for as long."""


class Clock(Protocol):
    """Where time comes from."""

    def monotonic(self) -> float:
        """Return seconds from some moment on, never going back."""
        ...

    def wall(self) -> Millis:
        """Return the machine's idea of the time."""
        ...


class SystemClock:
    """The clocks of the operating system."""

    monotonic = staticmethod(time.monotonic)

    def wall(self) -> Millis:
        """Return the milliseconds of the wall clock."""
        return Millis(time.time_ns() // 1_000_000)


class GroupClock:
    """The clock of one group, as this member can best tell; a leader stamps its entries with it."""

    def __init__(
        self,
        monotonic: Callable[[], float],
        median: Callable[[float, float], float],
        applied: Millis,
    ) -> None:
        """``applied`` is the last stamp that the machine has; for ``median`` see `PeerClocks`."""
        self.applied = applied
        self._monotonic = monotonic
        self._median = median
        self._leads = False
        # The group's time was at least `_known` at `_since`.
        self._known: float = applied
        self._since = monotonic()

    def now(self) -> Millis:
        """Return the group's time; as leader, the stamp for an entry proposed now."""
        now = self._monotonic()
        least = self._known + (now - self._since) * 500
        time = max(least, self._median(now, least))
        if self._leads:
            self._known, self._since = time, now
        return Millis(int(time))

    def lead(self) -> None:
        """Begin to stamp: from now on the time that this clock shows never goes back."""
        self._leads = True

    def follow(self) -> None:
        """Stamp no more; stamps that were never committed do not count."""
        self._leads = False
        self._known, self._since = self.applied, self._monotonic()

    def observe(self, stamp: Millis) -> None:
        """Note that the machine has applied up to ``stamp``."""
        self.applied = stamp
        if stamp <= self._known:
            return
        now = self._monotonic()
        if stamp > self._known + (now - self._since) * 500:
            self._known, self._since = stamp, now


class PeerClocks:
    """When each peer was heard last, what its wall clock says, and the median of all of them.

    Wall clocks are kept as their distance from our monotonic clock, in milliseconds. So a reading
    stays right while its node is silent, and when our own wall clock is set.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._monotonic = clock.monotonic
        self._heard: dict[NodeId, float] = {}
        self._walls: dict[NodeId, float] = {}
        self._own = clock.wall() - clock.monotonic() * 1_000
        self._median = self._own
        self._steady = self._own
        """The median without a jump that is not a minute old."""
        self._jump: tuple[float, float] | None = None
        """Since when the median is that far ahead, and the least that it was since."""

    def heard(self, node: NodeId) -> None:
        """Note that something came from ``node``."""
        self._heard[node] = self._monotonic()

    def told(self, node: NodeId, wall: Millis) -> None:
        """Note what ``node`` says the time is."""
        self._walls[node] = wall - self._monotonic() * 1_000

    def seconds_since(self, node: NodeId) -> float:
        """Return how long ``node`` has been silent; infinite if it was never heard."""
        heard = self._heard.get(node)
        return math.inf if heard is None else self._monotonic() - heard

    def look(self) -> None:
        """Take the median anew, our own clock among them; call it on each beat."""
        now = self._monotonic()
        for node in [each for each in self._walls if self.seconds_since(each) > KEPT_S]:
            del self._walls[node]
        self._own = self._clock.wall() - now * 1_000
        median = self._median = median_low([self._own, *self._walls.values()])
        if median - self._steady <= JUMP_MS:
            self._steady, self._jump = median, None
            return
        since, least = self._jump or (now, median)
        self._jump = since, min(least, median)
        if now - since >= KEPT_S:
            self._steady, self._jump = self._jump[1], None

    def median(self, now: float, least: float) -> float:
        """Return what a group's time should be at ``now``, in monotonic seconds.

        ``least`` is what it is at least: only from there on, a jump is a jump.
        """
        median = now * 1_000 + self._median
        return median if median - least <= JUMP_MS else now * 1_000 + self._steady

    def offsets(self) -> dict[NodeId, int]:
        """Return by how many milliseconds each peer's clock is ahead of ours."""
        return {node: round(wall - self._own) for node, wall in self._walls.items()}

    def off_by(self, node: NodeId | None = None) -> int:
        """Return by how many milliseconds a node's clock, or ours, is ahead of the median.

        With one peer nobody can say who is wrong: the answer is 0, as for an unknown node.
        """
        if len(self._walls) < 2:
            return 0
        wall = self._own if node is None else self._walls.get(node, self._median)
        return round(wall - self._median)
