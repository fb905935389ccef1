"""What an agent stores: results keep their meaning, and people can read them."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from pydantic_ai import Agent, ModelRetry, RunContext, ToolReturn
from pydantic_ai.messages import ModelMessage

from raftoral import Compute, Registry, UsageError, activity, durable, remember
from raftoral.agents import Durable
from raftoral.replay.display.describe import describe
from raftoral.replay.display.notation import PYTHON
from raftoral.replay.history import Remembered
from tests.advice.following import follow_on
from tests.agents import old_agent
from tests.agents.playing import Scripted, attempt_with, fail_first, play
from tests.agents.random_agents import IMAGE, VALUES, transcript
from tests.runtime.virtual_node import virtual_node
from tests.virtual import in_virtual_time

OLD = json.loads(
    Path(__file__).with_name("parts_of_0_4.json").read_text(),
    object_hook=lambda each: each["bytes"].encode() if "bytes" in each else each,
)


def test_a_turn_without_by_is_recognized():
    """It makes no request, and calls no tool. The advised command gives its step a result."""
    done = []
    with attempt_with(dict(OLD["parts"])), pytest.raises(UsageError, match="had no `by`") as caught:
        asyncio.run(old_agent.build(done).run("Refund."))
    assert done == []

    @activity("stored.refund")
    async def refund() -> int:
        raise caught.value

    @durable
    def refunding():
        return (yield from Compute("agent", refund))

    @in_virtual_time
    async def resolve():
        async with virtual_node(Registry.of(refunding, refund)) as node:
            await node.start(refunding, id="r")
            await asyncio.sleep(1)
            said, verdict = str(caught.value), "r agent --result 3"
            await follow_on(said, "agents/keyed/matching.py: resolve", verdict, node=node)
            assert (await node.reaches("r", "completed")).result == 3

    resolve()


@pytest.mark.long
@pytest.mark.parametrize(
    "value", [*VALUES, set(), {1: float("inf")}, 2**70], ids=lambda each: f"{each!r:.20}"
)
def test_the_model_reads_a_stored_result_as_the_tool_returned_it(value):
    """In the first attempt, and in the next."""

    async def fetch_once():
        model = Scripted(["fetch"], "done")
        agent = Agent(model, name="desk", capabilities=[Durable(by="prompt")])
        agent.tool_plain(name="fetch")(lambda: value)
        seen.append(transcript((await agent.run("go")).all_messages()))

    async def work():
        await fetch_once()
        fail_first()

    seen = []
    asyncio.run(fetch_once())
    play(work)
    assert seen == [seen[0]] * 3


def test_a_history_with_the_images_of_tools_can_be_stored():
    """Reading JSON would make them instances of a subclass that messages do not declare."""
    agent = Agent(
        Scripted(["draw", "plot"], "done"), name="desk", capabilities=[Durable(by="prompt")]
    )

    @agent.tool
    async def draw(ctx: RunContext) -> ToolReturn:
        ctx.enqueue("see", IMAGE)
        return ToolReturn("a lamp", content=[IMAGE])

    @agent.tool_plain
    async def plot() -> object:
        return IMAGE

    async def converse() -> list[ModelMessage]:
        messages = (await agent.run("go")).all_messages()
        assert "BinaryImage" not in repr(messages)
        fail_first()
        return messages

    async def work():
        return repr(await remember("history", converse)).count("image/png")

    assert play(work) == 3


def test_parts_read_as_a_transcript():
    """Those of release 0.4.0 too. Files are not spelled out, and other parts are shown as values."""
    agent = Agent(
        Scripted(["draw", "busy"], "größer\x1b"), name="desk", capabilities=[Durable(by="prompt")]
    )

    @agent.tool_plain(sequential=True)
    async def draw() -> object:
        return {"lamp": IMAGE}

    @agent.tool_plain
    async def busy() -> str:
        raise ModelRetry("later")

    def lines(parts):
        events = (
            Remembered("ask", name, 0, value) for name, value in parts.items() if "/~" not in name
        )
        return [describe(each, PYTHON).removeprefix("Remembered ask ") for each in events]

    with attempt_with(parts := {}):
        asyncio.run(agent.run("go"))
    assert lines(parts) == [
        "desk/request-1 = draw(); busy()",
        'desk/request-1/draw = {"lamp": "<image/png, 2 bytes>"}',
        "desk/request-1/busy = ModelRetry: later",
        'desk/request-2 = "größer\\u001b"',
    ]
    assert 'desk/request-1/look = {"order": 1}' in lines(OLD["parts"])
    request = next(each for each in parts if "/request-1" in each)
    own = {f"{request}/mine": ["no JSON", {}], "page": "x" * 200}
    assert lines(own) == ["desk/request-1/mine = ['no JSON', {}]", f"page = '{'x' * 200}'"]
