"""`RunAgent`: an agent waits for people and for steps, and neither a wait nor a release repeats a request or a tool."""

import asyncio
import inspect
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated, Any
from uuid import UUID, uuid4

import pytest
from pydantic import AfterValidator, BaseModel, Field
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    CallDeferred,
    DeferredToolRequests,
    DeferredToolResults,
    RunContext,
    Tool,
)
from pydantic_ai.messages import ModelRequest, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from raftoral import (
    RESULT,
    Approval,
    Compute,
    Decision,
    Parallel,
    Registry,
    Saga,
    Sleep,
    UsageError,
    activity,
    current_attempt,
    durable,
    remember,
)
from raftoral.agents import Durable, RunAgent
from raftoral.replay.display.describe import describe
from raftoral.replay.display.notation import PYTHON
from raftoral.replay.rules import RELEASE_1_2
from raftoral.testing import World, crash_at_every_event
from tests.agents.playing import Scripted, attempt_with, fail_first, needs_engine, play

YES = Decision(True)


def read_out(messages):
    """Respond with the results of the last calls."""
    return " ".join(str(each.content) for each in messages[-1].parts)


class Desk:
    """A world whose agent calls tools by ``script``. A test changes `tools` and `prompt` as a release would."""

    def __init__(self, *script, **options):
        self.model, self.paid, self.prompt = Scripted(*script, read_out), [], "go"
        self.tools = [Tool(self.pay, requires_approval=True), self.look]
        self.capability = Durable(by="deps", **options)
        self.deps, self.options = 1, {}

    async def pay(self, cents: int = 5) -> str:
        """Pay under the key of the call."""
        self.paid.append((cents, current_attempt().idempotency_key))
        return "paid"

    async def look(self) -> str:
        """Need no approval."""
        self.paid.append("look")
        return "seen"

    async def work(self):
        """Run the agent."""
        agent = Agent(self.model, name="desk", tools=self.tools, capabilities=[self.capability])
        return (await agent.run(self.prompt, deps=self.deps, **self.options)).output

    def start(self, wrap=RunAgent, activities=()):
        """Start a run of the effect that ``wrap`` makes of the step, and return its world."""

        @activity("work", idempotent=True)
        async def work() -> str:
            return await self.work()

        @durable
        def w():
            return (yield from wrap(Compute("work", work)))

        self.world = World(Registry(workflows=[w], activities=[work, *activities]), real=True)
        self.world.start("w")
        self.world.run(until=self.world.approvals)
        return self.world

    def decide(self, decision=YES):
        """Decide all open approvals, and continue."""
        for each in self.world.approvals():
            self.world.decide(each.id, decision)
        self.world.run(until=self.world.approvals)


@pytest.mark.parametrize("stored", [None, pytest.param(True, marks=needs_engine)])
@pytest.mark.parametrize("has_crashes", [False, True])
def test_each_request_and_tool_happens_once_through_two_waits(has_crashes, stored):
    """A release edits the prompt during each wait."""
    desk = Desk(["look", "pay"], ["pay"], stored_capabilities=stored)
    world = desk.start()
    world.settled = lambda _run, _event: has_crashes and world.crash_soon()
    for prompt in ("new", "newer"):
        (asked,) = world.approvals()
        assert asked.request == {
            "agent": "desk",
            "tool": "pay",
            "args": {"cents": 5},
            "metadata": {},
        }
        desk.prompt = prompt
        desk.decide()
    assert (world.result(), len(desk.model.requests)) == ("paid", 3)
    assert len(desk.paid) == len({*desk.paid}) == 3


def test_a_wait_reads_as_a_wait():
    """The history shows no failure."""
    lines = [describe(each, PYTHON) for each in Desk(["pay"]).start().events()]
    assert any(each.endswith("waits for pay") for each in lines)
    assert not any("AgentWaits" in each or "fail" in each.lower() for each in lines)


@pytest.mark.parametrize("is_branch", [False, True])
def test_a_wait_has_the_line_of_the_workflow(is_branch):
    """So does that of an agent which is a whole branch."""
    world = Desk(["pay"]).start(
        lambda step: Parallel("all", agent=RunAgent(step)) if is_branch else RunAgent(step)
    )
    lines, first = inspect.getsourcelines(Desk.start)
    line = next(n for n, text in enumerate(lines, first) if "yield from" in text)
    (waits,) = world.waits(notation=PYTHON)
    assert f"line {line})" in waits


def test_an_edit_during_a_wait_is_no_reason_to_warn(caplog):
    """Other deps still suggest that the id names other work."""
    desk = Desk(["pay"], ["pay"])
    desk.start()
    desk.prompt, desk.options = "new", {"instructions": "Be brief."}
    desk.decide()
    assert "differ" not in caplog.text
    desk.options = {"user_id": "eve"}
    desk.decide()
    assert "differ: user_id." in caplog.text


def test_an_answer_to_another_agent_does_not_silence_the_warning(caplog):
    """The second agent of the step gets another prompt under the same id."""
    desk, prompts = Desk(["pay"]), ["ticket A", "ticket B"]
    pay, model = desk.work, Scripted(["look"], read_out)

    async def work():
        await pay()
        agent = Agent(model, name="mailer", tools=[desk.look], capabilities=[Durable(by="deps")])
        await agent.run(prompts.pop(0), deps=7)
        if prompts:
            raise ConnectionResetError
        return "sent"

    desk.work = work
    desk.start()
    desk.decide()
    assert "differ: messages" in caplog.text


def test_an_agent_that_asks_nothing_counts_as_yielded(caplog):
    """The scheduler sees only its step."""
    assert Desk(["look"]).start().result()
    assert "never yielded" not in caplog.text


def test_the_model_reads_a_denial_and_a_timeout():
    """The tool does not run."""
    desk = Desk(["pay"])
    world = desk.start()
    desk.decide(Decision(False, "No receipt."))
    assert world.result() == "The call was denied, and was not executed. No receipt."
    world = desk.start(
        lambda step: RunAgent(step, approve=lambda call: Approval("a", call).timeout("1d"))
    )
    world.run()
    assert (world.result().startswith("Nobody approved"), desk.paid) == (True, [])


def test_calls_of_one_response_are_decided_separately():
    """Both are in the inbox at once."""
    desk = Desk(["pay", "pay"])
    world = desk.start()
    world.run(until=lambda: len(world.approvals()) == 2)
    first, second = world.approvals()
    world.decide(second.id, YES)
    world.decide(first.id, Decision(False))
    world.run()
    assert (world.result(), len(desk.paid)) == (
        "The call was denied, and was not executed. paid",
        1,
    )


def test_a_tool_asks_only_above_its_limit():
    """Its metadata reaches the approver."""
    desk = Desk(["pay"])

    async def pay(ctx: RunContext) -> str:
        if not ctx.tool_call_approved:
            raise ApprovalRequired(metadata={"limit": 3})
        return await desk.pay()

    desk.tools = [pay]
    world = desk.start()
    assert world.approvals()[0].request["metadata"] == {"limit": 3}
    desk.decide()
    assert (world.result(), len(desk.paid)) == ("paid", 1)


def delegating(**options):
    """Return a desk whose tool runs a sub-agent that needs approval."""
    desk = Desk(["look", "delegate"])
    helper = Agent(
        Scripted(["pay"], read_out),
        name="helper",
        tools=desk.tools,
        capabilities=[Durable(by="deps")],
        **options,
    )

    async def delegate() -> str:
        return str((await helper.run("pay", deps=1)).output)

    desk.tools = [desk.look, delegate]
    return desk


def test_a_sub_agent_asks_too():
    """The sibling of the tool that delegates runs once."""
    desk = delegating()
    world = desk.start()
    assert world.approvals()[0].request["agent"] == "helper"
    desk.decide()
    assert (world.result(), len(desk.paid)) == ("seen paid", 2)


def test_without_run_agent_a_sub_agents_request_parks():
    """The run would complete unpaid."""
    with pytest.raises(UsageError, match="nobody would be asked"):
        delegating(output_type=[str, DeferredToolRequests]).start(lambda step: step)


def test_a_caught_wait_parks():
    """The fallback's result is not recorded."""
    desk = Desk(["pay"])
    work = desk.work

    async def forgiving():
        with suppress(BaseException):
            return await work()
        return "fallback"

    desk.work = forgiving
    with pytest.raises(UsageError, match="has caught `AgentWaits`"):
        desk.start()


@pytest.mark.parametrize(("decision", "paid"), [(YES, [5]), (Decision(False), [])])
def test_the_tool_gets_what_was_approved_and_a_denial_outlasts_the_rule(decision, paid):
    """The release changes a default, and needs no approval any more."""
    desk = Desk(["pay"])
    desk.start()

    async def pay(cents: int = 900) -> str:
        return await desk.pay(cents)

    desk.tools = [pay]
    desk.decide(decision)
    assert [cents for cents, _ in desk.paid] == paid


def test_a_renamed_tool_parks_until_it_is_back():
    """The model must not read that an approved call does not exist."""
    desk = Desk(["pay"])
    world, tools = desk.start(), desk.tools
    desk.tools = [Tool(desk.pay, name="repay", requires_approval=True)]
    with pytest.raises(UsageError, match="is decided, but its tool is now gone"):
        desk.decide()
    desk.tools = tools
    world.crash()
    world.run()
    assert (world.result(), len(desk.paid)) == ("paid", 1)


@pytest.mark.parametrize("needs_approval", [False, True])
def test_a_saga_undoes_a_tool_that_is_a_step(needs_approval):
    """The run is cancelled after the model has read the result."""
    desk, bank = Desk(["pay"]), []

    @activity("send", idempotent=True)
    async def send(cents: int) -> str:
        bank.append(cents)
        return "payment"

    @activity("reclaim", idempotent=True)
    async def reclaim(payment: str) -> None:
        bank.append(payment)

    async def defer(cents: int = 5) -> str:
        raise CallDeferred

    def pay(cents: int):
        return (yield from Compute("send", send, cents).compensate(reclaim, RESULT))

    def flow(step):
        bank.append((yield from RunAgent(step, tools={"pay": pay})))
        yield from Approval("end", None)

    desk.tools = [Tool(defer, name="pay", requires_approval=needs_approval)]
    world = desk.start(lambda step: Saga(flow(step)), [send, reclaim])
    if needs_approval:
        desk.decide()
    assert bank == [5, "payment"]
    bank.clear()
    world.cancel("run")
    world.run()
    assert bank == ["payment"]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda _: Sleep("1s"), "takes a step with a name"),
        (lambda _: Compute("a", activity("plain")(lambda: None)), "must be `idempotent`"),
        (lambda step: step.compensate("undo"), "cannot have a compensation"),
    ],
)
def test_a_step_that_cannot_wait_is_refused(change, message):
    """Each refusal names the way on."""
    with pytest.raises(UsageError, match=message):
        RunAgent(change(Compute("a", activity("safe", idempotent=True)(lambda: None))))


def test_a_large_argument_reaches_the_approver_and_the_tool_whole():
    """Past the limit, the run parks until a release makes the model send less."""
    desk, text, sent = Desk(), "ü" * 130_000, []

    async def mail(body: str) -> None:
        sent.append(body)

    def respond(messages, _info):
        return ModelResponse(
            [TextPart("ok") if sent else ToolCallPart("mail", {"body": text}, "m")]
        )

    desk.model, desk.tools = FunctionModel(respond), [Tool(mail, requires_approval=True)]
    with pytest.raises(UsageError, match="more than 250,000 bytes"):
        desk.start()
    world, text, desk.prompt = desk.world, text[:120_000], "be brief"
    world.crash()
    world.run(until=world.approvals)
    assert world.approvals()[0].request["args"] == {"body": text}
    desk.decide()
    assert (world.result(), sent) == ("ok", [text])


def test_a_step_from_before_by_waits_for_a_verdict():
    """Although it is idempotent. Its stored turn has the name that 1.2.0 gave it."""
    desk = Desk(["look"])
    work = desk.work

    async def upgraded():
        await remember("desk-QYoAvUJ7zQKCV4yyPuBL_g/request-1-abc", str)
        fail_first()
        with suppress(UsageError):
            return await work()
        return "fallback"

    desk.work = upgraded
    world = desk.start(lambda step: step.retry(5))
    (held,) = world.holds()
    assert (held.error, held.in_doubt) == ("AgentNeedsVerdict", True)
    world.resolve("run", "work", "done", result="checked")
    world.run()
    assert (world.result(), desk.paid, desk.model.requests) == ("checked", [], [])


def test_a_wait_starts_no_handler():
    """Also in a task group."""
    desk = Desk(["pay"])
    work = desk.work

    async def careful():
        try:
            async with asyncio.TaskGroup() as group:
                task = group.create_task(work())
        except Exception:
            desk.paid.append("released")
            raise
        return task.result()

    desk.work = careful
    world = desk.start()
    desk.decide()
    assert (world.result(), len(desk.paid)) == ("paid", 1)


def test_a_sub_agents_question_hides_no_other():
    """One response makes both calls."""
    desk = delegating()
    desk.model = Scripted(["delegate", "pay"], read_out)
    desk.tools.append(Tool(desk.pay, requires_approval=True))
    world = desk.start()
    world.run(until=lambda: len(world.approvals()) == 2)
    assert {each.request["agent"] for each in world.approvals()} == {"desk", "helper"}
    desk.decide()
    assert (world.result(), len({*desk.paid})) == ("paid paid", 2)


def test_approved_arguments_are_not_validated_twice():
    """A generated default keeps its value, and a conversion is not applied to its own result."""
    desk, got = Desk(), []

    async def pay(
        cents: Annotated[int, AfterValidator(lambda euros: euros * 100)],
        ref: UUID = Field(default_factory=uuid4),  # noqa: B008
    ) -> None:
        got.append({"cents": cents, "ref": str(ref)})

    def respond(_messages, _info):
        return ModelResponse([TextPart("ok") if got else ToolCallPart("pay", {"cents": 2})])

    desk.model, desk.tools = FunctionModel(respond), [Tool(pay, requires_approval=True)]
    (asked,) = desk.start().approvals()
    desk.decide()
    assert (got, got[0]["cents"]) == ([asked.request["args"]], 200)


def test_a_decision_for_an_earlier_prompt_is_not_dropped():
    """The prompt is the id, and varies. It is still new in the attempt after that."""
    desk = Desk(["pay"])
    desk.capability, desk.deps = Durable(by="prompt"), None
    desk.start()
    desk.prompt = "another"
    with pytest.raises(UsageError, match="for another prompt"):
        desk.decide()
    desk.world.crash()
    with pytest.raises(UsageError, match="for another prompt"):
        desk.world.run()


def test_a_prompt_that_met_an_outage_is_not_new():
    """It calls its tool before the later items of its batch are reached again."""
    desk = Desk()

    def respond(messages):
        if messages[0].parts[0].content == "first":
            fail_first()
        return ["look"]

    agent = Agent(
        Scripted(respond, "done"),
        name="desk",
        tools=[desk.look],
        capabilities=[Durable(by="prompt")],
    )

    async def work():
        for prompt in ("first", "second"):
            with suppress(OSError):
                await agent.run(prompt)
        fail_first()

    assert (play(work), desk.paid) == (None, ["look"] * 2)


def test_the_crash_test_accepts_random_ids_of_calls():
    """A model gives other ones in each run."""
    desk = Desk(["pay"])
    work = activity("work", idempotent=True)(desk.work)

    @durable
    def w():
        return (yield from RunAgent(Compute("work", work)))

    crash_at_every_event(w, real=True, callbacks={"pay": YES})


def test_an_approved_call_from_before_by_is_held_once():
    """The earlier attempt has stored nothing. A verdict can continue the step."""
    desk, parts = Desk(), {}
    agent = Agent(Scripted("done"), name="desk", tools=desk.tools, capabilities=[desk.capability])
    resumed = {
        "message_history": [
            ModelRequest.user_text_prompt("go"),
            ModelResponse([ToolCallPart("pay", {}, "p")]),
        ],
        "deferred_tool_results": DeferredToolResults(approvals={"p": True}),
    }
    with attempt_with(parts, RELEASE_1_2, number=2), pytest.raises(UsageError, match="had no `by`"):
        asyncio.run(agent.run(deps=1, **resumed))
    assert desk.paid == []
    with attempt_with(parts, RELEASE_1_2, number=3):
        asyncio.run(agent.run(deps=1, **resumed))
    assert len(desk.paid) == 1


@pytest.mark.parametrize(
    ("old", "new"), [(["a"], ["a", "b"]), ({"a": 1}, {"b": 2}), (None, [1]), (0, 2.5)]
)
def test_a_default_of_another_shape_does_not_reach_the_tool(old, new):
    """The whole argument is the approved one."""
    desk, got = Desk(["pay"]), []

    def tools(default):
        async def pay(to: Any = default) -> None:
            got.append(to)

        return [Tool(pay, requires_approval=True)]

    desk.tools = tools(old)
    desk.start()
    desk.tools = tools(new)
    desk.decide()
    assert repr(got) == repr([old])


def test_a_final_result_hides_no_question():
    """The same response has delegated, and all its calls must run."""
    desk = delegating()

    class Done(BaseModel):
        pass

    options = {"output_type": Done, "end_strategy": "exhaustive", "capabilities": [desk.capability]}
    agent = Agent(Scripted(["delegate", "final_result"]), name="desk", tools=desk.tools, **options)

    async def work():
        return str((await agent.run("go", deps=1)).output)

    desk.work = work
    world = desk.start()
    desk.decide()
    assert (world.status("run"), len(desk.paid)) == ("completed", 1)


def test_unusual_arguments_reach_the_approved_tool():
    """An iterator is not consumed, and an object that cannot be stored parks nothing."""
    desk, got = Desk(), []

    async def tag(
        ids: Iterable[int], owner: Annotated[str, AfterValidator(lambda _: object())]
    ) -> None:
        got.append(([*ids], type(owner)))

    def respond(_messages, _info):
        return ModelResponse(
            [TextPart("ok") if got else ToolCallPart("tag", {"ids": [1, 2], "owner": "a"})]
        )

    desk.model, desk.tools = FunctionModel(respond), [Tool(tag, requires_approval=True)]
    desk.start()
    desk.decide()
    assert got == [([1, 2], object)]
