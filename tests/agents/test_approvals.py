"""Approvals and validators that decide differently in a later attempt neither repeat nor drop a finished call."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from pydantic_ai import (
    Agent,
    DeferredToolRequests,
    DeferredToolResults,
    ModelRetry,
    RunContext,
    Tool,
    ToolApproved,
)
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.exceptions import ApprovalRequired, CallDeferred, ToolFailed
from pydantic_ai.messages import ModelRequest, ModelResponse, ToolCallPart

from raftoral import UsageError, current_attempt, remember
from raftoral.agents import Durable
from tests.agents.playing import Scripted, attempt_with

RESUMED = {
    "message_history": [
        ModelRequest.user_text_prompt("go"),
        ModelResponse([ToolCallPart(name, {}, name) for name in ("book", "pay")]),
    ],
    "deferred_tool_results": DeferredToolResults(approvals={"book": True, "pay": True}),
}
FRESH = {"user_prompt": "go"}
OK = "['ok', 'ok']"


class Watched(Durable):
    """Notes the arguments of each call, and lets that of the tool ``late`` arrive last."""

    def __init__(self, late, seen):
        super().__init__(by="prompt")
        self.late, self.seen = late, seen

    async def wrap_tool_execute(self, ctx, *, call, args, **rest):
        """Pass the call on."""
        self.seen.append(args)
        if call.tool_name == self.late:
            await asyncio.sleep(0)
        return await super().wrap_tool_execute(ctx, call=call, args=args, **rest)


class Trip:
    """Makes attempts of a turn that calls ``book`` and ``pay``, and returns their results as the model read them."""

    def __init__(self):
        self.parts, self.keys = {}, []
        self.loses_results, self.arguments = False, []

    async def _tool(self, amount: int = 1) -> str:
        self.keys.append(current_attempt().idempotency_key)
        if self.loses_results:
            raise OSError
        return "ok"

    def attempt(self, start, *hooks, names=("book", "pay"), late=None, **options):
        """Run the agent with ``hooks`` before `Durable`, and ``options`` for its tools."""
        agent = Agent(
            Scripted(["book", "pay"], lambda sent: str([each.content for each in sent[-1].parts])),
            name="trip",
            output_type=[str, DeferredToolRequests],
            tools=[Tool(self._tool, name=name, **options) for name in names],
            capabilities=[*hooks, Watched(late, self.arguments)],
        )
        with attempt_with(self.parts):
            return asyncio.run(agent.run(**start)).output


def raising(error):
    """Return a validator that raises ``error``."""

    async def validate(_ctx, amount):
        raise error

    return validate


def deciding(verdict):
    """Return a handler that gives each call the same verdict."""

    async def decide(_ctx, requests):
        return DeferredToolResults(approvals={c.tool_call_id: verdict for c in requests.approvals})

    return HandleDeferredToolCalls(decide)


@pytest.mark.sampled
@pytest.mark.parametrize("order", [("book", "pay"), ("pay", "book")])
def test_approved_calls_are_found_in_any_order(order):
    """Whichever of them arrived first."""
    trip = Trip()
    assert [trip.attempt(RESUMED, late=name) for name in order] == [OK, OK]
    assert len(trip.keys) == 2


def test_approved_calls_in_flight_keep_their_keys():
    """No stored part shows which one arrived first."""
    trip = Trip()
    for name in ("book", "pay"):
        trip.loses_results = name == "book"
        with suppress(OSError):
            trip.attempt(RESUMED, late=name)
    assert len(trip.keys) > len({*trip.keys}) == 2


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("start", "error"),
    [(FRESH, ModelRetry("no")), (RESUMED, ToolFailed("no"))],
    ids=["fresh", "resumed"],
)
def test_a_validator_cannot_reject_a_finished_call(start, error):
    """What encloses `Durable`, such as instrumentation, still gets validated arguments."""
    trip = Trip()
    trip.attempt(start, late="book")
    assert trip.attempt(start, args_validator=raising(error)) == OK
    assert (len(trip.keys), trip.arguments) == (2, [{"amount": 1}] * 4)


@pytest.mark.parametrize(
    ("start", "error"),
    [(RESUMED, ModelRetry("no")), (FRESH, ToolFailed("no"))],
    ids=["resumed", "fresh"],
)
def test_a_rejected_call_stays_rejected(start, error):
    """The model has acted on the rejection."""
    trip = Trip()
    assert trip.attempt(start, args_validator=raising(error)) == trip.attempt(start)
    assert trip.keys == []


@pytest.mark.sampled
@pytest.mark.parametrize(
    "change",
    [{"names": ["pay"]}, {"names": []}, {"args_validator": raising(ApprovalRequired())}],
    ids=["one is gone", "all are gone", "deferred again"],
)
def test_an_approved_call_whose_result_would_be_dropped_parks(change):
    """Until the change is undone."""
    trip = Trip()
    trip.attempt(RESUMED)
    with pytest.raises(UsageError, match="book has started"):
        trip.attempt(RESUMED, **change)
    assert (trip.attempt(RESUMED), len(trip.keys)) == (OK, 2)


def test_a_handler_cannot_deny_or_repeat_a_finished_call():
    """Even if it overrides the arguments."""
    trip = Trip()
    for amount in (2, 3):
        approval = deciding(ToolApproved(override_args={"amount": amount}))
        assert trip.attempt(FRESH, approval, requires_approval=True) == OK
    with pytest.raises(UsageError, match="book has started"):
        trip.attempt(FRESH, deciding(verdict=False), requires_approval=True)
    assert len(trip.keys) == 2


def test_a_call_that_defers_while_its_node_stops_is_stored():
    """It has handed its work to another system."""
    agent = Agent(Scripted(["start"]), name="trip", capabilities=[Durable(by="prompt")])
    parts, jobs = {}, []

    @agent.tool_plain
    async def start() -> str:
        jobs.append("job")
        current_attempt().memory.is_ending = True
        raise CallDeferred

    for _ in range(2):
        with attempt_with(parts):
            asyncio.run(agent.run("go", output_type=[str, DeferredToolRequests]))
    assert jobs == ["job"]


def test_instructions_remember_what_tools_change():
    """Under a name for each step."""
    trip = Trip()

    async def instruct(ctx: RunContext) -> str:
        return await remember(f"balance-{ctx.run_step}", str, len(trip.keys))

    assert [trip.attempt(FRESH | {"instructions": instruct}) for _ in range(2)] == [OK, OK]
    assert len(trip.keys) == 2
