"""Notes when a Raft group was unavailable, so that the heartbeats which it could not accept are not missed.

A run hands a callback to an outside service, which must send a heartbeat every minute until it has the result. Then the
cluster is down for ten minutes. The service has kept trying, but on its return the run's owner sees ten minutes of
silence, and would fail the callback at once.

So each node remembers the last period in which it did not see the group work. The owner gives the service more time
after such a period (`raftoral.owner.state`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.machines.records import runs

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.runtime.execution.driver.port import Port

OUTAGE_MIN_S: Final = 2.0
"""A shorter gap, such as an election, is no outage: a service's request waits until it is over."""


class Outages:
    """The last time in which one node was down, frozen, or without the leader of a group."""

    def __init__(self, port: Port, clock: Callable[[], float]) -> None:
        self._port, self._clock = port, clock
        self.heard_at: float | None = None
        """When the group was last known to work, on ``clock``. The executor sets it to None while this node has no
        runs of the group, since it then skips `tick`, and that gap would look like an outage."""
        self._last = (0, 0)
        """The result of `last` for the latest outage that is over."""

    def on_start(self) -> None:
        """Count the time since the last entry that this node has applied as an outage. A restart always is one."""
        # `port` is this node's access to the group. `now` is the group's time, and `runs.clock` that of the last
        # applied entry.
        down_ms = self._port.now() - runs.clock(self._port.reader)
        # Date the last contact back, at least so far that `last` sees an outage.
        self.heard_at = self._clock() - max(down_ms / 1000, 2 * OUTAGE_MIN_S)

    def tick(self) -> None:
        """Note whether the group works: its leader is reachable, and it has marked this process as up."""
        if self._port.connected() and self._port.published():
            # If a gap has just ended, keep it before `heard_at` moves on.
            self._last = self.last()
            self.heard_at = self._clock()

    def last(self) -> tuple[int, int]:
        """Return the length of the last outage in milliseconds, and its end on the group's clock.

        If the outage still lasts, its end is now. Without any outage, the result is (0, 0).
        """
        gap_s = 0 if self.heard_at is None else self._clock() - self.heard_at
        return (int(gap_s * 1000), self._port.now()) if gap_s > OUTAGE_MIN_S else self._last
