"""The embedding guide's recipes for overlapping deploys, and for pages without a majority."""

import asyncio

import pytest

from raftoral import Node, Registry, Schedule, Sleep, Unavailable, durable
from tests.docs.check import ROOT, blocks_of
from tests.ports import next_port
from tests.waiting import until_async

pytestmark = pytest.mark.long

(BACKGROUND,) = (
    each.text
    for each in blocks_of(ROOT / "docs/integrate/restarts.md")
    if "tests/docs/test_overlapping.py" in each.said("run by")
)


@durable
def welcome(name: str):
    """Return the name."""
    yield from Sleep("1ms")
    return name


def lifespan_of(recipe, node):
    """Return the lifespan that a recipe defines for a node."""
    names = {"node": node, "welcome": welcome, "FastAPI": object}
    exec(recipe, names)
    return names["lifespan"](None)


def test_the_schedule_of_a_new_workflow_is_put_after_the_takeover(tmp_path):
    """The new process starts beside the old one."""

    async def main():
        old = await Node(data=tmp_path, groups=1).start()
        daily = Schedule("daily", welcome, ["team"], when="0 9 * * *")
        async with Node(Registry.of(daily), data=tmp_path, groups=1) as new:
            assert not await new.schedules()
            await old.stop()
            assert [each.id for each in await until_async(new.schedules)] == ["daily"]

    asyncio.run(main())


def test_a_service_starts_and_stops_without_a_majority_and_works_once_there_is_one(tmp_path):
    """Meanwhile, a call says that the node is starting."""
    addresses = [f"127.0.0.1:{next_port()}" for _ in range(2)]
    first, second = (
        Node(
            Registry.of(welcome),
            data=tmp_path / str(number),
            listen=address,
            join=addresses,
            expect=2,
            groups=1,
        )
        for number, address in enumerate(addresses)
    )

    async def result():
        try:
            return await first.run(welcome, "ann", id="ann")
        except Unavailable:
            return None

    async def main():
        await asyncio.gather(first.start(), second.start())
        await asyncio.gather(first.stop(), second.stop())
        async with lifespan_of(BACKGROUND, first):
            await asyncio.sleep(0)
            with pytest.raises(Unavailable, match="this node is starting"):
                await first.show("ann")
        async with lifespan_of(BACKGROUND, first), second:
            assert await until_async(result) == "ann"

    asyncio.run(main())
