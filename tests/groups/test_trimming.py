"""A log drops its large entries as soon as every member has them, and no sooner."""

import asyncio

from raftoral.ids import Index
from raftoral.raft.messages import Entry, EntryKind
from raftoral.storage.memory import MemoryDisk, MemoryNodeStore
from tests.groups.toy import G1, G2, QUICK, run
from tests.waiting import until_async

LARGE = bytes(QUICK.large_entry_bytes + 1)


def first_of(node):
    """Return the first index of a node's log."""
    return node.host.view(G1).first


def test_every_member_drops_a_large_entry_and_keeps_its_effect():
    """The small entries after it stay."""

    async def test(cluster):
        nodes = leader, *_ = await cluster.three()
        _, index, *_ = await leader.host.propose(G1, LARGE, 5)
        await until_async(lambda: all(first_of(node) == index + 1 for node in nodes))
        await leader.host.propose(G1, b"small", 5)
        await asyncio.sleep(1)
        for node in nodes:
            assert (first_of(node), node.commands()) == (index + 1, [LARGE, b"small"])

    run(test)


def test_a_member_that_was_down_catches_up_from_the_log():
    """It misses less than `log_bytes_max`, though more than that was written in all."""

    async def test(cluster):
        leader, up, down = await cluster.three()
        command = bytes(QUICK.log_bytes_max // 40)
        for _ in range(30):
            _, shared, *_ = await leader.host.propose(G1, command, 5)
        await until_async(lambda: first_of(up) == first_of(down) == shared + 1)
        await down.kill()
        for _ in range(30):
            _, last, *_ = await leader.host.propose(G1, command, 5)
        await asyncio.sleep(1)
        assert first_of(leader) == first_of(up) == shared + 1
        down.start()
        down.add(G1)
        await until_async(lambda: all(first_of(node) == last + 1 for node in (leader, up, down)))
        assert (down.snapshots, down.commands()) == ([], [command] * 60)

    run(test)


def test_a_learner_that_lacks_an_entry_keeps_it_in_the_log():
    """It would need a snapshot just as a voter would."""

    async def test(cluster):
        leader = cluster.node(1)
        group = leader.add(G1, voters=[1], learners=[2])
        await until_async(lambda: group.is_active_leader)
        _, index, *_ = await leader.host.propose(G1, LARGE, 5)
        await asyncio.sleep(1)
        assert first_of(leader) <= index
        learner = cluster.node(2)
        learner.add(G1, voters=[1], learners=[2])
        await until_async(lambda: first_of(leader) == first_of(learner) == index + 1)
        assert (learner.snapshots, learner.commands()) == ([], [LARGE])

    run(test)


def test_an_entry_leaves_the_disk_only_together_with_its_effect():
    """A sync of the logs alone must not delete it, and a trim writes no other group's state."""
    node = MemoryNodeStore(disk := MemoryDisk())
    stores = trimmed, other = node.group(G1), node.group(G2)
    for store in stores:
        store.append([Entry(1, 1, EntryKind.NORMAL, LARGE)])
    node.flush(sync=True)
    for store in stores:
        store.machine.put(b"key", b"value")
        store.set_applied(Index(1))
        store.stage()
    trimmed.trim(Index(1))

    def on_disk(store):
        copy = MemoryNodeStore(disk).group(store.group)
        return copy.first_index(), copy.last_index(), copy.applied, copy.machine.get(b"key")

    trimmed.append([Entry(1, 2, EntryKind.NORMAL, b"small")])
    node.sync_logs()
    assert on_disk(trimmed) == (1, 2, 0, None)
    node.flush_trimmed(0)
    assert (on_disk(trimmed), on_disk(other)) == ((2, 2, 1, b"value"), (1, 1, 0, None))
