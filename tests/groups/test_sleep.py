"""Groups without work get no ticks and no heartbeats of their own, and lose nothing by that."""

import asyncio
from collections import Counter

import pytest

from raftoral.errors import PeerError
from raftoral.ids import GroupId
from raftoral.transport.frame import Kind, frame_of
from tests.groups.sleep import BEAT_S, asleep, frames_in_a_second
from tests.groups.toy import G1, G2, QUICK, run
from tests.waiting import until_async

MANY = [GroupId(number) for number in range(1, 9)]


@pytest.mark.long
def test_sleeping_groups_exchange_no_messages_and_keep_their_leaders():
    """One list for each peer stands for all heartbeats."""

    async def test(cluster):
        leader, _, _ = await asleep(cluster, *MANY)
        before = [leader.host.view(gid) for gid in MANY]
        sent = await frames_in_a_second(cluster)
        assert sent[Kind.RAFT] == 0
        assert 0 < sent[Kind.IDLE] <= sent[Kind.BEAT]
        assert [leader.host.view(gid) for gid in MANY] == before

    run(test)


def test_a_sleeping_group_takes_proposals_and_reads_and_sleeps_again():
    """From any member, and the other groups sleep on."""

    async def test(cluster):
        nodes = await asleep(cluster, G1, G2)
        term = nodes[0].host.view(G1).term
        for node in nodes:
            await node.host.propose(G1, b"c", BEAT_S / 2)
            await nodes[2].host.read_barrier(G1, BEAT_S / 2)
            await asyncio.sleep(1.5 * BEAT_S)
            assert all(G2 not in each.host._awake for each in nodes)
            await until_async(lambda: not any(each.host._awake for each in nodes))
        assert [node.commands() for node in nodes] == [[b"c"] * 3] * 3
        assert nodes[0].host.view(G1).term == term

    run(test)


@pytest.mark.parametrize("how", ["killed", "cut off"])
def test_a_lost_leader_is_replaced_as_soon_as_without_sleep(how):
    """Followers campaign within two election timeouts of the last list."""

    async def test(cluster):
        leader, one, two = await asleep(cluster, G1)
        if how == "killed":
            await leader.kill()
        else:
            cluster.network.loses = lambda sender, to, _frame: leader.id in (sender, to)
        await until_async(
            lambda: any(node.host.groups[G1].leader != leader.id for node in (one, two)),
            2 * QUICK.election_seconds + BEAT_S,
        )
        await one.host.propose(G1, b"c", 5)
        if how == "cut off":
            await until_async(lambda: not leader.host.groups[G1].raw.is_leader)

    run(test)


def test_a_group_that_its_leader_drops_wakes_although_that_node_lives():
    """The list no longer names it."""

    async def test(cluster):
        leader, one, _ = await asleep(cluster, *MANY)
        leader.host.remove_group(G1)
        await until_async(lambda: one.host.groups[G1].leader not in (0, leader.id))
        await one.host.propose(G1, b"c", 5)

    run(test)


def test_a_follower_that_restarts_finds_the_leader_of_a_sleeping_group():
    """There is no election."""

    async def test(cluster):
        leader, one, _ = await asleep(cluster, G1)
        term = leader.host.view(G1).term
        await one.kill()
        one.start()
        one.add(G1)
        await until_async(lambda: one.host.groups[G1].leader == leader.id and not one.host._awake)
        assert one.host.view(G1).term == term

    run(test)


@pytest.mark.parametrize("body", [[1], [[1, 1]], [[1, "1", 1]], [[1, -1, 1]], [[1, 0, 1]]])
def test_a_malformed_list_is_the_peers_error(body):
    """It does not stop the node."""

    async def test(cluster):
        leader, one, _ = await cluster.three()
        with pytest.raises(PeerError):
            one.host.deliver(leader.id, frame_of(Kind.IDLE, *body))
        await one.host.propose(G1, b"c", 5)

    run(test)


# ------------------------------------------------------------------ quiet entries
async def quietly(node, command):
    """Commit an entry that no other node waits for."""
    done = asyncio.get_running_loop().create_future()
    node.host.submit(G1, command, 5, done.set_result, True)
    await done


def test_the_commit_of_a_quiet_entry_needs_no_message_of_its_own():
    """The next append carries it, or the next heartbeat."""

    async def test(cluster):
        leader, one, two = await asleep(cluster, G1)
        appends = []

        def note(sender, _to, frame):
            if frame.kind is Kind.RAFT and sender == leader.id:
                appends.extend(len(message.entries) for _, message in frame.body)

        cluster.network.loses = note
        for _ in range(5):
            await quietly(leader, b"c")
            await asyncio.sleep(BEAT_S / 100)
        assert appends == [1] * 10
        await until_async(lambda: len(one.commands()) == len(two.commands()) == 5, 3 * BEAT_S)

    run(test)


def test_only_the_follower_that_proposed_a_quiet_entry_is_sent_its_commit():
    """It waits for no heartbeat. The commit of any other entry goes to all."""

    async def test(cluster):
        leader, one, two = await asleep(cluster, G1)
        notified = []

        def note(sender, to, frame):
            if frame.kind is Kind.RAFT and sender == leader.id:
                appends = (each for _, each in frame.body if each.type.name == "APPEND")
                notified.extend(to for each in appends if not each.entries)

        cluster.network.loses = note
        await asyncio.wait_for(quietly(one, b"c"), BEAT_S / 10)
        await asyncio.sleep(BEAT_S / 10)
        assert notified == [one.id]
        await one.host.propose(G1, b"d", 5)
        await asyncio.sleep(BEAT_S / 10)
        assert sorted(notified[1:]) == sorted([one.id, two.id])

    run(test)


def test_a_read_at_a_follower_sees_a_quiet_entry_at_once():
    """It does not wait for a heartbeat."""

    async def test(cluster):
        leader, one, _ = await asleep(cluster, G1)
        await quietly(leader, b"c")
        await one.host.read_barrier(G1, BEAT_S / 10)
        assert one.commands() == [b"c"]

    run(test)


def test_reads_reach_only_the_voters_and_the_learner_that_reads():
    """Its read waits for no heartbeat, callers share a round, and reads that keep the leader busy wake nobody."""

    async def test(cluster):
        nodes = [cluster.node(number) for number in range(1, 6)]
        for node in nodes:
            node.add(G1, learners=(4, 5))
        await until_async(lambda: any(G1 in node.host.led_groups for node in nodes))
        leader, learner = next(node for node in nodes if node.host.led_groups), nodes[3]
        await quietly(leader, b"c")
        await learner.host.read_barrier(G1, BEAT_S / 10)
        assert learner.commands() == [b"c"]
        await until_async(lambda: not any(node.host._awake for node in nodes))
        await asyncio.sleep(4 * BEAT_S)
        received = Counter()
        cluster.network.loses = lambda _sender, to, frame: received.update([(to, frame.kind)])
        await asyncio.gather(*(learner.host.read_barrier(G1, BEAT_S / 10) for _ in range(50)))
        assert (received[4, Kind.RAFT], received[leader.id, Kind.RAFT]) == (1, 3)
        cluster.network.loses = lambda _sender, to, frame: (
            received.update([(to, frame.kind)]) or (to != 5 and frame.kind is Kind.RAFT)
        )
        reading = asyncio.create_task(leader.host.read_barrier(G1, 100 * BEAT_S))
        await asyncio.sleep(3 * BEAT_S)
        assert (reading.done(), received[5, Kind.RAFT]) == (False, 0)
        cluster.network.loses = lambda *_: False
        await reading

    run(test)
