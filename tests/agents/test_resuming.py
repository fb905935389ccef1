"""When a later attempt calls the model again, when it parks, and how long it waits."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import dataclass
from itertools import count

import pytest
from pydantic_ai import (
    Agent,
    BinaryContent,
    DeferredToolRequests,
    ModelRetry,
    RunContext,
    Tool,
    ToolReturn,
)
from pydantic_ai.capabilities import (
    AbstractCapability,
    Capability,
    Hooks,
    ModelFallback,
    ProcessHistory,
)
from pydantic_ai.exceptions import CallDeferred, ModelHTTPError, RunCancelled, SkipModelRequest
from pydantic_ai.messages import (
    CapabilityEvent,
    ModelRequest,
    ModelResponse,
    PartEndEvent,
    ToolCallPart,
)
from pydantic_ai.models.fallback import FallbackModel

from raftoral import UsageError, current_attempt, remember
from raftoral.agents import Durable
from raftoral.values.limits import LARGE_BYTES_MAX
from tests.agents.playing import Scripted, fail_first, is_first, play, play_after_verdict, world_of


@dataclass(kw_only=True)
class Audited(CapabilityEvent, namespace="test_resuming", name="audited"):
    """An event that only a capability may emit."""


class Shop:
    """Builds agents with the tool ``refund``, whose idempotency keys are in ``keys``."""

    def __init__(self):
        self.keys = []

    async def refund(self) -> str:
        """Refund the order."""
        self.keys.append(current_attempt().idempotency_key)
        return "refunded"

    def agent(self, model, *, name="desk", tools=(), capabilities=(), **options):
        """Return a durable agent."""
        capabilities = [Durable(by="prompt"), *capabilities]
        return Agent(
            model, name=name, tools=[self.refund, *tools], capabilities=capabilities, **options
        )


@pytest.fixture
def shop():
    """Return a new shop."""
    return Shop()


def twice(first, second=None, **options):
    """Return an activity that runs the agent ``first`` and fails, and then runs ``second`` or the same one."""

    async def work():
        result = await (first if is_first() else second or first).run("go", **options)
        fail_first()
        return str(result.output)

    return work


def parks(match):
    """Expect what the test world does where a node parks the run."""
    return pytest.raises(UsageError, match=f"cannot continue: .*cannot resume agent .*{match}")


def held_by(function):
    """Return the name of the error that holds the step of this activity."""
    world = world_of(function)
    world.run()
    (hold,) = world.holds()
    return hold.error


async def other() -> str:
    """Do something else."""
    return "ok"


CHANGES = {
    "instructions": {"instructions": "Be kind!"},
    "settings": {"model_settings": {"temperature": 1}},
    "tools": {"tools": [other]},
    "history or system prompt": {"system_prompt": "Be kind!"},
    "model": {},
}


# ------------------------------------------------------------------ deploys
@pytest.mark.sampled
@pytest.mark.parametrize("what", CHANGES)
def test_a_change_of_the_request_repeats_no_tool(shop, what):
    """Only the response after the last call is requested again."""
    model = Scripted(["refund"], "done")
    new_model = Scripted(["refund"], "done", name="new") if what == "model" else model
    old, new = shop.agent(model), shop.agent(new_model, **CHANGES[what])
    deployed = [old, new]

    async def work():
        output = (await deployed.pop(0).run("go")).output
        fail_first()
        return output

    assert (play(work), len(shop.keys)) == ("done", 1)
    assert len({*map(id, model.requests + new_model.requests)}) == 3


@pytest.mark.long
def test_a_new_name_starts_the_turn_again(shop):
    """With a verdict, that is the way to accept the repetition."""
    model = Scripted(["refund"], "done")
    renamed = shop.agent(model, name="desk-2", instructions="New.")
    assert play_after_verdict(twice(shop.agent(model), renamed)) == "done"
    assert len({*shop.keys}) == 2


@pytest.mark.long
def test_a_change_after_the_last_finished_tool_asks_again(shop):
    """The steps before it are reused."""
    model = Scripted(["refund"], lambda _: "done" if is_first() else ["other"], "done")

    def instructions(ctx: RunContext):
        return f"attempt {current_attempt().attempt}" if ctx.run_step > 1 else "Be kind."

    assert play(twice(shop.agent(model, instructions=instructions, tools=[other]))) == "done"
    assert (len(shop.keys), len(model.requests)) == (1, 4)


@pytest.mark.long
def test_a_change_whose_response_calls_no_tool_repeats_none(shop):
    """So the turn ends."""
    new = shop.agent(Scripted("sorry", name="new"))
    assert play(twice(shop.agent(Scripted(["refund"], "done")), new)) == "sorry"


@pytest.mark.long
@pytest.mark.parametrize("changed", ["lead", "helper"])
def test_the_finished_tools_of_a_sub_agent_count(shop, changed):
    """Although the tool that delegated has not finished."""

    def instructions(name):
        return lambda: f"attempt {current_attempt().attempt}" if name == changed else "Be kind."

    helper = shop.agent(
        Scripted(["refund"], "done"), name="helper", instructions=instructions("helper")
    )

    async def delegate() -> str:
        await helper.run("go")
        fail_first()
        return "ok"

    lead = shop.agent(
        Scripted(["delegate"], "done"), tools=[delegate], instructions=instructions("lead")
    )
    assert (play(twice(lead)), len(shop.keys)) == ("done", 1)


@pytest.mark.long
@pytest.mark.parametrize("is_remembered", [False, True])
def test_a_history_processor_that_differs_between_attempts_repeats_no_tool(shop, is_remembered):
    """Each request has its own scope for the parts of its hooks."""
    numbers = count()

    async def summarize(messages):
        number = await remember("summary", next, numbers) if is_remembered else next(numbers)
        return [ModelRequest.user_text_prompt(f"summary {number}"), *messages[1:]]

    model = Scripted(["other"], ["refund"], "done")
    work = twice(shop.agent(model, tools=[other], capabilities=[ProcessHistory(summarize)]))
    assert (play(work), len(model.requests)) == ("done", 3 if is_remembered else 4)
    assert len(shop.keys) == 1


@pytest.mark.long
def test_a_hook_that_now_rejects_a_response_repeats_no_tool(shop):
    """The model would call the tools again."""

    def judge(ctx, *, request_context, response):
        if not is_first() and ctx.run_step == 1:
            raise ModelRetry("no")
        return response

    model = Scripted(["refund"], lambda _: "done" if is_first() else ["refund"], "done")
    with parks("refund has started"):
        play(twice(shop.agent(model, capabilities=[Hooks(after_model_request=judge)])))
    assert len(shop.keys) == 1


# ------------------------------------------------------------------ useless responses
@pytest.mark.long
@pytest.mark.parametrize("sibling", ["none", "finished", "in flight"])
def test_a_tool_without_retries_left_repeats_no_sibling(shop, sibling, monkeypatch):
    """Alone, its response is requested again. Otherwise only the tool is called again."""
    monkeypatch.setattr("raftoral.runtime.remembering.FINISH_S", 0.01)

    async def slow() -> str:
        await shop.refund()
        if is_first():
            await asyncio.Event().wait()
        return "ok"

    async def crm() -> str:
        if is_first():
            raise ModelRetry("busy")
        return "noted"

    model = Scripted(
        {"none": [], "finished": ["refund"], "in flight": ["slow"]}[sibling] + ["crm"], "done"
    )
    assert play(twice(shop.agent(model, tools=[slow, Tool(crm, max_retries=0)]))) == "done"
    assert (len({*shop.keys}), len(model.requests)) == ((0, 3) if sibling == "none" else (1, 2))


@pytest.mark.long
def test_a_useless_response_of_a_sub_agent_is_the_only_one_requested_again(shop):
    """Its error passes through the tool of the agent that delegated."""
    inner = Scripted(["refund"], lambda _: ["unknown"] if is_first() else "done")
    helper = shop.agent(inner, name="helper", retries=0)

    async def delegate() -> str:
        return (await helper.run("go")).output

    outer = Scripted(["delegate"], "done")
    assert play(twice(shop.agent(outer, tools=[delegate]))) == "done"
    assert (len(shop.keys), len(outer.requests), len(inner.requests)) == (1, 2, 3)


@pytest.mark.parametrize(("error", "requests"), [(ValueError, 2), (ConnectionError, 1)])
def test_a_response_for_which_a_hook_raises_is_requested_again(shop, error, requests):
    """Unless the hook only failed to reach something."""

    def guard(_ctx, *, request_context, response):
        if is_first():
            raise error
        return response

    model = Scripted("done")
    assert play(twice(shop.agent(model, capabilities=[Hooks(after_model_request=guard)]))) == "done"
    assert len(model.requests) == requests


@pytest.mark.long
def test_a_response_that_a_hook_supplies_is_stored(shop):
    """Its calls keep their ids."""

    def plan(ctx, request_context):
        if ctx.run_step == 1:
            raise SkipModelRequest(ModelResponse([ToolCallPart("refund", {})]))
        return request_context

    model = Scripted("done")
    assert play(twice(shop.agent(model, capabilities=[Hooks(before_model_request=plan)]))) == "done"
    assert (len(shop.keys), len(model.requests)) == (1, 1)


def test_a_stream_that_its_reader_left_is_not_taken_for_a_whole_response(shop):
    """The attempt failed in the middle of it."""
    model = Scripted("a long answer")
    agent = shop.agent(model)

    async def work():
        async with agent.run_stream("go") as stream:
            async for _ in stream.stream_text(debounce_by=None):
                fail_first()
            return await stream.get_output()

    assert (play(work), len(model.requests)) == ("a long answer", 2)


def test_a_stream_is_stored_although_its_reader_fails_on_the_last_event(shop):
    """The provider has sent all of it by then."""

    async def save(_ctx, events):
        async for event in events:
            if isinstance(event, PartEndEvent):
                fail_first()

    model = Scripted("a long answer")
    assert play(twice(shop.agent(model), event_stream_handler=save)) == "a long answer"
    assert len(model.requests) == 1


# ------------------------------------------------------------------ tools that steer the run
@pytest.mark.long
@pytest.mark.parametrize("kind", ["async", "waits", "thread", "hook"])
def test_a_cancellation_by_a_tool_holds_in_the_next_attempt(shop, kind):
    """The check does not run again, and the tool after it never starts."""
    checks = []

    def thread(ctx: RunContext) -> str:
        checks.append(kind)
        if kind != "hook":
            ctx.cancel()
        return "fraud"

    async def screen(ctx: RunContext) -> str:
        thread(ctx)
        if kind == "waits":
            await asyncio.Event().wait()
        return "fraud"

    def after(ctx, *, call, tool_def, args, result):
        if kind == "hook":
            ctx.cancel()
        return result

    tool = Tool(thread if kind == "thread" else screen, name="screen", sequential=True)
    hooks = Hooks(after_tool_execute=after)
    agent = shop.agent(Scripted(["screen", "refund"], "done"), tools=[tool], capabilities=[hooks])
    assert held_by(twice(agent)) == RunCancelled.__name__
    assert (checks, shop.keys) == ([kind], [])


def test_a_rejected_output_of_a_tool_is_rejected_again(shop):
    """The tool has finished, so it does not run again."""

    async def price(ctx: RunContext) -> str:
        await shop.refund()
        await ctx.submit_output("final_result", {"response": "many" if len(shop.keys) == 1 else 42})
        return "ok"

    assert play(twice(shop.agent(Scripted(["price"]), tools=[price], output_type=int))) == "42"
    assert len(shop.keys) == 2


@pytest.mark.long
def test_what_a_hook_did_around_a_tool_is_repeated_for_its_capability(shop):
    """The capability has no id, and each attempt builds its own."""
    seen = []

    class Audit(AbstractCapability):
        async def after_tool_execute(self, ctx, *, call, tool_def, args, result):
            await ctx.emit(Audited())
            return result

        async def on_event(self, ctx, *, event):
            seen.extend([event] * isinstance(event, Audited))

    model = Scripted(["refund"], "done")
    assert play(twice(*(shop.agent(model, capabilities=[Audit()]) for _ in range(2)))) == "done"
    assert (len(seen), len(shop.keys)) == (2, 1)


@pytest.mark.long
def test_a_deferred_call_is_not_started_twice(shop):
    """The tool has handed its work to another system."""

    async def start() -> str:
        await shop.refund()
        raise CallDeferred({"job": 7})

    agent = shop.agent(Scripted(["start"]), tools=[start], output_type=[str, DeferredToolRequests])
    assert "{'job': 7}" in play(twice(agent))
    assert len(shop.keys) == 1


@pytest.mark.long
def test_a_capability_that_the_model_loaded_stays_loaded(shop):
    """With its tools and its instructions."""
    requests = []

    class Loading(Scripted):
        async def request(self, messages, *rest):
            requests.append(messages)
            if len(messages) == 1:
                return ModelResponse([ToolCallPart("load_capability", {"id": "money"})])
            return await super().request(messages, *rest)

    money = Capability(
        id="money",
        description="Money.",
        instructions="Pay.",
        tools=[shop.refund],
        defer_loading=True,
    )
    agent = Agent(
        Loading("", ["refund"], "done"), name="desk", capabilities=[Durable(by="prompt"), money]
    )
    assert (play(twice(agent)), len(shop.keys), len(requests)) == ("done", 1, 3)


@pytest.mark.long
def test_messages_of_parallel_tools_keep_their_order(shop):
    """The first call enqueues last."""

    async def note(ctx: RunContext) -> str:
        if ctx.tool_call_id.endswith("0"):
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        ctx.enqueue(ctx.tool_call_id, priority="when_idle")
        return "ok"

    model = Scripted(
        ["note", "note"], "idle", lambda messages: str([p.content for p in messages[-1].parts])
    )
    assert play(twice(shop.agent(model, tools=[note]))) == "['scripted-1', 'scripted-0']"
    assert len(model.requests) == 3


@pytest.mark.long
@pytest.mark.parametrize("first", ["note", "price"])
def test_a_race_between_a_message_and_an_output_ends_as_it_did(shop, first):
    """An output is refused after a message, whatever the order of the calls in the response."""
    has_acted = asyncio.Event()

    async def act(ctx: RunContext) -> str:
        if ctx.tool_name != first:
            await has_acted.wait()
        if ctx.tool_name == "note":
            ctx.enqueue("wait")
        else:
            await ctx.submit_output(*ctx.output_tools, {"response": "42"})
        has_acted.set()
        return "ok"

    names = sorted(["note", "price"], key=first.__eq__)
    agent = shop.agent(Scripted(names, "done"), tools=[Tool(act, name=name) for name in names])
    seen = []

    async def work():
        result = await agent.run("go")
        seen.append((result.output, [part.content for part in result.all_messages()[2].parts]))
        fail_first()

    play(work)
    assert seen == [seen[0]] * 2


@pytest.mark.parametrize("obstacle", ["returned a ToolReturn", "started work"])
def test_what_cannot_be_stored_works_once_and_then_parks(shop, obstacle):
    """The tool is not called again."""

    async def odd(ctx: RunContext) -> object:
        await shop.refund()
        if obstacle == "started work":
            ctx.in_flight.start(
                asyncio.Event().wait, kind="test", name="wait", id="1", on_end="cancel"
            )
            return "ok"
        return ToolReturn("ok", metadata=threading.Lock())

    agent = shop.agent(Scripted(["odd"], "done"), tools=[odd])

    async def once():
        return (await agent.run("go")).output

    assert play(once) == "done"
    with parks(f"its finished tool odd {obstacle}"):
        play(twice(agent))
    assert len(shop.keys) == 2


@pytest.mark.long
@pytest.mark.parametrize("what", ["result", "response", "stream"])
def test_what_is_too_large_is_done_once(shop, what):
    """The step is held without another attempt."""

    async def draw() -> BinaryContent:
        await shop.refund()
        return BinaryContent(bytes(LARGE_BYTES_MAX * 3 // 4), media_type="image/png")

    model = Scripted(["draw"] if what == "result" else "x" * LARGE_BYTES_MAX)
    agent = shop.agent(model, tools=[draw])

    async def work():
        if what != "stream":
            return (await agent.run("go")).output
        async with agent.run_stream("go") as stream:
            return await stream.get_output()

    assert held_by(work) == "BadResult"
    assert (len(model.requests), len(shop.keys)) == (1, what == "result")


# ------------------------------------------------------------------ errors of the model
def limited(seconds):
    """Return a model that is rate-limited in the first attempt."""

    def respond(_messages):
        if is_first():
            raise ModelHTTPError(429, "limited", headers={"Retry-After": str(seconds)})
        return "done"

    return Scripted(respond, name=f"limited-{seconds}")


@pytest.mark.sampled
@pytest.mark.parametrize("fallback", ["none", "model", "capability"])
def test_the_next_attempt_waits_for_the_provider(shop, fallback):
    """Of several providers, for the one that is ready first."""
    model = FallbackModel(limited(90), limited(30)) if fallback == "model" else limited(30)
    agent = shop.agent(
        model, capabilities=[ModelFallback(limited(90))] * (fallback == "capability")
    )
    world = world_of(twice(agent))
    start = world.clock
    world.run()
    assert (world.result(), world.clock - start) == ("done", 30_000)


def test_a_response_of_a_fallback_that_was_removed_parks(shop):
    """Its stored error would otherwise fail every attempt."""
    spare = ModelFallback(Scripted("spare"))
    with parks("no longer recovers"):
        play(twice(shop.agent(limited(1), capabilities=[spare]), shop.agent(limited(1))))
