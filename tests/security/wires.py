"""Transports with TLS on loopback."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from random import Random
from typing import TYPE_CHECKING

from raftoral.ids import Millis, NodeId
from raftoral.transport.base import Local
from raftoral.transport.tcp import TcpTransport

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Coroutine

    from raftoral.security.tls import Tls
    from raftoral.transport.frame import Frame
    from tests.security.authorities import Authority

ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)
NAMES = {ONE: "n1", TWO: "n2", THREE: "n3"}


class Peer:
    """A transport, and all it reported."""

    def __init__(self, node: int, tls: Tls | None, name: str = "", listen: str = "") -> None:
        self.names = dict(NAMES)
        self.ups: list[NodeId] = []
        self.frames: list[tuple[NodeId, Frame]] = []
        self.transport = TcpTransport(
            Local("c" if node else "", NodeId(node), name or f"n{node}"),
            listen or "127.0.0.1:0",
            wall=lambda: Millis(1),
            random_below=Random(node).randrange,
            tls=tls,
        )
        self.transport.name_of = self.names.get
        self.transport.on_peer_up = lambda node, _wall: self.ups.append(node)
        self.transport.on_frame = lambda sender, frame: self.frames.append((sender, frame))

    @property
    def reasons(self) -> str:
        """Why it has no connection, all reasons in one text."""
        return "; ".join(self.transport.refusals.values())


class Wire:
    """Starts peers and takes them down."""

    def __init__(self, authority: Authority) -> None:
        self.authority = authority
        self.all: list[Peer] = []

    async def add(self, peer: Peer) -> Peer:
        """Start a peer."""
        await peer.transport.start()
        self.all.append(peer)
        return peer

    async def node(self, node: int) -> Peer:
        """Start node ``node``, with the certificate that is its own."""
        return await self.add(Peer(node, self.authority.tls(f"n{node}")))


def introduce(dialler: Peer, *peers: Peer) -> None:
    """Tell a peer where the others are."""
    dialler.transport.set_peers(
        {peer.transport.local.node: peer.transport.address for peer in peers}
    )


@asynccontextmanager
async def wired(authority: Authority) -> AsyncIterator[Wire]:
    """A wire that is closed at the end."""
    wire = Wire(authority)
    try:
        yield wire
    finally:
        for peer in wire.all:
            await peer.transport.close()


def on(authority: Authority, test: Callable[[Wire], Coroutine[None, None, None]]) -> None:
    """Run one test in a loop of its own."""

    async def main() -> None:
        async with wired(authority) as wire:
            await test(wire)

    asyncio.run(main())
