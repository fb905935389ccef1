"""An MCP connection that serves several runs emits into no wrong stream. Ann's run waits while Bob's runs."""

from __future__ import annotations

import asyncio
import socket
import sys
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, replace

import pytest

pytest.importorskip("fastmcp", reason="MCP is an extra of Pydantic AI")

import uvicorn
from fastmcp.client.transports import StdioTransport
from pydantic_ai import Agent
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.toolsets import WrapperToolset

from raftoral import UsageError, current_attempt, emit
from raftoral.advice import slips
from raftoral.agents import Durable
from raftoral.agents.turn import entered
from raftoral.codec import unpack
from tests.agents import mcp_server
from tests.agents.playing import attempt_with

pytestmark = pytest.mark.long


class Desk:
    """Runs chats, and collects their ``streams``, and the run that `current_attempt` gave each handler."""

    def __init__(self):
        self.streams, self.attempts, self.transports = {}, [], []

    async def on_progress(self, _done, _total, message):
        """Emit the progress."""
        emit(message)
        try:
            self.attempts.append(current_attempt().run_id)
        except UsageError:
            self.attempts.append(None)

    def stdio(self, keep_alive=False):
        """Return a transport, which is closed at the end."""
        self.transports.append(
            StdioTransport(sys.executable, [mcp_server.__file__], keep_alive=keep_alive)
        )
        return self.transports[-1]

    def toolset(self, transport=None, **options):
        """Return a toolset that reports to this desk."""
        return MCPToolset(
            transport or self.stdio(), progress_handler=self.on_progress, init_timeout=90, **options
        )

    async def chat(self, name, toolsets, meanwhile=None, *, tool="read", is_entered=False):
        """Call ``tool`` before and after ``meanwhile``, if given, or else once."""
        script = [tool, "wait", tool] if meanwhile else [tool]

        async def respond(messages, _info):
            if (step := len(messages) // 2) == len(script):
                return ModelResponse([TextPart("done")])
            return ModelResponse([ToolCallPart(script[step], {"text": name})])

        async def wait(text: str):
            await meanwhile

        agent = Agent(
            FunctionModel(respond),
            tools=[wait],
            toolsets=toolsets,
            capabilities=[Durable(by="prompt")],
        )
        stream = self.streams[name] = []
        with attempt_with({}), entered(replace(current_attempt(), run_id=name)):
            current_attempt().pulse.sink = lambda _context, data: stream.append(unpack(data))
            async with agent if is_entered else nullcontext():
                await agent.run(name)

    def run(self, main):
        """Run a coroutine, and return the warnings."""

        async def closing():
            try:
                await main
            finally:
                for each in self.transports:
                    await each.close()

        with slips.capture() as found:
            asyncio.run(closing())
        return found


@pytest.fixture
def desk():
    """Return a desk."""
    return Desk()


@dataclass
class Counted(WrapperToolset):
    """A wrapper of the application, which must not be copied."""

    calls: int = 0

    async def call_tool(self, *args):
        """Count the call."""
        self.calls += 1
        return await super().call_tool(*args)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["plain", "dynamic", "wrapped", "transport", "entered", "lazy"])
def test_a_shared_connection_belongs_to_no_attempt(desk, kind):
    """Ann gets her progress until Bob arrives. `process_tool_call` stays in its own attempt."""

    async def process(_ctx, call_tool, name, args):
        emit(f"call in {current_attempt().run_id}")
        return await call_tool(name, args)

    async def main():
        options = {"process_tool_call": process}
        if kind == "lazy":
            if "tools" not in MCPToolset.__init__.__code__.co_varnames:
                pytest.skip("it needs Pydantic AI 2.85")
            options["tools"] = await desk.toolset().list_tools()
        transport = desk.stdio()
        toolset = desk.toolset(transport, **options)
        ann = bob = {"dynamic": lambda _ctx: toolset, "wrapped": Counted(toolset)}.get(
            kind, toolset
        )
        if kind == "transport":
            bob = desk.toolset(transport, **options)
        await desk.chat("ann", [ann], desk.chat("bob", [bob]), is_entered=kind == "entered")
        assert kind != "wrapped" or ann.calls == 3

    found = desk.run(main())
    assert desk.streams == {"ann": ["call in ann", "ann", "call in ann"], "bob": ["call in bob"]}
    assert desk.attempts == ["ann", None, None]
    assert ["serves several runs" in each.message for each in found] == [True, True]


@pytest.mark.release
def test_a_connection_that_is_kept_alive_leaves_its_ended_attempt(desk):
    """Bob's handler does not get Ann's attempt."""

    async def main():
        toolset = desk.toolset(desk.stdio(keep_alive=True))
        for name in ("ann", "bob"):
            await desk.chat(name, [toolset])

    desk.run(main())
    assert (desk.streams, desk.attempts) == ({"ann": ["ann"], "bob": []}, ["ann", None])


@pytest.mark.release
@pytest.mark.parametrize("kind", ["plain", "dynamic"])
def test_a_reopened_connection_belongs_to_its_new_run(desk, kind):
    """It does so after it has been shared, too."""

    async def main():
        toolset = desk.toolset()
        toolsets = [(lambda _ctx: toolset) if kind == "dynamic" else toolset]
        await desk.chat("ann", toolsets, desk.chat("bob", toolsets))
        await desk.chat("cy", toolsets)

    desk.run(main())
    assert (desk.streams["cy"], desk.attempts[-1]) == (["cy"], "cy")


@pytest.mark.release
@pytest.mark.parametrize("is_entered", [False, True])
def test_an_own_connection_beside_a_shared_one_keeps_its_attempt(desk, is_entered):
    """Each connection counts by itself."""

    async def main():
        shared = MCPToolset(desk.stdio(), init_timeout=90)
        bob = desk.chat("bob", [shared])
        await desk.chat(
            "ann",
            [shared, desk.toolset().prefixed("own")],
            bob,
            tool="own_read",
            is_entered=is_entered,
        )

    desk.run(main())
    assert desk.streams == {"ann": ["ann", "ann"], "bob": []}


@asynccontextmanager
async def serving_http():
    """Serve on loopback, and yield the URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        config = uvicorn.Config(
            mcp_server.build().streamable_http_app(), log_config=None, ws="none"
        )
        server = uvicorn.Server(config)
        task = asyncio.create_task(server.serve([listener]))
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/mcp"
        finally:
            server.should_exit = True
            await task


def test_over_http_each_run_gets_its_own_progress(desk):
    """A handler runs in the context of its request."""

    async def main():
        async with serving_http() as url:
            toolset = desk.toolset(url)
            await desk.chat("ann", [toolset], desk.chat("bob", [toolset]))

    assert desk.run(main()) == []
    assert desk.streams == {"ann": ["ann", "ann"], "bob": ["bob"]}
    assert desk.attempts == ["ann", "bob", "ann"]
