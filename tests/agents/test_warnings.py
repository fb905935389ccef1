"""The refusal of a shared idempotency key, and the warning of the hold that follows an unusable response."""

from __future__ import annotations

import asyncio

import pytest
from pydantic_ai import Agent, ModelRetry, UnexpectedModelBehavior

from raftoral import (
    BlockingNode,
    Compute,
    Registry,
    RunHeld,
    UsageError,
    activity,
    current_attempt,
    durable,
    remember,
)
from raftoral.advice import slips
from raftoral.agents import Durable
from raftoral.testing import run
from tests.advice.following import follow
from tests.agents.playing import Scripted, attempt_with, output_of


def keys_and_warnings(tool, calls, *, inner=()):
    """Return the keys that calls of ``tool`` return in an agent with the capabilities ``inner``, and the warnings."""
    model = Scripted([tool.__name__] * calls, "paid")
    billing = Agent(model, name="billing", tools=[tool], capabilities=inner)

    async def delegate():
        await billing.run("pay")

    agent = Agent(
        Scripted(["delegate"], "done"), tools=[delegate], capabilities=[Durable(by="prompt")]
    )
    with slips.capture() as found:
        output_of(agent)
    return {part.content for part in model.requests[-1][-1].parts}, found


def pay():
    """Read the key twice, in a thread."""
    return current_attempt().idempotency_key and current_attempt().idempotency_key


@pytest.mark.parametrize("is_delegated", [False, True])
def test_a_second_call_with_one_key_is_refused(is_delegated):
    """A service would ignore it."""
    read = []

    async def charge():
        read.append(current_attempt().idempotency_key)

    agent = billing = Agent(Scripted(["charge"] * 2, "paid"), name="billing", tools=[charge])

    async def delegate():
        await billing.run("pay")

    if is_delegated:
        agent = Agent(
            Scripted(["delegate"], "done"), tools=[delegate], capabilities=[Durable(by="prompt")]
        )
    with (
        attempt_with({}),
        pytest.raises(UsageError, match=r"tool charge of agent 'billing'.*its own `Durable`"),
    ):
        asyncio.run(agent.run("hi"))
    assert len(read) == 1


def test_one_call_or_own_keys_are_accepted():
    """`Durable` and `remember` give each call its own key."""
    names = iter("ab")

    def in_part():
        return remember(next(names), pay)

    assert keys_and_warnings(pay, 1)[1] == []
    for keys, found in (
        keys_and_warnings(pay, 2, inner=[Durable(by="prompt")]),
        keys_and_warnings(in_part, 2),
    ):
        assert (len(keys), found) == (2, [])


def test_a_comment_allows_a_shared_key():
    """It stands where the key is read."""

    def with_suffix():
        return (
            current_attempt().idempotency_key
        )  # raftoral: allow RPY38 because the order is appended

    assert keys_and_warnings(with_suffix, 2)[1] == []


def test_an_unusable_response_explains_the_hold(caplog):
    """`raises` lists only a base class, and an outage came first."""

    async def refuse():
        if current_attempt().attempt == 1:
            raise TimeoutError
        raise ModelRetry("no")

    agent = Agent(
        Scripted(["refuse"]), name="desk", tools=[refuse], capabilities=[Durable(by="prompt")]
    )

    @activity("ask", idempotent=True, raises=(UnexpectedModelBehavior,))
    async def ask() -> str:
        return (await agent.run("hi")).output

    @durable
    def ticket():
        return (yield from Compute("ask", ask))

    with pytest.raises(RunHeld):
        run(ticket, real=True)
    (message,) = [each.message for each in caplog.records if each.name == "raftoral.agents"]
    assert "step ask is held" in message
    assert "ask --again`" in message
    assert "list ToolRetriesExceeded itself in `raises`" in message


@pytest.mark.long
def test_the_command_in_that_warning_continues_the_run(caplog):
    """The next attempt gets a usable response."""

    async def refuse():
        if current_attempt().attempt == 1:
            raise ModelRetry("no")

    model = Scripted(["refuse"], ["refuse"], "done")
    agent = Agent(model, name="desk", tools=[refuse], capabilities=[Durable(by="prompt")])

    @activity("ask", idempotent=True)
    async def ask() -> str:
        return (await agent.run("hi")).output

    @durable
    def ticket():
        return (yield from Compute("ask", ask))

    with BlockingNode(Registry.of(ticket), data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        with pytest.raises(RunHeld):
            node.run(ticket, id="r", timeout=20)
        follow(caplog.text, "agents/__init__.py: resolve %(run)s %(step)s --again", node=node)
        assert node.wait("r", 20).result == "done"
