"""Python versions while nodes are restarted with new code: who may begin which, and who lacks what."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any

import pytest

from raftoral import Compute, Flow, Node, Registry, activity, durable
from tests.harness.bench.processes import free_port

if TYPE_CHECKING:
    from pathlib import Path


@activity("shout")
def shout(text: str) -> str:
    """Return it louder."""
    return text.upper()


@durable("greet")
def greet_1(name: str) -> Flow[str]:
    """Greet."""
    return (yield from Compute("said", shout, name))


@durable("greet", version=2, since=2)
def greet_2(name: str) -> Flow[str]:
    """Greet twice."""
    said = yield from Compute("said", shout, name)
    return f"{said} {said}"


OLD: Any = {"workflows": [greet_1], "activities": [shout]}
NEW: Any = {"workflows": [greet_1, greet_2], "activities": [shout]}


@pytest.mark.long
def test_new_runs_take_new_code_once_a_second_node_has_it(tmp_path: Path) -> None:
    """Three nodes are restarted with version 2, one after the other, as a deployment does it."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]

    def node(number: int, code: Any) -> Node:
        at = addresses[number]
        return Node(
            Registry(**code), data=tmp_path / str(number), listen=at, join=addresses, expect=3
        )

    async def state(asked: Node, wanted: str) -> None:
        async with asyncio.timeout(20):
            while True:
                views = [each for each in await asked.definitions() if each.version == 2]
                if [each.state for each in views] == [wanted]:
                    return
                await asyncio.sleep(0.05)

    async def main() -> None:
        nodes = [node(number, OLD) for number in range(3)]
        async with AsyncExitStack() as stack:
            await asyncio.gather(*(each.start() for each in nodes))
            for each in nodes:
                stack.push_async_callback(each.stop)
            await nodes[0].stop()
            stack.push_async_callback((first := await node(0, NEW).start()).stop)
            await state(first, "draft")
            await asyncio.sleep(1.5)  # It is looked at each second.
            await state(first, "draft")
            assert await first.run("greet", "a") == "A"
            assert await first.run(greet_2.at(2), "a") == "A A", "whoever has the code may take it"
            gaps = {each.id: each.gaps for each in await first.nodes()}
            assert sorted(map(len, gaps.values())) == [0, 1, 1], gaps
            await nodes[1].stop()
            stack.push_async_callback((await node(1, NEW).start()).stop)
            await state(first, "active")
            assert await first.run("greet", "a") == "A A"
            assert await nodes[2].run("greet", "a") == "A", "it starts its own version"
            warnings = [each.text for each in (await first.status()).warnings]
            assert any("greet version 2 is a Python workflow" in each for each in warnings)

    asyncio.run(main())
