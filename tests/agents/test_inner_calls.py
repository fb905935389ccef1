"""What a stored call stands for: its actions on the context, and the calls that it has made itself."""

from __future__ import annotations

import asyncio
import inspect
from dataclasses import dataclass

import pytest
from pydantic_ai import Agent, ApprovalRequired, DeferredToolRequests, RunContext, TextOutput
from pydantic_ai.capabilities import Capability, Hooks
from pydantic_ai.messages import CustomEvent, ToolCallPart

from raftoral import UsageError, current_attempt
from raftoral.agents import Durable
from raftoral.agents.steering import _RecordingContext
from tests.agents.playing import (
    Scripted,
    after_outage,
    attempt_with,
    fail_first,
    is_first,
    output_of,
    play,
)

CHANGE_NOTHING = {
    *("active_capability_ids", "attributed_capability_id", "available_capability_ids"),
    *("available_tool_names", "capability_loaded", "context_window_used", "durability"),
    *("in_durable_context", "instrumentation", "is_tool_available", "last_attempt", "model_id"),
    *("output_tools", "realtime", "remaining_time", "run_error", "tool_name_for_kind", "tools"),
}
RETURN_A_COPY = {"attributed_to", "with_capability_state"}


def test_each_method_of_the_context_is_classified():
    """If a new one changes the run, record it in `_RecordingContext`. Otherwise list it above."""
    members = inspect.getmembers(
        RunContext, lambda each: inspect.isroutine(each) or isinstance(each, property)
    )
    public = {name for name, _ in members if not name.startswith("_")}
    assert public - CHANGE_NOTHING - RETURN_A_COPY - vars(_RecordingContext).keys() == set()


@pytest.mark.skipif(
    not hasattr(RunContext, "unload_capability"), reason="it needs Pydantic AI 2.85"
)
@pytest.mark.parametrize("is_inner", [False, True])
def test_an_unloaded_tool_stays_unloaded(is_inner):
    """The model's second call is refused."""
    paid, payments = [], Capability(id="payments", description="Pays", defer_loading=True)

    @payments.tool
    async def pay(ctx: RunContext):
        paid.append(1)
        ctx.unload_capability("payments", reloadable=False)

    async def load(ctx: RunContext):
        ctx.load_capability("payments")

    async def script(ctx: RunContext):
        await call(ctx, "pay")

    model = Scripted(["load"], ["script" if is_inner else "pay"], after_outage(["pay"]), "done")
    agent = Agent(model, tools=[load, script], capabilities=[Durable(by="prompt"), payments])
    assert (output_of(agent), paid) == ("done", [1])


async def call(ctx, tool, suffix=""):
    """Call a tool from a tool."""
    return await ctx.tool_manager.handle_call(
        ToolCallPart(tool, {}, f"{ctx.tool_call_id}/{tool}{suffix}")
    )


def fail_twice(_messages):
    """Let only the third attempt end."""
    if current_attempt().attempt < 3:
        raise OSError
    return "done"


@dataclass(kw_only=True)
class Paid(CustomEvent):
    """An event of an inner call."""


@pytest.mark.long
@pytest.mark.parametrize("depth", ["script", "nested"])
@pytest.mark.parametrize("is_unfinished", [False, True])
def test_a_stored_call_stands_for_its_inner_calls(depth, is_unfinished, caplog, monkeypatch):
    """Their actions are repeated in their order. Those of a sub-agent inside them are not the turn's."""
    monkeypatch.setattr("raftoral.agents.steering.SIBLING_WAIT_S", 0.05)
    paid, events, hooks = [], [], Hooks()

    @hooks.on.event
    async def listen(_ctx, event):
        if isinstance(event, Paid) and current_attempt().attempt == 3:
            events.append(event.tool_name)

    async def note(ctx: RunContext):
        ctx.enqueue("private")

    async def pay(ctx: RunContext):
        paid.append(1)
        await Agent(
            Scripted(["note"], "noted"), tools=[note], capabilities=[Durable(by="prompt")]
        ).run("note")
        ctx.enqueue("second")
        await ctx.emit(Paid())

    async def script(ctx: RunContext):
        ctx.enqueue("first")
        await call(ctx, "pay")
        ctx.enqueue("third")
        if is_unfinished:
            fail_first()

    async def nested(ctx: RunContext):
        await call(ctx, "script")

    model = Scripted([depth], fail_twice)
    output_of(Agent(model, tools=[pay, script, nested], capabilities=[Durable(by="prompt"), hooks]))
    parts = [part for message in model.requests[-1] for part in message.parts]
    prompts = [part.content for part in parts if part.part_kind == "user-prompt"]
    assert prompts == ["hi", "first", "second", "third"]
    assert (paid, events, caplog.messages) == ([1], ["pay"], [])


def test_an_inner_call_that_failed_counts_as_reached(caplog, monkeypatch):
    """The script has handled its error."""
    monkeypatch.setattr("raftoral.runtime.remembering.FINISH_S", float("inf"))

    async def pay():
        raise OSError

    async def script(ctx: RunContext):
        with pytest.raises(OSError):  # It comes at once, although this call is in progress.
            await call(ctx, "pay")

    agent = Agent(
        Scripted(["script"], after_outage("done")),
        tools=[pay, script],
        capabilities=[Durable(by="prompt")],
    )
    assert (output_of(agent), caplog.messages) == ("done", [])


def test_a_new_call_may_overtake_the_inner_call_of_another():
    """Parallel scripts reach their calls in any order."""
    paid, has_paid = [], asyncio.Event()

    async def pay():
        paid.append(1)

    async def slow(ctx: RunContext):
        if not is_first():
            await has_paid.wait()
        await call(ctx, "pay")
        fail_first()

    async def fast(ctx: RunContext):
        fail_first()
        await call(ctx, "pay")
        has_paid.set()

    agent = Agent(
        Scripted(["slow", "fast"], "done"),
        tools=[pay, slow, fast],
        capabilities=[Durable(by="prompt")],
    )
    assert (output_of(agent), paid) == ("done", [1, 1])


def test_a_script_that_now_makes_another_call_parks():
    """That call would get another idempotency key."""
    parts, suffixes = {}, iter("12")

    async def pay():
        pass

    async def script(ctx: RunContext):
        await call(ctx, "pay", next(suffixes))
        raise OSError

    agent = Agent(
        Scripted(["script"], "done"), tools=[pay, script], capabilities=[Durable(by="prompt")]
    )
    for error in (OSError, UsageError):
        with attempt_with(parts), pytest.raises(error):
            asyncio.run(agent.run("hi"))


@pytest.mark.parametrize("place", ["deferred tool", "output function"])
def test_a_stored_outcome_stands_for_the_calls_of_its_sub_agent(place, caplog):
    """No warning says that they were not reached."""
    paid = []

    async def pay():
        paid.append(1)

    async def finish(text: str) -> str:
        billing = Agent(
            Scripted(["pay"], "paid"),
            name="billing",
            tools=[pay],
            capabilities=[Durable(by="prompt")],
        )
        return (await billing.run(text)).output

    async def delegate():
        await finish("pay")
        raise ApprovalRequired

    model = Scripted(["delegate"] if place == "deferred tool" else "done")
    output_type = [TextOutput(finish), DeferredToolRequests]
    agent = Agent(
        model, tools=[delegate], output_type=output_type, capabilities=[Durable(by="prompt")]
    )

    async def work():
        await agent.run("hi")
        fail_first()

    play(work)
    assert (paid, caplog.messages) == ([1], [])
