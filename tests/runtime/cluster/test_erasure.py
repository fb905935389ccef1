"""A node keeps no values of a group that it has left in its files."""

import asyncio
from contextlib import AsyncExitStack, closing
from random import Random

import pytest

from raftoral import Checkpoint, Flow, Node, Registry, durable
from raftoral.errors import StorageFailed, UsageError
from raftoral.formats import NEWEST
from raftoral.ids import MANAGEMENT, GroupId
from raftoral.machines.commands import MoveMember
from raftoral.runtime.cluster import erasure
from raftoral.storage import records
from raftoral.storage.base import Identity
from raftoral.storage.opening import FolderStore
from tests.harness.bench.processes import free_port
from tests.runtime.non_members import without_seats
from tests.storage.searching import contents
from tests.waiting import until_async

pytestmark = pytest.mark.usefixtures("each_engine")

SECRETS = {GroupId(group): Random(f"secret {group}").randbytes(24) for group in (1, 2, 3)}


def has(folder, secret):
    """Return whether any file has the value."""
    return secret in contents(folder)


def filled(folder, place="table"):
    """Return a store with a secret in each group, in the write-ahead log, a new file or the last level."""
    store = FolderStore(folder)
    store.set_identity(Identity("cluster", 1, "one", NEWEST))
    if store.engine == "rocksdb":
        store._disk.inner._db.set_options({"target_file_size_base": "100000"})
    for group, secret in SECRETS.items():
        store.group(group)
        store.flush(sync=True)
        batch, prefix = store._disk.batch(), records.group_prefix(group) + records.MACHINES[0]
        for number in range(40):
            batch.put(prefix + bytes([number]), Random(number).randbytes(10_000))
        batch.put(prefix + b"\x14secret", secret)
        batch.put(prefix + b"\x14large", bytes(100_000) + secret + bytes(100_000))
        store.write(batch, sync=True)
    if place == "table" and store.engine == "rocksdb":
        store._disk.inner._db.flush()
    elif place == "table":
        store._disk.inner._store_all()
    elif place == "last level":
        store.erase()
    return store


async def erase_due(store):
    """Run the eraser until nothing is due."""
    task = asyncio.create_task(erasure.keep_erasing(store, asyncio.Event()))
    await until_async(lambda: not store.unerased())
    task.cancel()


@pytest.mark.long
@pytest.mark.parametrize("place", ["log", "table", "last level"])
@pytest.mark.parametrize("dropped", [(1,), (2,), (3, 1)])
def test_dropped_groups_are_erased_even_after_a_restart(tmp_path, place, dropped):
    """The other groups keep their values."""
    with closing(filled(tmp_path, place)) as store:
        for group in dropped:
            store.drop(group, keep_vote=True)
    with closing(FolderStore(tmp_path)) as store:
        asyncio.run(erase_due(store))
    assert {g for g, secret in SECRETS.items() if not has(tmp_path, secret)} == {*dropped}


@pytest.mark.sampled
@pytest.mark.parametrize("place", ["log", "table", "last level"])
@pytest.mark.parametrize("group", SECRETS)
def test_a_group_that_is_erased_already_is_no_failure(tmp_path, place, group):
    """A node may leave a group twice, or restart before it records an erasure."""
    with closing(filled(tmp_path, place)) as store:
        store.drop(group, keep_vote=True)
        store.erase()
        store.erase(group)
        store.erase(group)
    assert {g for g, secret in SECRETS.items() if not has(tmp_path, secret)} == {group}


def test_a_failed_erasure_is_logged_and_repeated(tmp_path, monkeypatch, caplog):
    """A full disk does not stop the node."""
    with closing(filled(tmp_path)) as store:
        store.drop(1, keep_vote=True)

        def fail_once(_group):
            del store.erase
            raise StorageFailed("no room")

        store.erase = fail_once
        monkeypatch.setattr(erasure, "RETRY_AFTER_S", 0)
        asyncio.run(erase_due(store))
    assert "still have values of a former group: no room" in caplog.text
    assert not has(tmp_path, SECRETS[1])


def test_a_start_finishes_the_erasure_of_a_node_that_has_left(tmp_path):
    """It was killed after it had deleted its keys."""
    with closing(filled(tmp_path)) as store:
        store.retire()
    assert has(tmp_path, SECRETS[1])
    with pytest.raises(UsageError, match="was removed from cluster"):
        asyncio.run(Node(Registry(), data=tmp_path, listen="127.0.0.1:0").start())
    assert not any(has(tmp_path, secret) for secret in SECRETS.values())


@durable
def enrol(secret: bytes) -> Flow[None]:
    """Store a value."""
    yield from Checkpoint("secret", secret)


@pytest.mark.in_ci(1)
@pytest.mark.long
@without_seats()
def test_a_node_erases_a_replica_that_moves_and_all_data_when_it_leaves(tmp_path):
    """The first happens while it keeps running."""
    secret, folders = SECRETS[1], [tmp_path / str(number) for number in range(1, 5)]

    async def main():
        async with AsyncExitStack() as stack:
            nodes, first = [], f"127.0.0.1:{free_port()}"
            for folder in folders:
                options = {"join": [first]} if nodes else {"groups": 1}
                listen = f"127.0.0.1:{free_port()}" if nodes else first
                node = Node(Registry(workflows=[enrol]), data=folder, listen=listen, **options)
                nodes.append(await stack.enter_async_context(node))
            await nodes[0].run(enrol, secret)
            await until_async(lambda: all(has(each, secret) for each in folders[:3]))
            await nodes[0].compact()
            host, move = nodes[0]._engine.host, MoveMember(1, 3, 4).encode()

            async def is_accepted():
                return await nodes[0]._bridge.call(host.propose(MANAGEMENT, move, 30)) == ["ok"]

            await until_async(is_accepted)
            await until_async(lambda: not has(folders[2], secret))
            await nodes[1].leave()
            assert [has(folders[number], secret) for number in (0, 1, 3)] == [True, False, True]

    asyncio.run(main())
