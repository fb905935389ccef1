"""The state and the operations of capabilities, with and without `stored_capabilities`."""

from __future__ import annotations

import asyncio
import tempfile
import threading
from collections import Counter, defaultdict
from contextlib import ExitStack
from copy import copy
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, ClassVar

import pytest
from pydantic_ai import Agent, ModelRetry, RunContext, TextOutput, Tool, UserError, capabilities
from pydantic_ai.capabilities import (
    AbstractCapability,
    HandleDeferredToolCalls,
    Hooks,
    durable_operation,
)
from pydantic_ai.exceptions import ModelAPIError, ModelHTTPError
from pydantic_ai.external_events import resolve_external_event
from pydantic_ai.messages import CustomEvent, ModelMessage
from pydantic_ai.models.test import TestModel

import raftoral.agents
from raftoral import Compute, UsageError, activity, current_attempt, durable, remember
from raftoral.agents import Durable
from raftoral.testing import crash_at_every_event
from tests.agents.playing import (
    Scripted,
    after_outage,
    attempt,
    attempt_with,
    fail_first,
    is_first,
    needs_engine,
    output_of,
    play,
)

pytestmark = [needs_engine, pytest.mark.long]
State = getattr(capabilities, "CapabilityState", lambda *_, **__: None)


def stored(**options):
    """Return a `Durable` with the option."""
    return Durable(by="prompt", stored_capabilities=True, **options)


async def nothing():
    """Do nothing, as a tool."""


# ------------------------------------------------------------------ state
@dataclass
class Tally:
    """A state with several kinds of fields."""

    calls: list[str] = field(default_factory=list)
    by_tool: Counter[str] = field(default_factory=Counter)
    groups: defaultdict[str, list[int]] = field(default_factory=lambda: defaultdict(list))
    events: int = 0
    handle: Any = None


@dataclass(kw_only=True)
class Progress(CustomEvent):
    """An event of a tool."""


@dataclass
class Counting(AbstractCapability):
    """Counts calls and events, and adds its final states to ``ends``."""

    ends: list = field(default_factory=list)
    tally: ClassVar = State(Tally)
    seen: ClassVar = State(set)
    notes: ClassVar = State(list[str], tool_access="copy")

    async def before_tool_execute(self, ctx, *, call, tool_def, args):
        """Count the call."""
        tally = self.tally(ctx)
        tally.calls.append(call.tool_name)
        tally.events += 10
        tally.by_tool[call.tool_name] += 1
        tally.groups[call.tool_name].append(ctx.run_step)
        self.seen(ctx).update([call.tool_name])
        return args

    async def before_output_process(self, ctx, *, output_context, output):
        """Count the output."""
        self.tally(ctx).calls.append("output")
        return output

    async def on_event(self, ctx, *, event):
        """Count results and progress."""
        if event.event_kind == "function_tool_result" or isinstance(event, Progress):
            await asyncio.sleep(0.001)
            self.tally(ctx).events += 1

    async def after_run(self, ctx, *, result):
        """Report the states."""
        self.ends.append((self.tally(ctx), self.seen(ctx), self.notes(ctx)))
        return result


@pytest.mark.in_ci("model", "activity")
@pytest.mark.parametrize("failing", ["first", "second", "model", "activity"])
def test_the_state_ends_as_without_the_failure(failing):
    """Hooks, listeners, tools in threads, refusals and the output function each count once."""

    def end_after(failure):
        counting = Counting()

        def fail_at(place):
            if place == failure:
                fail_first()

        async def first(ctx: RunContext):
            await ctx.emit(Progress())
            fail_at("first")

        def second(ctx: RunContext):
            counting.notes(ctx).append("copied")
            fail_at("second")

        async def refusing():
            raise ModelRetry("no")

        def finish(text: str) -> str:
            return text

        model = Scripted(
            ["first", "second"], ["refusing"], lambda _: fail_at("model") or ["second"], "done"
        )
        agent = Agent(
            model,
            tools=[first, second, refusing],
            output_type=TextOutput(finish),
            capabilities=[stored(), counting],
        )

        async def work():
            await agent.run("hi")
            fail_at("activity")

        play(work)
        return counting.ends[-1]

    expected = end_after(None)
    assert expected[0].calls == ["first", "second", "refusing", "second", "output"]
    assert end_after(failing) == expected


@dataclass
class Limit(AbstractCapability):
    """Counts on the copy for its run, which shares ``log`` with all runs."""

    log: list = field(default_factory=list)
    used: int = 0

    async def for_run(self, ctx):
        """Return the copy."""
        return copy(self)

    async def after_tool_execute(self, ctx, *, call, tool_def, args, result):
        """Count the call."""
        self.used += 1
        self.log.append(self.used)


def test_the_scalars_of_a_copy_for_the_run_are_restored():
    """Its other attributes stay shared, and two capabilities of one class stay apart."""
    first, second = Limit(), Limit(used=10)
    model = Scripted(["nothing"], after_outage(["nothing"]), "done")
    output_of(Agent(model, tools=[nothing], capabilities=[stored(), first, second]))
    assert (first.log, second.log) == ([1, 2], [11, 12])


@pytest.mark.warns("`Counting.tally.handle` to a lock that cannot be restored")
def test_a_live_object_draws_a_warning_and_the_other_fields_are_restored():
    """The run continues."""
    counting = Counting()

    async def lock(ctx: RunContext):
        counting.tally(ctx).handle = threading.Lock()

    model = Scripted(["lock"], after_outage("done"))
    output_of(Agent(model, tools=[lock], capabilities=[stored(), counting]))
    tally, *_ = counting.ends[0]
    assert (tally.calls, tally.handle) == (["lock", "output"], None)


def test_a_state_that_no_longer_fits_parks_the_run(monkeypatch):
    """Without the option, it continues."""
    parts, counting = {}, Counting()

    def attempt(first):
        with attempt_with(parts):
            agent = Agent(
                Scripted(["nothing"], "done"), tools=[nothing], capabilities=[first, counting]
            )
            return asyncio.run(agent.run("hi")).output

    attempt(stored())
    monkeypatch.setattr(Counting.seen, "factory", list)
    with pytest.raises(
        UsageError, match=r"`Counting\.seen` no longer fits.*pass `stored_capabilities=False`"
    ):
        attempt(stored())
    assert attempt(Durable(by="prompt", stored_capabilities=False)) == "done"


def test_tools_stay_parallel_without_state():
    """Each waits for the other."""
    barrier = asyncio.Barrier(2)

    async def meet():
        async with asyncio.timeout(30):
            await barrier.wait()

    assert (
        output_of(
            Agent(
                Scripted(["meet", "meet"], "done"), tools=[meet], capabilities=[stored(), Service()]
            )
        )
        == "done"
    )


# ------------------------------------------------------------------ operations
@dataclass
class Service(AbstractCapability):
    """Has operations, and lists their executions in ``done``."""

    id: str | None = "a/service"
    done: list = field(default_factory=list)

    @durable_operation("echo")
    async def echo(self, label: str) -> tuple[str, int]:
        """Return the label and the attempt."""
        self.done.append(label)
        return label, current_attempt().attempt

    @durable_operation("summarize")
    async def summarize(self, messages: list[ModelMessage]) -> None:
        """Take messages, whose timestamps differ in each attempt."""
        self.done.append(len(messages))

    @durable_operation("open")
    async def open(self, ctx: RunContext) -> int:
        """Return the attempt."""
        return current_attempt().attempt

    @durable_operation("notify")
    async def notify(self, ctx: RunContext) -> str:
        """Add a message, and return the idempotency key."""
        self.done.append("notify")
        ctx.enqueue("notice")
        return current_attempt().idempotency_key


def hooks_calling(service):
    """Return hooks that call an operation in each phase of a run."""
    hooks = Hooks()

    @hooks.on.before_run
    async def before_run(ctx):
        await service.echo("start")

    @hooks.on.before_model_request
    async def before_request(ctx, request_context):
        await service.summarize(request_context.messages)
        return request_context

    @hooks.on.before_tool_execute
    async def before_tool(ctx, *, call, tool_def, args):
        await service.echo("guard")
        return args

    @hooks.on.after_run
    async def after_run(ctx, *, result):
        await service.echo("end")
        return result

    return hooks


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("failing", ["tool", "bug in the tool", "model", "activity"])
def test_each_operation_runs_once(failing):
    """An operation that the agent has acted on stays, whatever fails later."""
    service = Service()

    def fail_at(place):
        if place == failing:
            fail_first()

    async def work():
        if failing == "bug in the tool" and is_first():
            raise KeyError
        assert await service.echo("tool") == ("tool", 2 if failing == "bug in the tool" else 1)
        fail_at("tool")

    model = Scripted(["work"], lambda _: fail_at("model") or "done")
    instructions = (lambda: str(datetime.now(UTC))) if failing == "tool" else None
    agent = Agent(
        model,
        tools=[work],
        instructions=instructions,
        capabilities=[stored(), service, hooks_calling(service)],
    )

    async def run():
        await agent.run("hi")
        fail_at("activity")

    play(run)
    assert service.done == ["start", 1, "guard", "tool", 3, "end"]


def test_operations_keep_their_results_in_another_order():
    """They are found by their arguments, and new arguments get a new result."""
    service, results = Service(), []

    async def work():
        labels = ["a", "b", "a"] if is_first() else ["c", "b", "a", "a", "a"]
        results[:] = await asyncio.gather(*map(service.echo, labels))
        fail_first()

    output_of(Agent(Scripted(["work"], "done"), tools=[work], capabilities=[stored(), service]))
    assert results == [("c", 2), ("b", 1), ("a", 1), ("a", 1), ("a", 2)]


class Refusal(Exception):
    """A limit is reached."""


class Busy(Exception):
    """A limit is reached for now."""

    retry_after = 1


@pytest.mark.in_ci("before_run-False-Refusal", "before_model_request-True-Busy")
@pytest.mark.parametrize("error", [Refusal, Busy])
@pytest.mark.parametrize("is_first_listed", [False, True])
@pytest.mark.parametrize(
    "hook", ["before_run", "before_model_request", "after_model_request", "before_tool_execute"]
)
def test_a_reading_that_led_to_an_error_is_forgotten(hook, error, is_first_listed):
    """The operations of another capability stay."""

    async def check(self, ctx, request_context=None, *, response=None, args=None, **_):
        await other.echo(hook)
        if await self.echo("balance") == ("balance", 1):
            raise error
        return response or request_context or args

    other, budget = Service(id="other"), type("Budget", (Service,), {hook: check})()
    listed = [budget, stored(), other] if is_first_listed else [stored(), other, budget]
    model = Scripted(["nothing"], "done") if hook == "before_tool_execute" else Scripted("done")
    assert output_of(Agent(model, tools=[nothing], capabilities=listed), attempts=2) == "done"
    # A rejected response takes all operations of its request with it.
    assert (len(budget.done), len(other.done)) == (2, 1 + (hook == "after_model_request"))


class VendorTimeoutError(Exception):
    """An outage that only the application's class reports."""


@pytest.mark.in_ci(4)
@pytest.mark.parametrize(
    ("caught", "raised", "readings"),
    [
        (KeyError("plan"), Busy, 2),
        (VendorTimeoutError(), Busy, 1),
        (ModelHTTPError(429, "summarizer"), Busy, 1),
        (ConnectionResetError(), Busy, 1),
        (Busy(), Busy, 1),
        (FileNotFoundError(), Busy, 1),
        (KeyError("plan"), Refusal, 2),
        (ModelAPIError("summarizer", "no connection"), Busy, 1),
        (ModelHTTPError(503, "summarizer"), Refusal, 1),
        (ConnectionRefusedError(), Busy, 1),
    ],
)
@pytest.mark.parametrize("is_cause", [False, True])
def test_a_refusal_in_a_handler_forgets_its_reading_unless_an_outage_caused_it(
    caught, raised, readings, is_cause
):
    """No request and no tool is repeated."""

    def fail():
        raise copy(caught)

    async def before_model_request(self, ctx, request_context):
        if ctx.run_step == 2 and await self.echo("balance") and is_first():
            try:
                fail()
            except Exception as error:
                if is_cause:
                    raise raised from error
                raise raised  # noqa: B904
        return request_context

    async def pay():
        budget.done.append("pay")

    budget = type("Budget", (Service,), {"before_model_request": before_model_request})()
    model = Scripted(["pay"], "done")
    assert output_of(Agent(model, tools=[pay], capabilities=[stored(), budget])) == "done"
    assert (budget.done, len(model.requests)) == (["pay", *["balance"] * readings], 2)


def test_an_error_without_a_delay_forgets_no_operation():
    """Its outcome is unknown, so it is no refusal."""

    class Lost(Exception):
        """An API's error, whose class always has the attribute."""

        status_code, retry_after = 503, None

    async def before_model_request(self, ctx, request_context):
        await self.echo("balance")
        if is_first():
            raise Lost
        return request_context

    budget = type("Budget", (Service,), {"before_model_request": before_model_request})()
    assert output_of(Agent(Scripted("done"), capabilities=[stored(), budget])) == "done"
    assert budget.done == ["balance"]


@pytest.mark.parametrize("failing", ["tool", "model"])
def test_the_message_of_an_operation_arrives_once(failing):
    """The stored call has it, whether it ran the operation or found it stored."""
    service = Service()

    async def work(ctx: RunContext):
        await service.notify(ctx)
        if failing == "tool":
            fail_first()

    def fail_twice(_messages):
        if current_attempt().attempt < 3:
            raise OSError
        return "done"

    model = Scripted(["work"], fail_twice)
    output_of(Agent(model, tools=[work], capabilities=[stored(), service]))
    assert (service.done, str(model.requests[-1]).count("notice")) == (["notify"], 1)


def test_no_part_comes_between_a_tool_and_its_result():
    """A node that stops would end the attempt there, and the next one would repeat the tool."""
    parts = {}

    class Audit(Service):
        async def after_tool_execute(self, ctx, *, call, tool_def, args, result):
            return await self.echo("audit")

    audit = Audit()
    agent = Agent(Scripted(["nothing"], "done"), tools=[nothing], capabilities=[stored(), audit])
    for _ in range(2):
        with attempt_with(parts):
            asyncio.run(agent.run("hi"))
    assert (audit.done, [each for each in parts if "~operation" in each]) == (["audit"], [])


def test_a_repeated_tool_repeats_its_operations():
    """A crash undoes their work."""
    service = Service()

    async def download():
        await service.echo("file")

    model = Scripted(["download"], after_outage("done"))
    output_of(
        Agent(model, tools=[download], capabilities=[stored(repeated_tools="download"), service])
    )
    assert service.done == ["file", "file"]


def test_an_approval_with_a_token_is_requested_once():
    """Neither a bug in the tool nor an outage asks again."""
    tokens = []

    async def ask(_ctx, requests, token):
        tokens.append(token)
        decision = requests.build_results(approve_all=True)
        asyncio.get_running_loop().call_soon(resolve_external_event, token, decision)

    async def pay():
        if is_first():
            raise KeyError

    def fail_twice(_messages):
        if current_attempt().attempt < 3:
            raise OSError
        return "done"

    tools = [Tool(pay, requires_approval=True)]
    agent = Agent(
        Scripted(["pay"], fail_twice),
        tools=tools,
        capabilities=[stored(), HandleDeferredToolCalls(ask)],
    )
    assert (output_of(agent), len(tokens)) == ("done", 1)


def test_turns_keep_their_first_operations_in_another_order():
    """The operations before the first request belong to the turn's id."""
    service, attempts = Service(), {}

    class Starting(AbstractCapability):
        async def wrap_run(self, ctx, *, handler):
            attempts[ctx.prompt] = await service.open(ctx)
            return await handler()

    agent = Agent(Scripted("done"), capabilities=[Starting(), stored(), service])

    async def work():
        for customer in ["ann"] if is_first() else ["bob", "ann"]:
            await agent.run(customer)
        fail_first()

    play(work)
    assert attempts == {"ann": 1, "bob": 2}


def test_ids_are_stable_and_distinct():
    """Each run, part and agent has its own."""
    ids = defaultdict(list)
    agents = [Agent(TestModel(), name=name, capabilities=[stored()]) for name in "ab"]

    async def ask(agent, prompt="hi"):
        result = await agent.run(prompt)
        ids[current_attempt().attempt] += [result.run_id, result.conversation_id]

    async def in_part():
        await ask(agents[0])
        fail_first()

    async def work():
        for agent in agents:
            await ask(agent)
        await ask(agents[0], "again")
        await remember("part", in_part)

    play(work)
    assert (ids[1], len({*ids[1]})) == (ids[2], 8)


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("given", ["run", "override", "name", "capability"])
def test_a_run_may_bring_its_model_or_the_option(given):
    """Operations are stored all the same."""
    service = Service()
    listed = [service, hooks_calling(service)]
    agent = Agent(
        Scripted("default"), capabilities=listed if given == "capability" else [stored(), *listed]
    )
    options = {
        "run": {"model": TestModel()},
        "name": {"model": "test"},
        "capability": {"capabilities": [stored()]},
    }

    async def work():
        with agent.override(model=TestModel()) if given == "override" else ExitStack():
            await agent.run("hi", **options.get(given, {}))
        fail_first()

    play(work)
    assert service.done == ["start", 1, "end"]


def test_outside_an_activity_the_option_does_nothing():
    """Operations run, and ids are new."""
    summaries = []

    class Plain(Service):
        async def before_run(self, ctx):
            await self.summarize([])

    agent = Agent(TestModel(), capabilities=[stored(), Plain(done=summaries), Counting()])
    assert (len({asyncio.run(agent.run("hi")).run_id for _ in range(2)}), summaries) == (2, [0, 0])


@pytest.mark.in_ci("tool-True", "model-False")
@pytest.mark.parametrize("is_added", [False, True])
@pytest.mark.parametrize("failing", ["tool", "model"])
def test_a_release_may_add_or_remove_the_option(is_added, failing):
    """No finished tool is repeated, and an unfinished one keeps its key, also in an operation."""
    paid, keys = [], set()

    async def pay():
        paid.append(1)

    async def book(ctx: RunContext):
        keys.add(await service.notify(ctx))
        if failing == "tool":
            fail_first()

    service = Service()
    model = Scripted(["pay", "book"], after_outage(["nothing"]), "done")

    async def work():
        first = Durable(
            by="prompt", stored_capabilities=is_first() != is_added
        )  # raftoral: allow RPY38 because both are tested
        listed = [first, service, hooks_calling(service), Counting()]
        return (
            await Agent(model, tools=[pay, book, nothing], capabilities=listed).run("hi")
        ).output

    assert (play(work), paid, len(keys)) == ("done", [1], 1)


def test_operations_that_the_engine_cannot_store_are_refused():
    """They would otherwise be repeated in silence."""
    service = Service()
    agent = Agent(TestModel())
    with attempt_with({}), pytest.raises(UserError, match="did not bind: Service"):
        asyncio.run(agent.run("hi", capabilities=[stored(), service, hooks_calling(service)]))


def test_the_option_is_checked(monkeypatch):
    """It is a bool, and needs a recent release."""
    with pytest.raises(UsageError, match="True or False, not a list"):
        Durable(stored_capabilities=["budget"])
    monkeypatch.setattr(raftoral.agents, "_sdk_version", "2.82.0")
    with pytest.raises(UsageError, match=r"needs Pydantic AI 2\.85"):
        stored()


# ------------------------------------------------------------------ without the option
def test_an_agent_that_would_lose_something_must_state_the_option():
    """It is refused before its first request."""

    class Rebuilt(AbstractCapability):
        requests: ClassVar = State(list)

    harmless = [Rebuilt(), HandleDeferredToolCalls(lambda _ctx, _requests: None)]
    agent = Agent(
        Scripted("done"),
        name="loser",
        capabilities=[Durable(by="prompt"), Counting(), Service(), *harmless],
    )
    with pytest.raises(UsageError, match=r"Counting \(state\), Service \(durable operations\)\. "):
        attempt({}, agent.run("hi"))


def test_the_option_accepts_the_loss(caplog):
    """The state may be only a cache."""
    listed = [Durable(by="prompt", stored_capabilities=False), Counting()]
    assert (output_of(Agent(Scripted("done"), capabilities=listed)), caplog.messages) == (
        "done",
        [],
    )


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("is_stored", [False, True])
def test_crashes_repeat_no_part(is_stored):
    """That holds with the option on and off."""
    service = Service()
    listed = [Durable(by="prompt", stored_capabilities=is_stored), service, hooks_calling(service)]
    agent = Agent(TestModel(), tools=[nothing], capabilities=listed)

    @activity("ask", idempotent=True)
    async def ask() -> str:
        return (await agent.run("hi")).output

    @durable
    def ticket():
        return (yield from Compute("ask", ask))

    crash_at_every_event(ticket, real=True)


@pytest.mark.parametrize("program", ["no id", "operations per run", "model per run", "override"])
def test_without_the_option_nothing_is_refused(program):
    """An engine would refuse these."""
    first = Durable(by="prompt", stored_capabilities=False)
    service = Service(id=None if program == "no id" else "service")
    listed = [service, hooks_calling(service)]
    model = Scripted(["nothing"], after_outage("done"))
    is_own = program in ("no id", "model per run")
    agent = Agent(
        None if program == "model per run" else model,
        tools=[nothing],
        capabilities=[first, *listed] if is_own else [first],
    )
    options = {"operations per run": {"capabilities": listed}, "model per run": {"model": model}}
    with agent.override(capabilities=[first, *listed]) if program == "override" else ExitStack():
        assert output_of(agent, **options.get(program, {})) == "done"
    assert service.done == ["start", 1, "guard", 3, "start", 1, 3, "end"]


def test_without_the_option_a_state_may_name_a_temporary_folder():
    """Each attempt creates its own."""

    class Scratch(AbstractCapability):
        folders: ClassVar = State(list)

        async def before_tool_execute(self, ctx, *, call, tool_def, args):
            if not self.folders(ctx):
                self.folders(ctx).append(cleanup.enter_context(tempfile.TemporaryDirectory()))
            await asyncio.to_thread(Path(self.folders(ctx)[0], "log").touch)
            return args

    first, cleanup = (
        Durable(by="prompt", stored_capabilities=False),
        ExitStack(),
    )
    agent = Agent(
        Scripted(["nothing"], after_outage(["nothing"]), "done"),
        tools=[nothing],
        capabilities=[first, Scratch()],
    )

    async def work():
        with cleanup:
            return (await agent.run("hi")).output

    assert play(work) == "done"
