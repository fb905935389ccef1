"""A proposal that is in flight while its group moves gets its outcome without waiting for its timeout."""

import asyncio
from dataclasses import replace

import pytest

from raftoral.errors import ProposalUnknown
from raftoral.raft.messages import ConfChange, ConfOp
from raftoral.transport.frame import Kind
from tests.groups.toy import G1, QUICK, Toy, run
from tests.waiting import until_async

TIMEOUT_S = 600


async def is_unknown_soon(proposal):
    """Return whether a proposal fails with `ProposalUnknown` within a virtual second."""
    await asyncio.wait([proposal], timeout=1)
    return proposal.done() and isinstance(proposal.exception(), ProposalUnknown)


@pytest.mark.parametrize("replica", ["closed", "reopened", "removed from the configuration"])
def test_a_member_leaves_before_the_leader_responds(replica):
    """It asked for no result, and will never apply the entry."""

    async def test(cluster):
        leader, one, _two = await cluster.three()
        held = []
        cluster.network.loses = lambda _from, _to, frame: (
            frame.kind is Kind.PROPOSE and not held.append(frame)
        )
        proposal = asyncio.create_task(one.host.propose(G1, b"x", TIMEOUT_S))
        await until_async(lambda: held)
        await leader.host.propose_conf_change(G1, ConfChange(((ConfOp.REMOVE, one.id),)), 5)
        await until_async(lambda: not one.host.groups[G1].is_member)
        if replica != "removed from the configuration":
            one.host.remove_group(G1, forget=True)
        if replica == "reopened":
            one.host.add_group(G1, Toy())
        leader.host.deliver(one.id, held[0])
        assert await is_unknown_soon(proposal)
        await until_async(lambda: leader.commands() == [b"x"])

    run(test)


async def appended_for_a_non_member(cluster):
    """Return an isolated leader, a follower, and a non-member's proposal that only the leader has appended."""
    leader, one, two = await cluster.three()
    outsider = cluster.node(4)
    await outsider.host.propose(G1, b"first", 5)
    for follower in (one, two):
        cluster.network.cut(leader.id, follower.id)
    proposal = asyncio.create_task(outsider.host.propose(G1, b"x", TIMEOUT_S))
    await until_async(lambda: leader.host.view(G1).waiting)
    return leader, one, proposal


def test_the_leader_leaves_while_a_non_member_waits():
    """The leader has no other group, so no later round would send the response."""

    async def test(cluster):
        leader, _one, proposal = await appended_for_a_non_member(cluster)
        leader.host.remove_group(G1, forget=True)
        assert await is_unknown_soon(proposal)

    run(test)


def test_the_former_leader_installs_a_snapshot_while_a_non_member_waits():
    """The snapshot does not show whether the entry was committed."""

    async def test(cluster):
        leader, one, proposal = await appended_for_a_non_member(cluster)
        await until_async(lambda: one.host.view(G1).leader not in (0, leader.id))
        for _ in range(60):  # More than a leader caches of its compacted log.
            await one.host.propose(G1, bytes(20_000), 5)
        await until_async(lambda: one.host.view(G1).first > 20)
        assert not proposal.done()
        cluster.network.heal()
        await until_async(lambda: leader.snapshots)
        assert await is_unknown_soon(proposal)

    run(test, replace(QUICK, log_entries_max=10, log_entries_margin=2))
