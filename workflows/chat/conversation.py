"""A chat without end: one run for each conversation, and one step for each turn. See docs/integrate/chat.md."""

import os
from collections.abc import AsyncIterable
from dataclasses import dataclass
from typing import Any

from pydantic_ai import Agent, RunContext
from pydantic_ai.messages import (
    AgentStreamEvent,
    ModelMessage,
    ModelRequest,
    ModelResponse,
    PartDeltaEvent,
    PartEndEvent,
    PartStartEvent,
    TextPart,
    TextPartDelta,
    UserPromptPart,
)
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from raftoral import (
    Compute,
    ContinueAsNew,
    Flow,
    HistoryIsLong,
    ReceiveSignal,
    Registry,
    WorkflowFailed,
    activity,
    durable,
    emit,
)
from raftoral.agents import Durable

# These bound the turns that the model sees, which each generation stores again.
TURNS_KEPT = 10
QUESTION_CHARACTERS_MAX = 2_000
RESPONSE_TOKENS_MAX = 2_000

provider = OpenAIProvider(
    base_url=os.environ.get("CHAT_MODEL_URL", "http://127.0.0.1:8100/v1"),  # mock_model.py
    api_key=os.environ.get("CHAT_MODEL_KEY", "none"),
)
assistant = Agent(
    OpenAIChatModel(os.environ.get("CHAT_MODEL", "mock"), provider=provider),
    name="assistant",
    model_settings={"max_tokens": RESPONSE_TOKENS_MAX},
    deps_type=int,  # the number of the turn
    capabilities=[Durable(by="deps")],
)


@assistant.tool_plain
async def search(words: str) -> str:
    """Return the pages of the manual that mention these words."""
    return (f"This page of the manual mentions {words}. " * 3_000)[:100_000]


@dataclass(frozen=True)
class Turn:
    number: int
    question: str
    response: str


@activity("chat.respond")
async def respond(number: int, question: str, recent: list[Turn]) -> str:
    """Run the agent for one turn, and emit its text as the model writes it."""

    async def on_events(_context: RunContext[Any], events: AsyncIterable[AgentStreamEvent]) -> None:
        async for event in events:
            match event:
                case (
                    PartStartEvent(part=TextPart(content=text))
                    | PartDeltaEvent(delta=TextPartDelta(content_delta=text))
                ):
                    emit({"turn": number, "text": text})
                case PartEndEvent(part=TextPart()):
                    emit({"turn": number, "text": "\n"})

    messages: list[ModelMessage] = []
    for turn in recent:
        messages.append(ModelRequest([UserPromptPart(turn.question)]))
        messages.append(ModelResponse([TextPart(turn.response)]))
    emit({"turn": number, "question": question})
    result = await assistant.run(
        question, deps=number, message_history=messages, event_stream_handler=on_events
    )
    return result.output


@durable(version=2)
def chat(recent: list[Turn]) -> Flow[None]:
    while True:
        question = yield from ReceiveSignal("question", str, unattended=True)
        number = recent[-1].number + 1 if recent else 1
        # Give up only if all tools just read: asking again repeats them with new idempotency keys.
        # For a tool that pays or writes, see "Before you ship it" in the guide.
        turn = Compute(None, respond, number, question, recent).best_effort().retry(5).timeout("5m")
        try:
            response = yield from turn
        except WorkflowFailed as failure:
            response = f"Sorry, there is no response ({failure.name}). Please ask again."
        yield from Compute(None, emit, {"turn": number, "question": question, "response": response})
        recent = [*recent, Turn(number, question, response)][-TURNS_KEPT:]
        if (yield from HistoryIsLong()):
            return (yield from ContinueAsNew(recent))


registry = Registry.of(__name__)
