"""An agent whose parts release 0.4.0 stored in ``parts_of_0_4.json``, up to its last tool."""

from __future__ import annotations

from pydantic_ai import Agent, ModelRetry, RunContext
from pydantic_ai.capabilities import Hooks, ProcessHistory
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from raftoral import current_attempt
from raftoral.agents import Durable


def build(done, *, is_down=False, instructions="Be kind."):
    """Return the agent. ``done`` gets its requests, and the idempotency keys of its tools."""

    def respond(messages, _info):
        done.append("request")
        step = sum(isinstance(each, ModelResponse) for each in messages)
        if step < 2:
            tools = [["look", "busy"], ["refund"]][step]
            return ModelResponse([ToolCallPart(each, {}, f"id-{each}") for each in tools])
        return ModelResponse(
            [TextPart(" ".join(str(getattr(p, "content", "")) for m in messages for p in m.parts))]
        )

    def sign(_ctx, *, request_context, response):
        response.parts = [*response.parts, TextPart("signed")]
        return response

    hooks = [Hooks(after_model_request=sign), ProcessHistory(lambda messages: messages)]
    agent = Agent(
        FunctionModel(respond),
        name="desk",
        instructions=instructions,
        capabilities=[Durable(by="prompt"), *hooks],
    )

    @agent.tool
    async def look(ctx: RunContext) -> object:
        done.append(current_attempt().idempotency_key)
        ctx.enqueue("hurry")
        return {"order": 1}

    @agent.tool_plain
    async def busy() -> str:
        done.append(current_attempt().idempotency_key)
        raise ModelRetry("later")

    @agent.tool_plain
    async def refund() -> str:
        done.append(current_attempt().idempotency_key)
        if is_down:
            raise OSError("down")
        return "refunded"

    return agent
