"""Disks that fill under a running cluster: nothing is damaged, and it goes on once there is room."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from raftoral import Compute, Flow, Node, ReceiveSignal, Registry, activity, durable
from raftoral.errors import DiskFull, StorageFailed
from raftoral.storage.disk_space import GIB, DiskSpace, Level
from tests.advice.following import follow_on
from tests.harness.bench.processes import free_port
from tests.waiting import until_async

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

pytestmark = pytest.mark.long


ROOM = {
    level: DiskSpace(free, 100 * GIB)
    for level, free in zip(Level, (GIB * 50, GIB * 5, GIB // 2, 0), strict=True)
}
"""What a disk of 100 GiB has left at each level."""


class Gate:
    """Keeps the steps of a workflow until a test lets them end."""

    def __init__(self) -> None:
        self.open = asyncio.Event()
        self.began = asyncio.Event()


def registry(gate: Gate) -> Registry:
    """Return an application whose run takes two steps, the first one as long as the test wants."""

    @activity("held")
    async def held() -> int:
        gate.began.set()
        await gate.open.wait()
        return 1

    @durable
    def steps() -> Flow[int]:
        first = yield from Compute("first", held)
        second = yield from Compute("second", held)
        return first + second

    @durable
    def waits() -> Flow[str]:
        return (yield from ReceiveSignal("go", str))

    return Registry(workflows=[steps, waits], activities=[held])


def shows(node: Node, code: str, count: int) -> Callable[[], Awaitable[bool]]:
    """Return whether a node has so many warnings of a kind."""

    async def look() -> bool:
        return [each.code for each in (await node.status()).warnings].count(code) == count

    return look


@pytest.fixture
def disks(monkeypatch: pytest.MonkeyPatch) -> dict[str, Level]:
    """How full the disk of each data folder is; a test may change it."""
    levels: dict[str, Level] = {}
    monkeypatch.setattr(
        "raftoral.runtime.environment.disk_space_of",
        lambda path: ROOM[levels.get(path, Level.AMPLE)],
    )
    return levels


class Three:
    """Three nodes; once they have started, each group has all of them as voters."""

    def __init__(self, gate: Gate, folder: Path) -> None:
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        self.gate, self.folder = gate, folder

    async def start(self, *numbers: int) -> list[Node]:
        """Start some of them."""
        return await asyncio.gather(*(self._node(each).start() for each in numbers))

    def _node(self, number: int) -> Node:
        return Node(
            registry(self.gate),
            data=self.folder / str(number),
            listen=self.addresses[number],
            join=self.addresses,
            expect=3,
        )


def test_equal_disks_that_fill_together_stop_no_node(
    tmp_path: Path, disks: dict[str, Level]
) -> None:
    """New work is refused first, then running work waits; with room again both go on, without a restart."""

    async def main() -> None:
        gate = Gate()
        nodes = await Three(gate, tmp_path).start(0, 1, 2)
        waiting = await nodes[0].start_run("waits", id="waits")
        running = await nodes[1].start_run("steps", id="steps")
        await asyncio.wait_for(gate.began.wait(), 20)

        disks[str(tmp_path / "0")] = Level.FULL
        await until_async(shows(nodes[2], "disk_full", 1))
        await nodes[0].start_run("waits", id="one-of-three")
        disks[str(tmp_path / "1")] = Level.FULL
        for node in nodes:
            await until_async(shows(node, "disk_full", 2))
            for refused in (
                node.start_run("waits", id="new"),
                node.signal("waits", "go", "now"),
                node.deploy("workflow w() { return 1 }"),
            ):
                with pytest.raises(DiskFull, match=r"node \d \(536 MB left\), node \d"):
                    await refused
        gate.open.set()
        assert await running.result() == 2, "running work ends"

        gate.open.clear()
        gate.began.clear()
        disks.clear()
        for node in nodes:
            await until_async(shows(node, "disk_full", 0))
        running = await nodes[2].start_run("steps", id="again")
        await asyncio.wait_for(gate.began.wait(), 20)
        disks.update({str(tmp_path / str(n)): Level.LAST for n in range(3)})
        for node in nodes:
            await until_async(shows(node, "disk_full", 3))
        gate.open.set()
        await asyncio.sleep(1)
        assert (await nodes[0].show("again")).status == "running", "nothing more is written"
        disks.clear()
        async with asyncio.timeout(20):
            assert await running.result() == 2
            await until_async(shows(nodes[2], "disk_full", 0))
            await nodes[2].signal("waits", "go", "now")
            assert await waiting.result() == "now"
        await asyncio.gather(*(node.stop() for node in nodes))

    asyncio.run(main())


@pytest.mark.release
def test_a_node_with_a_full_disk_makes_way_for_others_with_room(
    tmp_path: Path, disks: dict[str, Level]
) -> None:
    """It hands over what it leads and stops; the others go on, and it comes back once there is room."""

    async def main() -> None:
        gate = Gate()
        gate.open.set()
        three = Three(gate, tmp_path)
        nodes = await three.start(0, 1, 2)
        leader = (await nodes[0].status()).groups[0].leader
        number = next(n for n, node in enumerate(nodes) if node.id == leader)
        full, rest = nodes[number], [node for node in nodes if node.id != leader]
        disks[str(tmp_path / str(number))] = Level.LAST
        async with asyncio.timeout(20):
            failure = await full.failed()
        assert isinstance(failure, StorageFailed)
        assert "leaves its work to nodes with more space" in str(failure)
        await full.stop()
        assert await rest[0].run("steps", id="meanwhile") == 2
        disks.clear()
        rest += await three.start(number)
        assert (await rest[-1].show("meanwhile")).result == 2
        where = """--where 'id == "meanwhile"'"""
        await follow_on(
            str(failure), "runtime/cluster/node_reports.py: bulk delete", where, node=rest[-1]
        )
        assert await rest[-1].list() == []
        await asyncio.gather(*(node.stop() for node in rest))

    asyncio.run(main())
