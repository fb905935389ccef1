"""A node that has lost its data never serves as a second cluster, and no stray dial stops an established one."""

import asyncio
import shutil
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from raftoral import Node
from raftoral.errors import Unavailable, UsageError
from raftoral.ids import NodeId
from raftoral.runtime.cluster import second_cluster
from raftoral.transport.base import Local
from raftoral.transport.tcp import TcpTransport
from tests.harness.bench.processes import free_port
from tests.waiting import until_async


def addresses(count):
    """Return free addresses."""
    return [f"127.0.0.1:{free_port()}" for _ in range(count)]


@asynccontextmanager
async def dialling(address):
    """Dial an address as a member of another cluster does; yield the dialler."""
    local = Local("old", NodeId(2), "n2")
    peer = TcpTransport(local, "127.0.0.1:0", wall=lambda: 0, random_below=lambda _: 0)
    peer.set_peers({NodeId(1): address})
    try:
        yield peer
    finally:
        await peer.close()


@pytest.mark.long
def test_a_named_node_that_is_dialled_creates_no_cluster(tmp_path, monkeypatch):
    """Its folder stays empty enough to join."""
    monkeypatch.setattr(second_cluster, "LISTEN_ON_LOOPBACK_S", 60)
    address, seed = addresses(2)

    async def main():
        async with dialling(address):
            with pytest.raises(UsageError, match=r"'n2'.*would create a second cluster.*--join"):
                await Node(data=tmp_path, listen=address, name="n1").start()
        async with (
            Node(data=tmp_path / "seed", listen=seed, groups=1),
            Node(data=tmp_path, listen=address, name="n1", join=seed) as node,
        ):
            assert node.id == 2

    asyncio.run(main())


@pytest.mark.long
def test_a_founder_stops_when_it_is_dialled_and_serves_again_only_once_that_has_ended(
    tmp_path, monkeypatch
):
    """A supervisor that restarts it opens no gap."""
    (address,) = addresses(1)

    async def main():
        async with Node(data=tmp_path, listen=address, groups=1) as node, dialling(address):
            assert "has created a second cluster" in str(await node.failed())
        monkeypatch.setattr(second_cluster, "LISTEN_ON_LOOPBACK_S", 60)
        async with dialling(address):
            with pytest.raises(UsageError, match="has created a second cluster"):
                await Node(data=tmp_path, listen=address).start()
        for seconds in (0, 600):  # The last start does not wait.
            monkeypatch.setattr(second_cluster, "LISTEN_ON_LOOPBACK_S", seconds)
            async with Node(data=tmp_path, listen=address) as node:
                assert node.id == 1

    asyncio.run(main())


@pytest.mark.long
@pytest.mark.parametrize("established_by", ["a second node", "a move"])
def test_an_established_cluster_only_refuses_a_stranger(tmp_path, established_by):
    """Its address may once have been that of another cluster's member."""
    first, second = addresses(2)

    async def main():
        async with AsyncExitStack() as stack:
            node = await stack.enter_async_context(Node(data=tmp_path, listen=first, groups=1))
            if established_by == "a move":
                await node.stop()
                node = await stack.enter_async_context(Node(data=tmp_path, listen=second))
            else:
                await stack.enter_async_context(Node(listen=second, join=first))
            async with dialling(node.config.listen) as peer:
                await until_async(lambda: "belongs to cluster" in peer.refusals.get(1, ""))

            async def check(engine):
                engine._founder_guard.check(engine._store)
                return engine.failed.done()

            assert not await node._with_engine(check)

    asyncio.run(main())


@pytest.mark.long
def test_a_member_whose_seed_has_created_a_second_cluster_stops_that_seed(tmp_path):
    """All were down when the first node lost its disk."""
    first, second = addresses(2)

    async def main():
        def founder():
            return Node(data=tmp_path / "1", listen=first, groups=1)

        member = Node(data=tmp_path / "2", listen=second, join=first, stop_grace=0)
        async with founder(), member:
            pass
        shutil.rmtree(tmp_path / "1")
        async with founder() as node:
            start = asyncio.create_task(member.start())
            assert "has created a second cluster" in str(await node.failed())
            await member.stop()
            await asyncio.gather(start, return_exceptions=True)

    asyncio.run(main())


def test_nodes_that_have_seen_their_cluster_never_create_another(tmp_path):
    """Enough of them have lost their disks to bootstrap, and the survivor is stopped for a recovery."""
    survivor, *lost = addresses(3)

    async def main():
        async def meet(_sender, _body):
            return ["old", 3, survivor, ""]

        async def refuse(_sender, _body):
            raise Unavailable("no quorum")

        async def wait_as_newcomers(reason):
            nodes = [
                Node(data=tmp_path / each[-5:], listen=each, join=[survivor, *lost], expect=2)
                for each in lost
            ]
            starts = [asyncio.create_task(each.start()) for each in nodes]
            for node in nodes:
                await until_async(lambda node=node: node._engine and reason in node._engine.phase)
                assert "`raftoral recover`" in node._engine.phase
            await until_async(lambda: all(each._engine._seeds.recent_newcomers() for each in nodes))
            assert not any(tmp_path.glob("*/promise"))
            for node in nodes:
                await node.stop()
            await asyncio.gather(*starts, return_exceptions=True)

        local = Local("old", NodeId(3), "n3")
        peer = TcpTransport(local, survivor, wall=lambda: 0, random_below=lambda _: 0)
        peer.serve("cluster.meet", meet, allow_unidentified=True)
        peer.serve("cluster.join", refuse, allow_unidentified=True)
        await peer.start()
        await wait_as_newcomers("cluster old cannot add this node yet")
        await peer.close()
        await wait_as_newcomers("cluster old cannot add this node yet")

    asyncio.run(main())
