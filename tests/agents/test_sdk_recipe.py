"""What the guide's `Parts` stores and finds again, with the real SDKs and a transport that sends nothing."""

import asyncio
import json
import runpy
import socket
import sys
import threading
from dataclasses import dataclass
from datetime import date
from types import SimpleNamespace
from typing import Annotated
from uuid import UUID, uuid4

import httpx2
import pytest
from pydantic import BaseModel, Field

from raftoral import current_attempt
from raftoral.agents import Durable
from tests.agents.playing import attempt_with, fail_first, is_first, play
from tests.agents.sdk_recipe import calls, completion
from tests.docs.check import ROOT, blocks_of

pytestmark = pytest.mark.long


TEA, CAKE = ("look_up", '{"order": "tea"}'), ("look_up", '{"order": "cake"}')
BROKEN = "look_up", '{"order": "ca'
DONE = completion({"content": "done"})


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that runs a file of the guide."""
    monkeypatch.setenv("OPENAI_AGENTS_DISABLE_TRACING", "1")
    monkeypatch.setenv("LANGSMITH_TRACING", "false")
    monkeypatch.setenv("OPENAI_BASE_URL", "http://127.0.0.1/v1")
    monkeypatch.setenv("OPENAI_API_KEY", "none")

    def load(title, marker=""):
        blocks = blocks_of(ROOT / "docs/integrate/sdks.md")
        (text,) = (each.text for each in blocks if each.title == title and marker in each.text)
        (tmp_path / title).write_text(text)
        return SimpleNamespace(**runpy.run_path(str(tmp_path / title)))

    return load


@pytest.fixture(params=["agents", "langgraph"])
def sdk(request):
    """Return the package of each SDK in turn."""
    return request.param


@pytest.fixture
def converse(load, monkeypatch, sdk):
    """Return a function that plays a turn in which the model gives exactly ``responses``, each once."""

    def converse(look_up, *responses):
        async def refund(order: str) -> str:
            """Refund an order."""

        async def respond(_transport, request):
            sent.append(request)
            response = left.pop(0)
            if isinstance(response, int):
                return httpx2.Response(response, json={})
            return httpx2.Response(200, json=response)

        async def work():
            return (await take_turn("Where is my tea?", "", False)).text

        left, sent = [*responses], []
        monkeypatch.setattr(httpx2.AsyncHTTPTransport, "handle_async_request", respond)
        monkeypatch.setitem(sys.modules, "parts", load("parts.py"))
        monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(look_up=look_up, refund=refund))
        take_turn = load("turns.py", f"from {sdk}").take_turn
        assert (play(work), left) == ("done", [])
        return sent

    return converse


@pytest.mark.parametrize(
    "unusable",
    [
        completion(calls(BROKEN)),
        completion(calls(("missing", "{}"))),
        completion(calls(("look_up", '{"order": []}'))),
        completion(calls(CAKE, BROKEN)),
        completion({"content": ""}, "length"),
        {"error": {"message": "overloaded"}},
        "a gateway's text",
        429,
    ],
    ids=["json", "tool", "type", "second call", "length", "error", "text", "status"],
)
def test_a_turn_recovers_from_an_unusable_response(converse, unusable):
    """No earlier response is requested again, and no tool runs twice."""
    orders = []

    async def look_up(order: str) -> str:
        """Describe an order."""
        orders.append(order)
        return "sent"

    converse(look_up, completion(calls(TEA)), unusable, DONE)
    assert orders in (["tea"], ["tea", "cake"])


def test_a_failing_tool_fails_the_attempt_and_keeps_its_response(converse):
    """The model does not read the error."""
    attempts = []

    async def look_up(order: str) -> str:
        """Describe an order."""
        attempts.append(current_attempt().attempt)
        fail_first()
        return order

    converse(look_up, completion(calls(TEA)), DONE)
    assert attempts == [1, 2]


@pytest.fixture
def default_host(load, monkeypatch):
    """Let the SDKs build their requests for OpenAI's own host. Nothing can be sent."""

    def refuse(*_args, **_options):
        pytest.fail("a request bypassed the mock transport")

    monkeypatch.delenv("OPENAI_BASE_URL")
    monkeypatch.setattr(socket, "getaddrinfo", refuse)
    monkeypatch.setattr(socket.socket, "connect", refuse)


@pytest.mark.usefixtures("default_host")
def test_requests_for_openais_host_are_equal_in_each_attempt(converse, sdk):
    """Only there does the Agents SDK add a cache key and ``store``."""

    async def look_up(order: str) -> str:
        """Describe an order."""
        return order

    _, refused, repeated = converse(look_up, completion(calls(TEA)), 429, DONE)
    assert (repeated.url.host, repeated.content) == ("api.openai.com", refused.content)
    assert repeated.extensions["timeout"]["read"] == 600
    added = json.loads(repeated.content).keys() & {"prompt_cache_key", "store"}
    assert len(added) == (2 if sdk == "agents" else 0)


@pytest.mark.usefixtures("default_host")
def test_pydantic_ai_reuses_the_responses_of_openais_host():
    """It needs no recipe."""
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    left, orders = [completion(calls(TEA)), DONE], []

    def respond(request):
        assert request.url.host == "api.openai.com"
        return httpx2.Response(200, json=left.pop(0))

    async def look_up(order: str) -> None:
        orders.append(order)

    async def work():
        async with httpx2.AsyncClient(transport=httpx2.MockTransport(respond)) as http:
            model = OpenAIChatModel("mock", provider=OpenAIProvider(http_client=http))
            agent = Agent(model, name="desk", tools=[look_up], capabilities=[Durable(by="deps")])
            result = await agent.run("Where is my tea?", deps=7)
        fail_first()
        return result.output

    assert (play(work), orders) == ("done", ["tea"])


class Order(BaseModel):
    """An argument with parts that differ in each attempt, or that JSON lacks."""

    tags: set[str]
    day: date
    id: UUID = Field(default_factory=uuid4)


def test_a_tool_with_typed_and_injected_arguments_runs_once(converse, sdk):
    """Only what the model chose names the call."""
    from agents import RunContextWrapper
    from langchain_core.runnables import RunnableConfig
    from langgraph.prebuilt import InjectedState, ToolRuntime

    days = []

    async def with_context(context: RunContextWrapper[None], order: Order) -> str:
        """Describe an order."""
        days.append(order.day)
        return context.tool_name

    async def with_state(
        order: Order,
        state: Annotated[dict, InjectedState],
        runtime: ToolRuntime,
        config: RunnableConfig,
    ) -> str:
        """Describe an order."""
        days.append(order.day)
        return f"{len(state)} {runtime.tool_call_id} {len(config)}"

    tool = with_context if sdk == "agents" else with_state
    arguments = json.dumps({"order": {"tags": ["a", "b"], "day": "2030-01-02"}})
    converse(tool, completion(calls((tool.__name__, arguments))), 429, DONE)
    assert days == [date(2030, 1, 2)]


@dataclass
class Found:
    """The result of a tool."""

    thread: int


def test_a_synchronous_tool_runs_in_a_thread_and_keeps_its_type(load):
    """It does not block the event loop."""

    def find() -> Found:
        return Found(threading.get_ident())

    with attempt_with({}):
        found = asyncio.run(load("parts.py").Parts().tool(find)())
    assert found.thread != threading.get_ident()


def test_each_request_gets_its_own_response_in_another_order(load, monkeypatch):
    """An upload is found despite its random boundary, and no name shows a URL."""
    parts, sent = load("parts.py").Parts, []
    requests = [
        ("GET", "/a", None),
        ("GET", "/b", None),
        ("GET", "/b?key=secret", None),
        ("DELETE", "/b", None),
        ("POST", "/b", {"file": b"one"}),
        ("POST", "/b", {"file": b"two"}),
    ]

    async def respond(_transport, request):
        sent.append(request)
        return httpx2.Response(200, content=str(len(sent)))

    async def work():
        async with httpx2.AsyncClient(transport=parts(), base_url="http://127.0.0.1") as http:
            ordered = requests if is_first() else requests[::-1]
            responses = [await http.request(how, url, files=files) for how, url, files in ordered]
        assert "secret" not in str(current_attempt().memory.names())
        fail_first()
        return [int(each.text) for each in responses]

    monkeypatch.setattr(httpx2.AsyncHTTPTransport, "handle_async_request", respond)
    assert play(work) == [6, 5, 4, 3, 2, 1]
