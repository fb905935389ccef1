"""A research desk: an agent that searches side by side, asks a colleague, and outlives its process.

`raftoral demo --agent` runs this on three nodes and kills the one that does the work. For an agent of your own,
put a real model in place of `FunctionModel`: `Agent("openai:gpt-5.5", ...)`.
"""

from __future__ import annotations

import os
from typing import Any

import httpx2
from pydantic_ai import Agent, RunContext
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart, ToolReturnPart
from pydantic_ai.models.function import FunctionModel

from raftoral import Compute, Flow, Registry, activity, current_attempt, durable
from raftoral.agents import Durable


async def call(service: str) -> None:
    """Stand for a service that costs money or time; the demo counts the calls outside of the nodes."""
    url = os.environ.get("DESK_SERVICES")
    if url:
        async with httpx2.AsyncClient(timeout=60) as client:
            await client.post(url, content=service)


async def think(messages: list[Any], _info: Any) -> ModelResponse:
    turn = sum(isinstance(message, ModelResponse) for message in messages)
    await call(f"model: desk, request {turn + 1}")
    if turn == 0:
        return ModelResponse(
            [ToolCallPart("search", {"topic": each}) for each in ("rain", "wind", "snow")]
        )
    if turn == 1:
        return ModelResponse([ToolCallPart("colleague", {"question": "is that so?"})])
    parts = [part for message in messages for part in message.parts]
    return ModelResponse(
        [TextPart("; ".join(str(p.content) for p in parts if isinstance(p, ToolReturnPart)))]
    )


async def doubt(_messages: list[Any], _info: Any) -> ModelResponse:
    await call("model: expert, request 1")
    return ModelResponse([TextPart("it is so")])


desk = Agent(FunctionModel(think), name="desk", deps_type=str, capabilities=[Durable(by="deps")])
expert = Agent(
    FunctionModel(doubt), name="expert", deps_type=str, capabilities=[Durable(by="deps")]
)


@desk.tool_plain
async def search(topic: str) -> str:
    await call(f"search: {topic}")
    return f"{topic} is likely"


@desk.tool
async def colleague(ctx: RunContext[str], question: str) -> str:
    return (await expert.run(question, deps=ctx.deps)).output


@activity("desk.ask", idempotent=True)
async def ask(question: str) -> str:
    # Each run has one question, so its id identifies the work.
    return (await desk.run(question, deps=current_attempt().run_id)).output


@durable(version=2)
def research(question: str) -> Flow[str]:
    return (yield from Compute("answer", ask, question))


registry = Registry.of(__name__)
