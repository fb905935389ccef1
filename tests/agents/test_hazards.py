"""Programs in which a retry could repeat or lose a tool's work: what reports them, and whether its advice works."""

import asyncio
from contextvars import ContextVar
from dataclasses import field, make_dataclass
from uuid import UUID, uuid4

import pytest
from pydantic_ai import Agent, RunContext

from raftoral import (
    Compute,
    LimitExceeded,
    UsageError,
    activity,
    current_attempt,
    durable,
    remember,
)
from raftoral.agents import Durable
from raftoral.agents.digested import hazards
from raftoral.testing import crash_at_every_event
from tests.agents.playing import Scripted, attempt_with, fail_first, is_first, play, world_of

pytestmark = pytest.mark.long

token = ContextVar("token")


def clerk(tool):
    """Return an agent that calls one tool."""
    model = Scripted([tool.__name__], "done")
    return Agent(model, name="clerk", tools=[tool], capabilities=[Durable()])


async def look() -> None:
    """Be a tool without effect."""


def crash_everywhere(function):
    """Crash a workflow whose only step is ``function``."""

    @durable
    def w():
        return (yield from Compute("work", activity("work")(function)))

    return crash_at_every_event(w, real=True)


def test_deps_that_differ_in_each_attempt_are_reported(caplog):
    """They look like another item of a batch, so nothing is refused."""

    async def work() -> None:
        await clerk(look).run("go", deps=uuid4())

    with pytest.warns(UserWarning, match="stored more parts"):
        crash_everywhere(work)
    assert "finished tools (look) for the same prompt with other deps" in caplog.text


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


def test_a_tool_that_changes_deps_is_reported_without_any_failure(caplog):
    """So the warning appears during development, and only once."""
    hazards.warn_of_changed_deps.cache_clear()

    async def collect(ctx: RunContext) -> None:
        ctx.deps.append("finding")

    async def work():
        for _ in range(2):
            await clerk(collect).run("go", deps=[])

    play(work)
    assert caplog.text.count("have changed during its run") == 1


def test_a_result_that_varies_by_itself_is_not_blamed_on_the_crash():
    """An agent's messages have timestamps."""

    async def work() -> bytes:
        return (await clerk(look).run("go")).all_messages_json()

    with pytest.raises(AssertionError, match="Two runs without a crash differ too"):
        crash_everywhere(work)


def test_the_advice_for_equal_concurrent_runs_keeps_the_other_runs():
    """The finished page keeps its two requests."""
    agent, parts = clerk(look), {}

    async def ask(page: str) -> str:
        return (await agent.run(page)).output

    async def work(ask_blank):
        await ask("text")
        return await asyncio.gather(ask_blank(1), ask_blank(2), return_exceptions=True)

    with attempt_with(parts):
        _, error = asyncio.run(work(lambda _: ask("blank")))
    assert "move only the equal runs" in str(error)
    with attempt_with(parts):
        assert asyncio.run(work(lambda n: remember(f"page-{n}", ask, "blank"))) == ["done"] * 2
    assert [each[0].parts[0].content for each in agent.model.requests].count("text") == 2


def after_a_release(error, keys, released):
    """Return an activity whose tool fails once, after which ``released`` are its instructions."""

    async def book() -> None:
        if keys is not None:
            keys.append(current_attempt().idempotency_key)
        if is_first():
            raise error

    async def work():
        return (await clerk(book).run("go", instructions=[] if is_first() else released)).output

    return work


@pytest.mark.parametrize("error", [TimeoutError, ConnectionResetError])
def test_a_release_gives_no_new_key_to_a_call_in_doubt(error):
    """The run parks. After a rollback, the call is repeated with its first key."""
    keys, released = [], ["Be brief."]
    world = world_of(after_a_release(error, keys, released))
    with pytest.raises(UsageError, match=r"\(perhaps book\), because request 1 now differs"):
        world.run()
    released.clear()
    world.crash()
    world.run()
    assert (world.result(), keys) == ("done", keys[:1] * 2)


@pytest.mark.parametrize(
    ("error", "keys"), [(TimeoutError, None), (ConnectionRefusedError, []), (KeyError, [])]
)
def test_a_release_may_replace_a_call_without_a_key_or_without_doubt(error, keys):
    """A corrected prompt must be able to end such a failure."""
    assert play(after_a_release(error, keys, ["Be brief."])) == "done"


def test_a_doubt_that_cannot_be_stored_is_reported(caplog):
    """The tool's own error still ends the attempt."""

    async def book() -> None:
        current_attempt().memory.refusal = LimitExceeded("the history is full")
        raise TimeoutError(current_attempt().idempotency_key)

    with attempt_with({}), pytest.raises(TimeoutError):
        asyncio.run(clerk(book).run("go"))
    assert "clerk/request-1/book may have done its work (the history is full)" in caplog.text


@pytest.mark.parametrize("by", [None, "prompt"])
def test_a_generated_id_that_cannot_be_restored_is_reported(caplog, by):
    """Its stored class is gone."""
    entry = make_dataclass("Entry", [("serial", UUID, field(default_factory=uuid4))])
    agent = Agent(
        Scripted(["final_result"]), name="reader", output_type=entry, capabilities=[Durable(by=by)]
    )
    with attempt_with(parts := {}):
        asyncio.run(agent.run("go"))
    (name,) = (each for each, value in parts.items() if isinstance(value, str))
    assert not caplog.text
    with attempt_with(parts | {name: parts[name].replace("uuid:UUID", "uuid:Gone")}):
        asyncio.run(agent.run("go"))
    assert "cannot restore the first value of serial" in caplog.text
