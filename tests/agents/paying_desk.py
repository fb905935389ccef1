"""An application whose agent pays twice, with a ledger in the working folder. Variables choose its prompt and place."""

import asyncio
import os
from pathlib import Path

from pydantic_ai import Agent, RunContext
from pydantic_ai.messages import ModelResponse, TextPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from raftoral import Compute, Flow, Registry, activity, current_attempt, durable, emit
from raftoral.agents import Durable, RunAgent

PROMPT = os.environ.get("DESK_PROMPT", "Settle")
PLACE = dict.fromkeys(os.environ.get("DESK_PLACE", "").split(), True)


def note(line):
    """Append to the ledger."""
    with Path("ledger").open("a") as file:
        file.write(f"{line}\n")


async def respond(messages, _info):
    """Pay 100 and 200, and then end."""
    step = sum(isinstance(each, ModelResponse) for each in messages)
    note(f"model {current_attempt().run_id} {step}")
    yield {0: DeltaToolCall("pay", f'{{"cents": {step + 1}00}}')} if step < 2 else "settled"


clerk = Agent(
    FunctionModel(stream_function=respond), name="clerk", capabilities=[Durable(by="deps")]
)


@clerk.tool(requires_approval=True)
async def pay(ctx: RunContext, cents: int) -> str:
    """Stay in flight while the file ``slow`` exists."""
    note(f"pay {ctx.deps} {cents} {current_attempt().idempotency_key}")
    while Path("slow").exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.05)
    return "paid"


@activity("settle", idempotent=True, **PLACE)
def settle(shipment_id: str) -> str:
    """Emit the text of the agent."""

    async def show(_ctx, events):
        async for event in events:
            if event.event_kind == "part_end" and isinstance(event.part, TextPart):
                emit(event.part.content)

    turn = clerk.run(f"{PROMPT} {shipment_id}", deps=shipment_id, event_stream_handler=show)
    return asyncio.run(turn).output


@durable
def shipment(shipment_id: str) -> Flow[str]:
    """Settle one shipment."""
    return (yield from RunAgent(Compute("settle", settle, shipment_id)))


registry = Registry.of(shipment, settle)
