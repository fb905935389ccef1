"""An agent that a release has renamed does not repeat its tools unasked."""

import asyncio

import pytest
from pydantic_ai import Agent

from raftoral import UsageError, current_attempt
from raftoral.agents import Durable
from tests.agents.playing import attempt_with

pytestmark = pytest.mark.long


def attempt(parts, calls, *names):
    """Run agents that each call a tool for one id. Return the attempt's doubt."""

    async def pay() -> str:
        calls.append(current_attempt().idempotency_key)
        return "paid"

    async def main():
        with attempt_with(parts):
            try:
                for name in names:
                    agent = Agent("test", name=name, tools=[pay], capabilities=[Durable(by="deps")])
                    await agent.run("pay", deps="order-1")
            except UsageError:
                return current_attempt().memory.doubt
        return ""

    return asyncio.run(main())


@pytest.mark.parametrize(("name", "count"), [("desk", 1), ("counter", 2)])
def test_another_name_holds_the_step_until_a_verdict(name, count):
    """After it, the restored name continues its turn, and the new one starts again."""
    parts, calls = {}, []
    attempt(parts, calls, "desk")
    assert "agent 'desk' has called tools" in attempt(parts, calls, "counter")
    assert len(calls) == 1
    assert (attempt(parts, calls, name), len(calls)) == ("", count)


def test_a_second_agent_may_follow_one_that_was_continued():
    parts, calls = {}, []
    attempt(parts, calls, "desk")
    assert (attempt(parts, calls, "desk", "auditor"), len(calls)) == ("", 2)
