"""Programs in which a retry could repeat or lose a tool's work: what reports them, and whether its advice works."""

import asyncio
from contextvars import ContextVar
from dataclasses import field, make_dataclass
from uuid import UUID, uuid4

import pytest
from pydantic_ai import Agent

from raftoral import (
    Compute,
    activity,
    durable,
)
from raftoral.agents import Durable
from raftoral.testing import crash_at_every_event
from tests.agents.playing import Scripted, attempt_with, fail_first, play

pytestmark = pytest.mark.long

token = ContextVar("token")


def clerk(tool):
    """Return an agent that calls one tool."""
    model = Scripted([tool.__name__], "done")
    return Agent(model, name="clerk", tools=[tool], capabilities=[Durable(by="prompt")])


async def look() -> None:
    """Be a tool without effect."""


def crash_everywhere(function):
    """Crash a workflow whose only step is ``function``."""

    @durable
    def w():
        return (yield from Compute("work", activity("work")(function)))

    return crash_at_every_event(w, real=True)


def test_a_token_in_a_context_variable_repeats_nothing(caplog):
    """It is in no digest."""
    tokens = []

    async def book() -> None:
        tokens.append(token.get())

    async def work():
        token.set(uuid4())
        await clerk(book).run("go")
        fail_first()

    play(work)
    assert len(tokens) == 1
    assert "deps" not in caplog.text


def test_a_result_that_varies_by_itself_is_not_blamed_on_the_crash():
    """An agent's messages have timestamps."""

    async def work() -> bytes:
        return (await clerk(look).run("go")).all_messages_json()

    with pytest.raises(AssertionError, match="Two runs without a crash differ too"):
        crash_everywhere(work)


def test_a_generated_id_that_cannot_be_restored_is_reported(caplog):
    """Its stored class is gone."""
    entry = make_dataclass("Entry", [("serial", UUID, field(default_factory=uuid4))])
    agent = Agent(
        Scripted(["final_result"]),
        name="reader",
        output_type=entry,
        capabilities=[Durable(by="prompt")],
    )
    with attempt_with(parts := {}):
        asyncio.run(agent.run("go"))
    (name,) = (each for each, value in parts.items() if isinstance(value, str))
    assert not caplog.text
    with attempt_with(parts | {name: parts[name].replace("uuid:UUID", "uuid:Gone")}):
        asyncio.run(agent.run("go"))
    assert "cannot restore the first value of serial" in caplog.text
