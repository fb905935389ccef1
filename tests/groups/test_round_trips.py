"""Round trips to peers, measured in virtual time."""

import asyncio

import pytest

from raftoral.groups.round_trips import ALLOWANCE_MAX_S, PROBE_EVERY_S, RoundTrips
from tests.virtual import run


class Peers:
    """A transport whose peers respond after the given seconds."""

    def __init__(self, seconds):
        self.seconds = seconds

    def connected(self):
        """Return all peers."""
        return [*self.seconds]

    async def call(self, node, *_):
        """Respond after the peer's delay."""
        await asyncio.sleep(self.seconds[node])


def test_a_congested_link_is_far_and_undelivered_until_its_probe_returns():
    """Timeouts grow only by completed measurements, and within a bound."""

    async def test():
        peers = Peers({2: 0.01, 3: 0.6})
        trips = RoundTrips(peers, asyncio.get_running_loop().time)
        trips.tick(lambda: {2, 3})
        await asyncio.sleep(PROBE_EVERY_S)
        assert [trips.to(2), trips.to(3), trips.extend(1, 2)] == pytest.approx([0.01, 0.6, 2.2])
        peers.seconds[3] = 30
        trips.tick(lambda: {2, 3})
        await asyncio.sleep(20)
        assert [trips.to(3), trips.extend(1, 2)] == pytest.approx([20, 2.2])
        assert not trips.is_delivered(seconds_ago=21)
        await asyncio.sleep(11)
        assert trips.is_delivered(seconds_ago=32)
        assert trips.extend(1, 2) == 1 + 2 * ALLOWANCE_MAX_S
        trips.peer_lost(3)
        assert trips.extend(1, 2) == pytest.approx(1.02)

    run(test())


def test_peers_outside_the_groups_share_one_probe():
    """Each is still probed when it connects, and when its deliveries matter."""

    async def test():
        peers, probed = Peers(dict.fromkeys(range(2, 12), 0.01)), []
        call = peers.call
        peers.call = lambda node, *rest: probed.append(node) or call(node, *rest)
        trips = RoundTrips(peers, asyncio.get_running_loop().time)

        async def period():
            probed.clear()
            trips.tick(lambda: {2})
            await asyncio.sleep(PROBE_EVERY_S + 0.01)
            return [*probed]

        assert [await period() for _ in range(3)] == [[*range(2, 12)], [2, 3], [2, 4]]
        assert not trips.is_delivered(seconds_ago=1)
        assert await period() == [*range(2, 12)]
        assert trips.is_delivered(seconds_ago=PROBE_EVERY_S + 1)

    run(test())
