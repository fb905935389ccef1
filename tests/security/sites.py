"""Clusters of real nodes with certificates."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from raftoral import (
    Checkpoint,
    Compute,
    Flow,
    Node,
    Registry,
    activity,
    durable,
    scope,
)
from tests.harness.bench.processes import free_port
from tests.security.authorities import Authority

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine


@activity("secure.double")
async def double(number: int) -> int:
    """Return twice the number."""
    return 2 * number


@durable("secure.sum")
def total(turns: int) -> Flow[int]:
    """Add up doubles."""
    done = yield from Checkpoint("sum", 0)
    for turn in range(turns):
        with scope(f"turn-{turn}"):
            part = yield from Compute("part", double, turn)
        yield from done.set(done.value + part)
    return done.value


def registry() -> Registry:
    """What each node runs."""
    return Registry(workflows=[total], activities=[double])


class Site:
    """The nodes of one test."""

    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        self.folder = folder
        self.authority = Authority.create(folder / "certs")
        self.first = f"127.0.0.1:{free_port()}"
        self._stack = stack

    def node(self, certified: str, *, first: bool = False, **changed: object) -> Node:
        """Return a node with a certificate of its own; ``changed`` replaces settings."""
        settings: dict[str, object] = {
            "data": self.folder / certified,
            "listen": self.first if first else f"127.0.0.1:{free_port()}",
            "join": () if first else (self.first,),
            "tls": Path(self.authority.files(certified).cert).parent,
            **changed,
        }
        return Node(registry(), **settings)  # type: ignore[arg-type]

    async def start(self, node: Node) -> Node:
        """Start a node until the end of the test."""
        return await self._stack.enter_async_context(node)


async def whole(node: Node, size: int) -> None:
    """Wait until a node sees all others."""
    async with asyncio.timeout(20):
        while [each.alive for each in await node.nodes()] != [True] * size:  # noqa: ASYNC110  # the view tells nobody when it changes
            await asyncio.sleep(0.02)


def on(folder: Path, test: Callable[[Site], Coroutine[None, None, None]]) -> None:
    """Run one test; its nodes are stopped whatever happens."""

    async def main() -> None:
        async with AsyncExitStack() as stack:
            await test(Site(folder, stack))

    asyncio.run(main())
