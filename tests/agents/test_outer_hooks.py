"""A hook is named in a warning, once, exactly if its place before `Durable` makes it run again."""

import asyncio

import pytest
from pydantic_ai import Agent, TextOutput
from pydantic_ai.capabilities import AbstractCapability, CombinedCapability, Hooks, Instrumentation

from raftoral import UsageError
from raftoral.agents import Durable, outer_hooks
from raftoral.replay.activity.context import attempt_context
from tests.agents.playing import Scripted, attempt_with


class _Billing(AbstractCapability):
    async def wrap_tool_execute(self, ctx, **arguments):
        return await _around_tool(ctx, **arguments)


async def _around_tool(ctx, *, call, tool_def, args, handler):
    ctx.deps.append("hook")
    return await handler(args)


async def _after_tool(ctx, *, call, tool_def, args, result):
    ctx.deps.append("hook")
    return result


async def _around_output(ctx, *, output_context, output, handler):
    ctx.deps.append("hook")
    return await handler(output)


async def _pay() -> str:
    return "ok"


async def _publish(text: str) -> str:
    return text


def hook_calls(capabilities):
    """Run a new agent with one tool call and an output function."""
    calls = []
    model, output = Scripted(["_pay"], "done"), TextOutput(_publish)
    agent = Agent(model, name="desk", tools=[_pay], output_type=output, capabilities=capabilities)
    assert asyncio.run(agent.run("go", deps=calls)).output == "done"
    return len(calls)


@pytest.fixture(autouse=True)
def _new_process(monkeypatch):
    monkeypatch.setattr(outer_hooks, "_warned", set())


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("capabilities", "named"),
    [
        ([_Billing(), Durable()], "_Billing"),
        ([CombinedCapability([_Billing()]).prefix_tools("x"), Durable()], "_Billing"),
        ([lambda _ctx: _Billing(), Durable()], "_Billing"),
        ([Hooks(tool_execute=_around_tool), Durable()], "Hooks(_around_tool)"),
        ([Hooks(output_process=_around_output), Durable()], "Hooks(_around_output)"),
        ([Durable(), Hooks(output_process=_around_output)], ""),
        ([Instrumentation(), lambda _ctx: Durable(), _Billing()], ""),
        ([Hooks(after_tool_execute=_after_tool), Durable()], ""),
    ],
)
def test_a_hook_that_runs_again_is_named_once(caplog, capabilities, named):
    """Already in the first attempt, so that it shows in development."""
    parts = {}
    for expected in (1, 1 if named else 0):
        with attempt_with(parts):
            assert hook_calls(capabilities) == expected
        assert sum("before Durable()" in each for each in caplog.messages) == bool(named)
    if named:
        assert f"agent 'desk' has the capability {named} before Durable()" in caplog.text
        assert "List Durable() first" in caplog.text


def test_nothing_is_logged_outside_an_activity(caplog):
    """There are no later attempts."""
    assert (hook_calls([_Billing(), Durable()]), caplog.messages) == (1, [])


def test_edition_2_refuses_such_a_hook_before_any_call():
    """The other order works."""
    with attempt_with(parts := {}):
        attempt_context.get().pulse.edition = 2
        with pytest.raises(UsageError, match="_Billing before Durable"):
            hook_calls([_Billing(), Durable()])
        assert not parts
        assert hook_calls([Durable(), _Billing()]) == 1
