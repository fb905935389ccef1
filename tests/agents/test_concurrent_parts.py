"""One failure does not discard the parts or the tools that are in progress beside it."""

import asyncio
import runpy

import pytest
from pydantic_ai import Agent

from raftoral import Compute, Flow, Registry, WorkflowFailed, activity, durable, remember
from raftoral.agents import Durable
from raftoral.runtime.remembering import FINISH_S
from raftoral.testing import run
from tests.agents.playing import Scripted, is_first, play
from tests.docs.check import ROOT, blocks_of
from tests.runtime.remote.rig import in_virtual_time
from tests.runtime.virtual_node import virtual_node

pytestmark = pytest.mark.long
BILL = []


@pytest.fixture(autouse=True)
def _empty_bill():
    BILL.clear()


async def refused_once() -> None:
    await asyncio.sleep(0.01)
    if is_first():
        raise ConnectionRefusedError


async def paid(seconds: float = 0.05) -> None:
    BILL.append(seconds)
    await asyncio.sleep(seconds if is_first() else 0)


@activity("embed", retry=True)
async def embed(seconds: float, delay: float) -> None:
    async def other():
        await asyncio.sleep(delay)
        await remember("paid", paid, seconds)

    await asyncio.gather(remember("refused", refused_once), other())


@durable
def index(seconds: float, delay: float = 0, limit: str = "1h", is_read: bool = False) -> Flow[None]:
    step = Compute("embed", embed, seconds, delay).timeout(limit)
    yield from step.best_effort() if is_read else step


REGISTRY = Registry(workflows=[index], activities=[embed])


@pytest.mark.parametrize("delay", [0, 5], ids=["in progress", "after the attempt"])
@in_virtual_time
async def test_a_part_beside_a_failure_is_paid_for_once(delay):
    async with virtual_node(REGISTRY) as node:
        await node.run(index, 10, delay)
    assert BILL == [10]


def test_the_test_world_agrees():
    run(index, 0.05, real=True)
    assert BILL == [0.05]


@pytest.mark.parametrize(("limit", "seconds"), [("1h", FINISH_S + 2), ("5s", 7)])
@in_virtual_time
async def test_the_wait_is_bounded_and_keeps_the_error(limit, seconds):
    """A timeout in place of the refusal would hold the step."""
    async with virtual_node(REGISTRY) as node, asyncio.timeout(seconds):
        await node.run(index, 1_000, 0, limit)
    assert BILL == [1_000] * 2


@in_virtual_time
async def test_a_failure_that_ends_its_step_does_not_wait():
    async with virtual_node(REGISTRY) as node, asyncio.timeout(2):
        with pytest.raises(WorkflowFailed, match="ConnectionRefusedError"):
            await node.run(index, 1_000, 0, "1h", True)


def test_a_tool_beside_a_failing_one_is_paid_for_once():
    model = Scripted(["refused_once", "paid"], "done")
    agent = Agent(
        model, name="desk", capabilities=[Durable(by="prompt")], tools=[refused_once, paid]
    )

    async def work():
        await agent.run("go")

    play(work)
    assert BILL == [0.05]


def test_a_tool_that_another_sdk_cancels_is_paid_for_once(tmp_path):
    """The guide's recipe shields it."""
    recipe = blocks_of(ROOT / "docs/integrate/sdks.md")[0]
    (tmp_path / recipe.title).write_text(recipe.text)
    parts = runpy.run_path(str(tmp_path / recipe.title))["Parts"]

    async def work():
        call = asyncio.create_task(parts().tool(paid)())
        try:
            await refused_once()
            await call
        finally:
            call.cancel()

    play(work)
    assert BILL == [0.05]
