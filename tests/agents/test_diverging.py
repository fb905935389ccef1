"""A later attempt that takes another course repeats no finished tool: it parks, or keeps to the stored course."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from datetime import date
from decimal import Decimal
from itertools import count

import pytest
from pydantic import BaseModel
from pydantic_ai import (
    Agent,
    DeferredToolRequests,
    ModelRetry,
    RunContext,
    TextOutput,
    Tool,
    UnexpectedModelBehavior,
)
from pydantic_ai.capabilities import Hooks
from pydantic_ai.exceptions import ModelHTTPError
from pydantic_ai.usage import RunUsage

from raftoral import UsageError, current_attempt, remember
from raftoral.agents import Durable
from raftoral.values.limits import LARGE_BYTES_MAX
from tests.agents.playing import Scripted, fail_first, is_first, play, world_of

BOUGHT = []


@pytest.fixture(autouse=True)
def _nothing_bought():
    BOUGHT.clear()


async def buy() -> str:
    """Buy something."""
    BOUGHT.append(current_attempt().idempotency_key)
    return "bought"


def durable(name, model, by="prompt", **options):
    """Return a durable agent."""
    return Agent(model, name=name, capabilities=[Durable(by=by)], **options)


def buyer():
    """Return an agent that buys once."""
    return durable("buyer", Scripted(["buy"], "done"), tools=[buy])


def check_parks(work, match):
    """Check that the second attempt parks with one purchase, and that another node does so too."""

    async def failing():
        await work()
        fail_first()

    world = world_of(failing)
    for _ in range(2):
        with pytest.raises(UsageError, match=f"cannot continue: .*cannot resume agent .*{match}"):
            world.run()
        world.crash()
    assert len(BOUGHT) == 1


def down_at_first(_messages):
    """Respond only after the first attempt."""
    if is_first():
        raise ModelHTTPError(503, "down")
    return "urgent"


# ------------------------------------------------------------------ within a turn
@pytest.mark.long
@pytest.mark.parametrize("instructions", ["Old.", "New."])
@pytest.mark.parametrize("is_streamed", [False, True])
def test_a_finished_call_is_not_handed_out_for_approval(instructions, is_streamed):
    """Whether the stored response or a new one makes the call. The next step would execute it."""
    model = Scripted(["buy"], "done")

    async def work():
        agent = durable(
            "desk",
            model,
            instructions="Old." if is_first() else instructions,
            tools=[Tool(buy, requires_approval=not is_first())],
            output_type=[str, DeferredToolRequests],
        )
        if not is_streamed:
            return await agent.run("go")
        async with agent.run_stream("go") as stream:
            return await stream.get_output()

    check_parks(work, "buy has started")


@pytest.mark.long
def test_a_finished_call_that_is_now_rejected_is_not_made_again():
    """Its sibling is still found, and no later request was stored. The hook is outside `Durable`."""

    async def validate(ctx, *, call, tool_def, args, handler):
        if not is_first() and ctx.run_step == 1 and call.tool_name == "buy":
            raise ModelRetry("no")
        return await handler(args)

    async def look() -> str:
        return "ok"

    model = Scripted(["look", "buy"], lambda messages: down_at_first(messages) and ["buy"], "done")
    capabilities = [Hooks(tool_validate=validate), Durable(by="prompt")]
    agent = Agent(model, name="desk", tools=[look, buy], capabilities=capabilities)
    check_parks(lambda: agent.run("go"), "buy has started")


# ------------------------------------------------------------------ between turns


@pytest.mark.long
def test_a_hand_off_keeps_its_task():
    """The output function had not returned, and the model would word the task differently."""
    helper, numbers = buyer(), count()

    async def hand_off(task: str) -> str:
        await helper.run(task)
        fail_first()
        return "ok"

    model = Scripted(lambda _: f"task {next(numbers)}")
    desk = durable("desk", model, output_type=TextOutput(hand_off))

    async def work():
        return (await desk.run("go", instructions=f"{is_first()}")).output

    assert (play(work), len(BOUGHT)) == ("ok", 1)


@pytest.mark.sampled
@pytest.mark.parametrize("shape", ["direct", "in a part", "after a writer"])
@pytest.mark.parametrize("cause", ["deploy", "outage"])
def test_an_agent_repeats_nothing_if_the_one_before_it_could_end_differently(cause, shape):
    """Its prompt derives from that outcome. A response is kept, but an outage is not."""
    helper = buyer()
    writer = durable("writer", Scripted(lambda messages: messages[0].parts[0].content))
    model = Scripted(down_at_first if cause == "outage" else lambda _: f"plan {is_first()}")

    async def execute(plan: str) -> None:
        await helper.run(plan)
        fail_first()

    async def work():
        plan = "default"
        with suppress(ModelHTTPError):
            instructions = f"{cause == 'deploy' and is_first()}"
            plan = (await durable("planner", model).run("go", instructions=instructions)).output
        if shape == "after a writer":
            plan = (await writer.run(plan)).output
        await (remember("execute", execute, plan) if shape == "in a part" else execute(plan))

    if cause == "outage":
        check_parks(work, "has called tools for another prompt")
    else:
        assert (play(work), len(BOUGHT)) == (None, 1)


@pytest.mark.long
@pytest.mark.parametrize("has_triage", [False, True])
def test_other_items_of_a_batch_park_nothing(has_triage):
    """Ann's turn fails at first. Bob's is skipped in the next attempt, and Carl's is new there."""

    def respond(messages):
        if messages[0].parts[0].content == "ann":
            down_at_first(messages)
        return "urgent" if has_triage else ["buy"]

    first = durable("first", Scripted(respond, "done"), "deps", tools=[buy])
    agents = [
        first,
        *[durable("buyer", Scripted(["buy"], "done"), "deps", tools=[buy])] * has_triage,
    ]

    async def work():
        for name in ("ann", "bob" if is_first() else "carl"):
            with suppress(ModelHTTPError):
                for agent in agents:
                    await agent.run(name, deps=name)
        fail_first()

    play(work)
    assert len(BOUGHT) == len({*BOUGHT}) == 3


@pytest.mark.long
@pytest.mark.parametrize(
    ("then", "requests"),
    [("agent", 1), ("agent in handler", 1), ("part", 1), ("raise again", 2), ("other error", 2)],
)
def test_an_unusable_response_stays_if_the_activity_continued_after_it(then, requests):
    """Unless its error fails the attempt after all."""
    model, helper = Scripted("no number"), buyer()
    triage = durable("triage", model, output_type=int, retries=0)

    async def work():
        try:
            await triage.run("go")
        except UnexpectedModelBehavior:
            if then in ("agent in handler", "raise again"):
                await helper.run("default")
                if then == "raise again" and is_first():
                    raise
                fail_first()
        if then in ("agent", "part"):
            await (helper.run("default") if then == "agent" else remember("buy", buy))
        fail_first()

    play(work)
    assert (len(model.requests), len(BOUGHT)) == (requests, then != "other error")


@pytest.mark.long
def test_an_agent_that_was_already_running_keeps_no_unusable_response():
    """It cannot depend on the error."""
    model, has_failed = Scripted("no number"), asyncio.Event()
    triage = durable("triage", model, output_type=int, retries=0)

    async def classify():
        with suppress(UnexpectedModelBehavior):
            await triage.run("go")
        has_failed.set()

    async def wait() -> str:
        await has_failed.wait()
        return "ok"

    async def work():
        await asyncio.gather(
            durable("desk", Scripted(["wait"], "done"), tools=[wait]).run("go"), classify()
        )
        fail_first()

    play(work)
    assert len(model.requests) == 2


# ------------------------------------------------------------------ output functions
class Link(BaseModel):
    """The result of an output function."""

    url: str


def publishing(result, *, mode="run"):
    """Return an activity whose output function buys and returns ``result``, and the outputs that it saw."""
    seen = []

    async def publish(ctx: RunContext) -> object:
        if not ctx.partial_output:
            await buy()
        return result

    agent = durable("desk", Scripted(["final_result"]), output_type=publish)

    async def work():
        if mode == "run":
            seen.append((await agent.run("go")).output)
        else:
            async with agent.run_stream("go") as stream:
                seen.append(await stream.get_output())

    return work, seen


@pytest.mark.parametrize(
    ("result", "mode"),
    [
        ("link", "stream"),
        (None, "run"),
        pytest.param("x" * 300_000, "run", id="large", marks=pytest.mark.long),
        (Link(url="a"), "run"),
        ({1: [Link(url="a"), (Decimal("1.10"), b"\xff")], "days": {date(2026, 1, 1)}}, "run"),
    ],
)
def test_an_output_function_runs_once_and_its_result_keeps_its_classes(result, mode):
    """With a crash after each part, and a failure at the end."""
    work, seen = publishing(result, mode=mode)

    async def failing():
        await work()
        if len(seen) == 1:
            raise OSError

    world = world_of(failing)
    world.settled = lambda _run, event: hasattr(event, "part") and world.crash_soon()
    world.run()
    assert (world.result(), repr(seen), len(BOUGHT)) == (None, repr([result] * 2), 1)


@pytest.mark.long
@pytest.mark.parametrize("result", [threading.Lock(), "x" * LARGE_BYTES_MAX], ids=["lock", "large"])
def test_an_output_that_cannot_be_stored_works_once_and_then_parks(result):
    """The function is not called again."""
    work, seen = publishing(result)
    check_parks(work, "its finished output function returned a")
    assert seen == [result]


def test_the_retry_and_the_usage_of_an_output_function_are_repeated():
    """It rejects the first response, and hands the second off."""
    helper, model, calls, counts = buyer(), Scripted("one", "two"), [], []

    async def hand_off(ctx: RunContext, task: str) -> str:
        calls.append(task)
        if task == "one":
            raise ModelRetry("again")
        return (await helper.run(task, usage=ctx.usage)).output

    async def work():
        usage = RunUsage()
        await durable("desk", model, output_type=TextOutput(hand_off)).run("go", usage=usage)
        counts.append(usage.requests)
        fail_first()

    play(work)
    assert (calls, counts, len(model.requests)) == (["one", "two"], [4, 4], 2)
