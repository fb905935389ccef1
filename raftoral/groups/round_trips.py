"""Measure the round trip to each connected peer, so that timeouts and leadership can allow for distance.

Timeouts that suit one data centre may always expire for a peer that is a second away, and that peer could not take
over a group's leadership within an election timeout. So callers lengthen short timeouts (`RoundTrips.extend`), and
prefer near peers as leaders (`RoundTrips.to`).

A *probe* is a call that the peer responds to immediately. It shares the connection with all other frames, so it also
measures the queue of a congested link, and its response proves that all earlier frames have been delivered.

A node probes each new connection, and then regularly its *partners*, the peers on which its Raft groups depend. All
other peers share one probe in each period, so the number of probes does not grow with the cluster.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError, UsageError

if TYPE_CHECKING:
    from collections.abc import Callable, Container

    from raftoral.ids import NodeId
    from raftoral.transport.base import Transport

PROBE_METHOD: Final = "cluster.id"
"""A cheap call that every release of Raftoral serves. Its result is not used."""
PROBE_EVERY_S: Final = 5.0
PROBE_TIMEOUT_S: Final = 600.0
"""Long enough for a full queue on a thin link. A lost connection ends a probe earlier."""
ALLOWANCE_MAX_S: Final = 1.5
"""The longest round trip that timeouts allow for."""


@dataclass(slots=True)
class _Link:
    """The probes on one connection."""

    seconds: float = 0.0
    """The last measured round trip."""
    probed_at: float = -math.inf
    delivered_until: float = -math.inf
    """When the newest probe that has a response was sent."""
    pending: list[float] = field(default_factory=list)
    """When the later probes were sent, oldest first."""


class RoundTrips:
    """The round trips from one node to its peers. A peer that was never probed counts as near."""

    def __init__(self, transport: Transport, monotonic: Callable[[], float]) -> None:
        self._transport = transport
        self._monotonic = monotonic
        self._links: dict[NodeId, _Link] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._shared_probe_at = -math.inf
        """When a peer that is no partner last got the probe that those peers share."""
        self._needed_since = -math.inf
        """A peer whose last probe is not newer than this gets one like a partner. `is_delivered` raises it."""

    def tick(self, find_partners: Callable[[], Container[NodeId]]) -> None:
        """Send the probes that are due. ``find_partners`` visits every group, so it is called only if one is due."""
        now, others, partners = self._monotonic(), [], None
        for node in self._transport.connected():
            link = self._links.get(node) or self._links.setdefault(node, _Link())
            if now - link.probed_at < PROBE_EVERY_S:
                continue
            if partners is None:
                partners = find_partners()
            # A new connection passes the second test, since both times start at minus infinity.
            if node in partners or link.probed_at <= self._needed_since:
                self._start_probe(node, now)
            else:
                others.append((link.probed_at, node))
        if others and now - self._shared_probe_at >= PROBE_EVERY_S:
            self._shared_probe_at = now
            # The shared probe goes to the peer that has gone longest without one.
            _, longest_unprobed = min(others)
            self._start_probe(longest_unprobed, now)

    def _start_probe(self, node: NodeId, now: float) -> None:
        link = self._links[node]
        link.probed_at = now
        link.pending.append(now)
        task = asyncio.get_running_loop().create_task(self._probe(node, link, now))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _probe(self, node: NodeId, link: _Link, sent_at: float) -> None:
        """Call ``node``, and record the round trip when it responds."""
        try:
            with suppress(UsageError):  # A refusal is a response too.
                await self._transport.call(node, PROBE_METHOD, None, PROBE_TIMEOUT_S)
        except RaftoralError:
            return  # No response came, so there is nothing to measure.
        link.seconds, link.delivered_until = self._monotonic() - sent_at, sent_at
        # Frames arrive in order, so the earlier probes have arrived too.
        link.pending = [each for each in link.pending if each > sent_at]

    def peer_lost(self, node: NodeId) -> None:
        """Forget the measurements of a closed connection."""
        self._links.pop(node, None)

    def close(self) -> None:
        """Cancel the probes in flight."""
        for task in self._tasks:
            task.cancel()

    def to(self, node: NodeId) -> float:
        """Return the seconds of a round trip to ``node``.

        This is the last measurement, or the age of the oldest probe without a response if that is longer.
        """
        link = self._links.get(node)
        if link is None:
            return 0.0
        return max(link.seconds, self._monotonic() - link.pending[0] if link.pending else 0.0)

    def extend(self, seconds: float, trips: int) -> float:
        """Return a timeout of ``seconds`` plus the time for ``trips`` round trips to the farthest peer."""
        longest = max((link.seconds for link in self._links.values()), default=0.0)
        return seconds + trips * min(longest, ALLOWANCE_MAX_S)

    def is_delivered(self, *, seconds_ago: float) -> bool:
        """Return whether all connected peers have read everything that this node sent more than ``seconds_ago`` ago.

        A node that has left a group asks this before it reports so, since its old messages must not arrive after it has
        rejoined. The peers for which the answer is unknown get a probe at a later `tick`.
        """
        until = self._monotonic() - seconds_ago
        self._needed_since = max(self._needed_since, until)
        return all(link.delivered_until >= until for link in self._links.values())
