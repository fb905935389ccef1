"""The agents of the guides pay once, although a tool crashes, a click is repeated or the model is down."""

import json
import re
import sys
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import httpx2
import pytest
from pydantic_ai.exceptions import ModelHTTPError
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart, ToolReturnPart
from pydantic_ai.models.function import FunctionModel

from raftoral import Decision, Registry, UsageError, current_attempt
from raftoral.testing import World
from tests.agents.playing import Scripted
from tests.agents.sdk_recipe import calls, completion
from tests.docs.check import ROOT, blocks_of
from tests.docs.ledger import Ledger, program_of

pytestmark = pytest.mark.long

PAGES = ("docs/integrate/agents.md", "docs/integrate/agent-approvals.md")
GUIDE = "\n".join(map(program_of, PAGES)).replace('"openai:gpt-5.5"', '"test"')


@pytest.fixture
def ledger(tmp_path):
    """Return an empty ledger."""
    return Ledger(tmp_path)


def refunding(times):
    """Return a model that asks for equal refunds, one after the other."""

    async def respond(messages, _info):
        if sum(isinstance(each, ModelResponse) for each in messages) < times:
            return ModelResponse([ToolCallPart("refund", {"cents": 500})])
        return ModelResponse([TextPart("done")])

    return FunctionModel(respond)


def approving(world):
    """Return a click on the open approval."""
    (asked,) = world.approvals()
    return partial(world.decide, asked.id, Decision(True))


def approve_two_refunds(world, ledger, entry):
    """Click twice on each approval, and crash in each refund."""
    ledger.fault = world.die
    for number in range(2):
        world.run()
        assert ledger.entries == [entry] * number
        click = approving(world)
        click()
        click()
    world.run()
    assert (world.result(), ledger.entries, ledger.repeats) == ("done", [entry] * 2, 2)


def test_a_crash_inside_a_tool_books_once(ledger):
    """The tool is called again with its key."""
    guide = ledger.load(GUIDE)
    world = World(Registry.of(guide["ticket"]), real=True)
    ledger.fault = world.die
    world.start("ticket", [7, "Book a repair"])
    world.run()
    assert (world.status("run"), ledger.entries, ledger.repeats) == ("completed", ["book"], 1)


def test_each_approval_refunds_once(ledger):
    """Equal refunds have different keys."""
    guide = ledger.load(GUIDE)
    world = World(Registry.of(guide["claim"]), real=True)
    world.start("claim", [7, "Refund me"])
    with guide["cashier"].override(model=refunding(2)):
        approve_two_refunds(world, ledger, "refund 500")


@pytest.mark.release
@pytest.mark.parametrize("sdk", ["agents", "langgraph"])
def test_another_sdk_refunds_once(ledger, monkeypatch, sdk):
    """The transport sends nothing."""

    async def respond(_transport, request):
        results = sum(each["role"] == "tool" for each in json.loads(request.content)["messages"])
        message = calls(("refund", '{"order": "tea"}')) if results < 2 else {"content": "done"}
        return httpx2.Response(200, json=completion(message))

    monkeypatch.setattr(httpx2.AsyncHTTPTransport, "handle_async_request", respond)
    monkeypatch.setenv("OPENAI_AGENTS_DISABLE_TRACING", "1")
    monkeypatch.setenv("LANGSMITH_TRACING", "false")
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    texts = {
        each.title: each.text
        for each in blocks_of(ROOT / "docs/integrate/sdks.md")
        if each.title != "turns.py" or f"from {sdk}" in each.text
    }
    for name in ("parts", "shop", "turns"):
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(**ledger.load(texts[f"{name}.py"])))
    world = World(Registry.of(ledger.load(texts["desk.py"])["desk"]), real=True)
    world.start("desk", ["Refund me"])
    approve_two_refunds(world, ledger, "refund tea")


@pytest.mark.parametrize(
    ("signature", "entries"),
    [
        ("refund(cents: int, reason: str = '')", ["refund 500"]),
        ("refund(cents: int, reason: str)", []),
        ("refund(amount: int)", []),
        ("pay_back(cents: int)", []),
    ],
)
def test_a_waiting_approval_needs_a_compatible_tool(ledger, signature, entries):
    """A release changes the tool while the call waits. Unless the call still fits, the run parks."""
    old, new = ledger.load(GUIDE), ledger.load(GUIDE.replace("refund(cents: int)", signature))

    async def answer(ticket_id, question):
        with release["cashier"].override(model=refunding(1)):
            return await release["answer"](ticket_id, question)

    world, release = (
        World(Registry.of(old["claim"]), mocks={"cashier.answer": answer}, real=True),
        old,
    )
    ledger.fault = world.die
    world.start("claim", [7, "Refund me"])
    world.run()
    release = new
    approving(world)()
    with nullcontext() if entries else pytest.raises(UsageError, match="is decided, but"):
        world.run()
        assert world.result() == "done"
    assert ledger.entries == entries


@pytest.mark.in_ci(1)
@pytest.mark.parametrize(("is_adapted", "credits"), [(True, 1), (False, 2)])
def test_a_chat_that_pays_must_not_give_up(ledger, is_adapted, credits):
    """The model is busy after a credit, and the user asks again if told to. The guide lists the edits."""
    text = (ROOT / "workflows/chat/conversation.py").read_text()
    if is_adapted:
        text = text.replace(".best_effort().retry(5)", "")
        text = text.replace('"chat.respond"', '"chat.respond", idempotent=True')
        text = re.sub(r"try:\n +(.*\n) +except WorkflowFailed.*\n.*\n", r"\1", text)
    example, refusals = ledger.load(text), [429] * 6

    @example["assistant"].tool_plain
    async def credit() -> None:
        ledger.request("credit", current_attempt().idempotency_key)

    def respond(messages):
        if not isinstance(messages[-1].parts[-1], ToolReturnPart):
            return ["credit"]
        if refusals:
            raise ModelHTTPError(refusals.pop(), "busy")
        return "credited"

    def ask(question_id):
        for _ in range(2):
            world.signal("run", "question", "Credit me", signal_id=question_id)
        with example["assistant"].override(model=Scripted(respond)):
            world.run()
        return world.stream()[-1].value["response"]

    world = World(Registry.of(example["chat"]), real=True)
    ledger.fault = world.die
    world.start("chat", [[]])
    if "ask again" in (response := ask("q-1")):
        response = ask("q-2")
    assert (response, ledger.entries) == ("credited", ["credit"] * credits)
