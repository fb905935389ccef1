"""Nodes that start while most of the others do not run: they wait, and serve what they can."""

from __future__ import annotations

import asyncio
import shutil
from typing import TYPE_CHECKING
from uuid import uuid4

import pytest

from raftoral import Compute, Flow, Node, Registry, Sleep, activity, durable
from raftoral.errors import NoMajority
from raftoral.ids import MANAGEMENT
from raftoral.machines.commands import AddNode
from raftoral.runtime import engine
from raftoral.runtime.config import GROUPS
from tests.harness.bench.processes import free_port

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.processes


@activity("double")
def double(number: int) -> int:
    """Return twice the number."""
    return 2 * number


@durable
def doubled(number: int) -> Flow[int]:
    """Double once."""
    result = yield from Compute("result", double, number)
    return result


@durable
def long() -> Flow[None]:
    """Sleep for an hour."""
    yield from Sleep("1h")


def _registry() -> Registry:
    return Registry(workflows=[doubled, long], activities=[double])


async def _until_waits(node: Node, words: str) -> None:
    async with asyncio.timeout(20):
        while True:
            try:
                if words in (await node.status()).waiting:
                    return
            except Exception:  # it has not come that far
                pass
            await asyncio.sleep(0.05)


@pytest.mark.release
def test_equal_processes_found_one_cluster_that_outlives_new_addresses_and_a_lost_disk(
    tmp_path: Path,
) -> None:
    """The same seeds for all: they found one cluster, find each other elsewhere, and replace the lost."""

    def nodes(addresses: list[str]) -> list[Node]:
        return [
            Node(_registry(), data=tmp_path / str(n), listen=at, join=addresses, expect=3)
            for n, at in enumerate(addresses)
        ]

    async def main() -> None:
        first = nodes([f"127.0.0.1:{free_port()}" for _ in range(3)])
        async with asyncio.timeout(30):
            await asyncio.gather(*(node.start() for node in first))
        assert {(await node.status()).cluster for node in first} == {
            (cluster := (await first[0].status()).cluster)
        }
        await first[1].start_run(long, id="l")
        await asyncio.gather(*(node.stop() for node in first))
        moved = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        second = nodes(moved)
        async with asyncio.timeout(30):
            await asyncio.gather(*(node.start() for node in second))
        assert (await second[2].show("l")).status == "running"
        lost = second[0].id
        await second[0].stop()
        shutil.rmtree(tmp_path / "0")
        again = nodes(moved)[0]
        async with asyncio.timeout(40):
            await again.start()
            assert (again.id, (await again.status()).cluster) == (4, cluster)
            while [each.id for each in await again.nodes()] != sorted({1, 2, 3, 4} - {lost}):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            members = [sorted({1, 2, 3, 4} - {lost})] * (GROUPS + 1)
            while [sorted(each.members) for each in (await again.status()).groups] != members:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert (await again.show("l")).status == "running"
        await asyncio.gather(*(node.stop() for node in (again, *second[1:])))

    asyncio.run(main())


@pytest.mark.long
def test_a_node_that_joined_and_died_at_once_holds_up_no_other(tmp_path: Path) -> None:
    """It is meant to vote and never will; a node that joins after it serves nevertheless."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]

    async def main() -> None:
        async with asyncio.timeout(20), _seed(tmp_path, addresses, 0) as first:
            await _add_dead(first, addresses[1])
            async with _seed(tmp_path, addresses, 2) as third:
                assert await third.run(doubled, 21, id="r") == 42

    asyncio.run(main())


@pytest.mark.long
def test_a_cluster_that_shrank_takes_a_node_with_the_settings_of_its_founding(
    tmp_path: Path,
) -> None:
    """It expects three nodes and there are two, but the founding is long over."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]

    async def main() -> None:
        async with asyncio.timeout(20), _seed(tmp_path, addresses, 0) as first:
            for number in (2, 3):
                await _add_dead(first, addresses[1])
                await first.remove_node(number)
                while len(await first.nodes()) > 1:  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
            async with _seed(tmp_path, addresses, 2, expect=3) as fourth:
                assert await fourth.run(doubled, 21, id="r") == 42

    asyncio.run(main())


def _seed(folder: Path, addresses: list[str], number: int, expect: int = 1) -> Node:
    at = addresses[number]
    data = folder / str(number)
    return Node(_registry(), data=data, listen=at, join=addresses[:1], expect=expect)


async def _add_dead(node: Node, address: str) -> None:
    dead = AddNode(uuid4().hex, "", address, "").encode()
    await node._with_engine(lambda engine: engine.host.propose(MANAGEMENT, dead, timeout=5))


@pytest.mark.long
def test_a_start_names_the_step_that_it_is_in(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that has its place already does not say any more that it looks for one."""

    async def never(*_: object) -> None:
        await asyncio.Event().wait()

    async def main() -> None:
        node = Node(_registry(), data=tmp_path / "n", listen=f"127.0.0.1:{free_port()}")
        starting = asyncio.create_task(node.start())
        await _until_waits(node, "it is registering with the cluster")
        starting.cancel()
        await asyncio.gather(starting, return_exceptions=True)

    monkeypatch.setattr(engine, "register_node", never)
    asyncio.run(main())


@pytest.mark.long
def test_a_stopped_cluster_starts_one_by_one(tmp_path: Path) -> None:
    """The first node waits for a majority, shows its copy meanwhile, and can be stopped at once."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]

    def node(number: int) -> Node:
        join = addresses[:1] if number else []
        return Node(_registry(), data=tmp_path / str(number), listen=addresses[number], join=join)

    async def main() -> None:
        async with node(0) as first, node(1) as second:
            assert await first.run(doubled, 21, id="r") == 42
            await first.start_run(long, id="l")
            assert not (await first.show("l")).unconfirmed
            async with asyncio.timeout(20):
                while not all(  # noqa: ASYNC110
                    each.member and len(each.members) == 2
                    for each in (await second.status()).groups
                ):
                    await asyncio.sleep(0.05)
        alone = node(0)
        starting = asyncio.create_task(alone.start())
        await _until_waits(alone, f"missing: node 2 (node-2, last at {addresses[1]})")
        with pytest.raises(NoMajority, match="node 2 does not respond"):
            await alone.start_run(doubled, [1], id="new")
        assert (await alone.show("r")).result == 42
        view = await alone.show("l")
        assert (view.status, view.unconfirmed) == ("running", True)
        starting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await starting
        again = node(0)
        starting = asyncio.create_task(again.start())
        await _until_waits(again, "missing: node 2")
        async with node(1) as second:
            await starting
            async with asyncio.timeout(
                10
            ):  # The other groups elect their leaders at the same time.
                while (await again.status()).waiting:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            assert await second.run(doubled, 4) == 8
            await again.stop()

    asyncio.run(main())
