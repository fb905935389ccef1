"""Pauses of a node's loop cause no election, as long as each one is shorter than the election timeout."""

import asyncio
from contextlib import ExitStack
from unittest.mock import patch

import pytest

from tests.groups.sleep import BEAT_S, asleep, frames_in_a_second
from tests.groups.toy import G1, QUICK, run


async def stay_busy(nodes, between_pauses):
    """Keep the timers of some nodes from running for six election timeouts."""
    for node in nodes:
        node.host._timer.cancel()
    for _ in range(10):
        await asyncio.sleep(0.6 * QUICK.election_seconds)
        for node in nodes:
            between_pauses(node.host)
    for node in nodes:
        node.host.start()


@pytest.mark.sampled
@pytest.mark.parametrize("keeps_alive", [True, False])
def test_a_busy_leader_keeps_its_term(keeps_alive):
    """One that makes no progress is still replaced."""

    async def test(cluster):
        leader, follower, _ = await asleep(cluster, G1)
        await leader.host.propose(G1, b"before", 1)
        await asyncio.sleep(10 * BEAT_S)
        assert G1 not in leader.host._awake
        term = follower.host.view(G1).term
        await stay_busy([leader], lambda host: keeps_alive and host.keep_alive())
        await asyncio.sleep(2 * QUICK.election_seconds)
        assert (follower.host.view(G1).term == term) == keeps_alive
        await follower.host.propose(G1, b"after", 1)
        assert follower.commands() == [b"before", b"after"]

    run(test)


def test_a_stopped_host_sends_nothing():
    """Its heartbeats would delay the election of another leader."""

    async def test(cluster):
        nodes = await asleep(cluster, G1)
        for node in nodes:
            node.host.stop()
        asyncio.get_running_loop().call_later(0.5, nodes[0].host.keep_alive)
        assert not await frames_in_a_second(cluster)

    run(test)


@pytest.mark.sampled
@pytest.mark.parametrize("keeps_alive", [True, False])
def test_a_leader_of_busy_followers_keeps_its_term(keeps_alive):
    """They apply a large entry after it has, and read no heartbeat meanwhile."""

    async def test(cluster):
        leader, *followers = await asleep(cluster, G1)
        await leader.host.propose(G1, b"before", 1)
        await asyncio.sleep(10 * BEAT_S)
        term = leader.host.view(G1).term
        with ExitStack() as stack:
            for node in followers:
                stack.enter_context(patch.object(node.host.router, "deliver", return_value=[]))
            await stay_busy(followers, lambda host: keeps_alive and host.keep_alive())
        await asyncio.sleep(4 * QUICK.election_seconds)
        assert (leader.host.view(G1).term == term) == keeps_alive

    run(test)
