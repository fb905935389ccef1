"""Large commands wait for their turn, and nothing else waits for them."""

import asyncio
import dataclasses
import math

import pytest

from raftoral.errors import NodeStopped, ProposalDropped
from raftoral.groups.large_commands import LargeCommand
from raftoral.groups.pacing import PAUSE_MAX_S, WINDOW_BYTES
from tests.groups.toy import G1, G2, QUICK, run
from tests.waiting import until_async

LARGE = bytes(200_000)


def take_syncs(node, *seconds):
    """Let the next syncs of a node seem to take that long."""
    write, left = node.store.write, [*seconds]

    def timed(batch, *, sync):
        write(batch, sync=sync)
        if sync:
            node.store.sync_seconds = left.pop(0) if left else 0.0

    node.store.write = timed


def test_a_small_command_overtakes_a_burst():
    """The burst keeps its own order, and no more than the window of it is in the log before the small one."""

    async def test(cluster):
        leader, *_ = await cluster.three()
        burst = [LARGE + b"%d" % number for number in range(8)]
        await asyncio.gather(*(leader.host.propose(G1, each, 5) for each in [*burst, b"small"]))
        stored = leader.commands()
        assert stored.index(b"small") <= WINDOW_BYTES // len(LARGE)
        stored.remove(b"small")
        assert stored == burst

    run(test)


def test_only_large_commands_wait_for_a_disk_that_is_behind():
    """They wait for a limited time, since a full disk never catches up."""

    async def test(cluster):
        leader, *_ = await cluster.three(G1, G2)
        leader.disk.is_behind = lambda: True
        clock, before = leader.clock.monotonic, leader.clock.monotonic()
        large = asyncio.ensure_future(leader.host.propose(G1, LARGE, 5))
        await leader.host.propose(G1, b"small", 5)
        assert clock() - before < PAUSE_MAX_S / 2
        await large
        assert PAUSE_MAX_S <= clock() - before < 2 * PAUSE_MAX_S

    run(test)


def test_a_slow_sync_pauses_large_commands_for_as_long():
    """The disk gets half of the time for its backlog."""

    async def test(cluster):
        leader, *_ = await cluster.three()
        take_syncs(leader, 0.4)
        await leader.host.propose(G1, b"small", 5)
        before = leader.clock.monotonic()
        await leader.host.propose(G1, LARGE, 5)
        assert leader.clock.monotonic() - before == pytest.approx(0.4, abs=0.05)

    run(test)


@pytest.mark.parametrize(("slow_syncs", "hands_over"), [(1, False), (2, True)])
def test_one_slow_sync_after_a_large_entry_moves_no_leader(slow_syncs, hands_over):
    """A second one shows that the disk itself is slow."""

    async def test(cluster):
        leader, *_ = await cluster.three()
        await leader.host.propose(G1, LARGE, 5)
        take_syncs(leader, *[0.04] * slow_syncs)
        for _ in range(2):
            await leader.host.propose(G1, b"small", 5)
        assert leader.host.slow_syncs == slow_syncs
        assert (leader.host.groups[G1].last_handover_at > -math.inf) == hands_over

    run(test, dataclasses.replace(QUICK, slow_disk_tenure_ms=0))


def test_a_waiting_command_that_is_unwanted_or_stopped_is_never_encoded():
    """Each caller still gets its outcome."""

    async def test(cluster):
        leader, *_ = await cluster.three()
        outcomes = []
        unwanted = LargeCommand(len(LARGE), pytest.fail, lambda: False)
        leader.host.large.submit(G1, unwanted, 5, outcomes.append)
        await until_async(lambda: bool(outcomes))
        leader.host.large.submit(G1, LargeCommand(len(LARGE), pytest.fail), 5, outcomes.append)
        leader.host.stop()
        await until_async(lambda: len(outcomes) == 2)
        assert [*map(type, outcomes)] == [ProposalDropped, NodeStopped]

    run(test)
