"""Two agents that share an id are not taken for one that a release has renamed."""

import asyncio

import pytest
from pydantic_ai import Agent
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from raftoral import UsageError
from raftoral.agents import Durable
from tests.agents.playing import attempt_with

pytestmark = pytest.mark.long


def attempt(parts, calls, *names, down=""):
    """Run these agents in turn, and return their outputs. The model of the agent ``down`` is unreachable."""

    async def ask(name):
        def respond(messages, _info):
            if name == down:
                raise ConnectionError
            is_first = len(messages) == 1
            return ModelResponse([ToolCallPart("look", {}, "c1") if is_first else TextPart(name)])

        async def look() -> None:
            calls.append(name)

        agent = Agent(
            FunctionModel(respond), name=name, tools=[look], capabilities=[Durable(by="prompt")]
        )
        return (await agent.run("review order 7")).output

    async def main():
        with attempt_with(parts):
            return [await ask(name) for name in names]

    return asyncio.run(main())


def test_the_next_attempt_may_start_them_in_another_order():
    parts, calls = {}, []
    with pytest.raises(ConnectionError):
        attempt(parts, calls, "pricing", "legal", down="legal")
    assert attempt(parts, calls, "legal", "pricing") == ["legal", "pricing"]
    assert calls == ["pricing", "legal"]


def test_a_renamed_agent_is_still_held_after_a_failure_of_its_model():
    parts, calls = {}, []
    attempt(parts, calls, "pricing")
    with pytest.raises(ConnectionError):
        attempt(parts, calls, "prices", down="prices")
    with pytest.raises(UsageError, match="If you have renamed it"):
        attempt(parts, calls, "prices")
    assert calls == ["pricing"]
