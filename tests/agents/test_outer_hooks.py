"""A hook is refused exactly if its place before `Durable` would make it run again."""

import asyncio
import re

import pytest
from pydantic_ai import Agent, TextOutput
from pydantic_ai.capabilities import AbstractCapability, CombinedCapability, Hooks, Instrumentation

from raftoral import UsageError
from raftoral.agents import Durable
from tests.agents.playing import Scripted, attempt_with

CALLS = []


class _Billing(AbstractCapability):
    async def wrap_tool_execute(self, ctx, **arguments):
        return await _around_tool(ctx, **arguments)


async def _around_tool(ctx, *, call, tool_def, args, handler):
    CALLS.append("hook")
    return await handler(args)


async def _after_tool(ctx, *, call, tool_def, args, result):
    CALLS.append("hook")
    return result


async def _around_output(ctx, *, output_context, output, handler):
    CALLS.append("hook")
    return await handler(output)


async def _pay() -> str:
    return "ok"


async def _publish(text: str) -> str:
    return text


def hook_calls(capabilities):
    """Run a new agent with one tool call and an output function."""
    CALLS.clear()
    model, output = Scripted(["_pay"], "done"), TextOutput(_publish)
    agent = Agent(model, name="desk", tools=[_pay], output_type=output, capabilities=capabilities)
    assert asyncio.run(agent.run("go")).output == "done"
    return len(CALLS)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("capabilities", "named"),
    [
        ([_Billing(), Durable(by="prompt")], "_Billing"),
        ([CombinedCapability([_Billing()]).prefix_tools("x"), Durable(by="prompt")], "_Billing"),
        ([lambda _ctx: _Billing(), Durable(by="prompt")], "_Billing"),
        ([Hooks(tool_execute=_around_tool), Durable(by="prompt")], "Hooks(_around_tool)"),
        ([Hooks(output_process=_around_output), Durable(by="prompt")], "Hooks(_around_output)"),
    ],
)
def test_a_hook_that_would_run_again_is_refused(capabilities, named):
    """Before any call, and already in the first attempt, so that it shows in development."""
    words = re.escape(f"agent 'desk' has the capability {named} before `Durable`")
    with (
        attempt_with(parts := {}),
        pytest.raises(UsageError, match=rf"{words}.*List `Durable` first"),
    ):
        hook_calls(capabilities)
    assert not parts


@pytest.mark.sampled
@pytest.mark.parametrize(
    "capabilities",
    [
        [Durable(by="prompt"), _Billing()],
        [Durable(by="prompt"), Hooks(output_process=_around_output)],
        [Instrumentation(), lambda _ctx: Durable(by="prompt"), _Billing()],
        [Hooks(after_tool_execute=_after_tool), Durable(by="prompt")],
    ],
)
def test_any_other_hook_runs_once(capabilities):
    """A later attempt does not call it."""
    parts = {}
    for expected in (1, 0):
        with attempt_with(parts):
            assert hook_calls(capabilities) == expected


def test_nothing_is_refused_outside_an_activity():
    """There are no later attempts."""
    assert hook_calls([_Billing(), Durable(by="prompt")]) == 1
