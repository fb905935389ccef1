"""An MCP tool gets no idempotency key, so a call without a response is repeated only after a verdict."""

import asyncio

import pytest

pytest.importorskip("fastmcp", reason="MCP is an extra of Pydantic AI")

from mcp.server.mcpserver import MCPServer
from mcp.shared.exceptions import MCPError
from mcp.types import ToolAnnotations
from pydantic_ai import Agent
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart, ToolReturnPart
from pydantic_ai.models.function import FunctionModel

from raftoral import UsageError, activity, current_attempt
from raftoral.agents import Durable
from tests.agents.playing import attempt_with
from tests.runtime.remote.rig import app, cluster, in_virtual_time

pytestmark = pytest.mark.long


class Till:
    """An agent whose MCP tool pays. ``first`` is what its first call does instead of responding."""

    def __init__(self, first, **hints):
        self.calls, self.parts, self.task = 0, {}, None
        self.server = MCPServer("till", log_level="CRITICAL")

        @self.server.tool(annotations=ToolAnnotations(**hints))
        async def pay() -> str:
            self.calls += 1
            if self.calls == 1:
                await first(self)
            return "paid"

    def attempt(self, read_timeout=60):
        """Make an attempt, and return its output, or else its doubt."""

        def respond(messages, _info):
            if isinstance(messages[-1].parts[0], ToolReturnPart):
                return ModelResponse([TextPart("done")])
            return ModelResponse([ToolCallPart("pay", {}, f"call-{len(messages)}")])

        async def main():
            toolset = MCPToolset(self.server, read_timeout=read_timeout)
            agent = Agent(
                FunctionModel(respond),
                name="till",
                toolsets=[toolset],
                capabilities=[Durable(by="prompt")],
            )
            self.task = asyncio.current_task()
            with attempt_with(self.parts):
                try:
                    return (await agent.run("pay")).output
                except UsageError:
                    return current_attempt().memory.doubt
                except asyncio.CancelledError:
                    return "cut off"

        return asyncio.run(main())


async def hang(_till):
    await asyncio.Event().wait()


async def cut_off(till):
    till.task.cancel()


async def decline(_till):
    raise ValueError("declined")


def test_a_timeout_holds_the_step_until_a_verdict():
    """The model is not asked to try again."""
    till = Till(hang)
    assert "the MCP tool pay was called and has not responded" in till.attempt(read_timeout=2)
    assert till.calls == 1
    assert (till.attempt(), till.calls) == ("done", 2)


@pytest.mark.parametrize("hint", ["", "readOnlyHint", "idempotentHint"])
def test_a_call_that_was_cut_off_is_repeated_only_if_its_server_allows_that(hint):
    till = Till(cut_off, **{hint: True} if hint else {})
    assert till.attempt() == "cut off"
    if not hint:
        assert ("has not responded" in till.attempt(), till.calls) == (True, 1)
    assert (till.attempt(), till.calls) == ("done", 2)


def test_an_error_of_the_tool_still_goes_to_the_model():
    till = Till(decline)
    assert (till.attempt(), till.calls) == ("done", 1)


@pytest.mark.parametrize(
    ("code", "message", "is_held"),
    [
        (-32000, "no such customer", False),
        (-32001, "no such customer", False),
        (-32000, "Connection closed", True),
    ],
)
def test_a_response_of_the_server_may_have_the_code_of_a_lost_one(code, message, is_held):
    """The last is that of a server which shuts down during the call."""

    async def refuse(_till):
        raise MCPError(code, message)

    till = Till(refuse)
    assert ("has not responded" in till.attempt(), till.calls) == (is_held, 1)


@pytest.mark.parametrize("iterations", [12, 18, 24])
@in_virtual_time
async def test_a_stop_does_not_come_between_the_mark_of_a_call_and_the_call(tmp_path, iterations):
    """The stop begins that many iterations of the loop after the model has asked for the call."""
    till, has_asked = Till(lambda _: asyncio.sleep(1)), asyncio.Event()

    async def respond(messages, _info):
        has_asked.set()
        is_first = len(messages) == 1
        return ModelResponse([ToolCallPart("pay", {}, "call") if is_first else TextPart("done")])

    @activity("ask", idempotent=True)
    async def ask() -> str:
        await asyncio.sleep(2)
        toolsets, capabilities = [MCPToolset(till.server)], [Durable(by="prompt")]
        agent = Agent(
            FunctionModel(respond), name="till", toolsets=toolsets, capabilities=capabilities
        )
        return (await agent.run("pay")).output

    async with cluster(tmp_path, 3, lambda *_: app(ask)) as site:
        await site.client.start("one", "ask", [], id="r")
        owner = await site.owner("r")
        await has_asked.wait()
        for _ in range(iterations):
            await asyncio.sleep(0)
        await site.engines[owner].wind_down()
        await site.stop(owner)
        await asyncio.sleep(20)
        assert ((await site.client.show("r")).status, till.calls) == ("completed", 1)
