"""The helpers of `test_transport.py` that other tests use too."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftoral.ids import NodeId
from raftoral.transport.base import Local
from tests.transport.memory import MemoryNetwork, MemoryTransport
from tests.transport.sockets import WALL, tcp_transport
from tests.waiting import until_async

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Coroutine

    from raftoral.transport.frame import Frame
    from raftoral.transport.tcp import TcpTransport


ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)

TUNNELS = ("http", "grpc")


@dataclass
class Seen:
    """A transport and all it reported."""

    transport: TcpTransport | MemoryTransport
    frames: list[tuple[NodeId, Frame]] = field(default_factory=list)
    ups: list[NodeId] = field(default_factory=list)
    downs: list[NodeId] = field(default_factory=list)

    def __post_init__(self) -> None:
        """Listen to everything."""
        self.transport.on_frame = lambda sender, frame: self.frames.append((sender, frame))
        self.transport.on_peer_up = lambda node, wall: self.ups.append(node)
        self.transport.on_peer_down = self.downs.append


class Cluster:
    """Makes transports of one sort and takes them down again."""

    def __init__(self, sort: str) -> None:
        self.sort = sort
        self.network = MemoryNetwork(lambda: WALL)
        self.all: list[Seen] = []

    async def add(self, node: int, cluster: str = "c", name: str = "") -> Seen:
        """Return a started transport; node 0 is a stranger."""
        local = Local(cluster, NodeId(node), name or f"n{node}")
        transport: TcpTransport | MemoryTransport
        if self.sort != "memory":
            transport = tcp_transport(local, accepts_tunnels=self.sort in TUNNELS)
        else:
            transport = self.network.transport(local, f"10.0.0.{len(self.all)}:1")
        seen = Seen(transport)
        await transport.start()
        self.all.append(seen)
        return seen

    async def pair(self) -> tuple[Seen, Seen]:
        """Return nodes 1 and 2, connected."""
        one, two = await self.add(1), await self.add(2)
        introduce(one, two, prefix=f"{self.sort}://" if self.sort in TUNNELS else "")
        await until_async(lambda: one.ups == [TWO] and two.ups == [ONE])
        return one, two


def introduce(*all_seen: Seen, prefix: str = "") -> None:
    """Tell everyone everyone's address."""
    peers = {seen.transport.local.node: prefix + seen.transport.address for seen in all_seen}
    for seen in all_seen:
        seen.transport.set_peers(peers)


@asynccontextmanager
async def running(sort: str) -> AsyncIterator[Cluster]:
    """A cluster that is closed at the end."""
    cluster = Cluster(sort)
    try:
        yield cluster
    finally:
        for seen in cluster.all:
            await seen.transport.close()


def on(sort: str, test: Callable[[Cluster], Coroutine[None, None, None]]) -> None:
    """Run one test in a loop of its own."""

    async def main() -> None:
        async with running(sort) as cluster:
            await test(cluster)

    asyncio.run(main())
