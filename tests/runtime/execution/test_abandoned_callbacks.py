"""The holder of a token learns when, and why, nobody waits for its callback any more."""

import asyncio

import pytest

from raftoral import (
    Callback,
    Compute,
    Flow,
    Parallel,
    Race,
    ReceiveSignal,
    Registry,
    Sleep,
    WorkflowFailed,
    activity,
    durable,
    testing,
)
from raftoral.errors import CallbackOver
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node
from tests.virtual import run as run_virtually

TOKENS = []


@activity("hand_out")
async def hand_out(token: str) -> None:
    """Give a token to the test."""
    TOKENS.append(token)


@activity("slow")
async def slow() -> None:
    """Take three seconds."""
    await asyncio.sleep(3)


def opening(shared):
    """Open a callback and hand out its token."""
    reply = yield from Callback("reply", str).timeout("5s")
    shared.append(reply)
    yield from Compute("hand_out", hand_out, reply.token).best_effort()
    return reply


def asking(shared):
    """Open a callback and await it."""
    return (yield from (yield from opening(shared)).wait())


def failing(before):
    """Fail a second after the flow ``before``."""
    yield from before
    yield from Sleep("1s")
    raise WorkflowFailed("Broken", "on purpose")


def nested(shared):
    """Open a callback in an inner group, and go on."""
    yield from Parallel("inner", open=opening(shared))
    yield from Sleep("1h")


@durable
def review(shape: str, awaits_later: bool = False) -> Flow[str]:
    """Open a callback in or around a group of branches, then wait for a signal."""
    shared = []
    try:
        match shape:
            case "loser":
                yield from Race("race", ask=asking(shared), late=Sleep("1s"))
            case "loser to an activity":
                yield from Race(
                    "race", ask=asking(shared), late=Compute("slow", slow).best_effort()
                )
            case "inside a loser":
                yield from Race("race", ask=nested(shared), late=Sleep("1s"))
            case "failed branch":
                yield from Parallel("all", ask=failing(opening(shared)))
            case "failed group":
                yield from Parallel("all", ask=opening(shared), other=failing(()))
            case "winner":
                yield from Race("race", ask=opening(shared), late=Sleep("1s"))
            case "opened outside":
                reply = yield from opening(shared)
                yield from Race("race", ask=reply.wait(), late=Sleep("1s"))
    except WorkflowFailed:
        pass
    yield from ReceiveSignal("go")
    return (yield from shared[0].wait()) if awaits_later else "skipped"


REGISTRY = Registry(workflows=[review], activities=[hand_out, slow])


async def started(node, *arguments):
    """Start a run, and return its token once its group of branches has ended."""
    await node.start(review, *arguments, id="r")
    await asyncio.sleep(2)
    return TOKENS.pop()


async def check_refused(node, token, reason):
    """Check that every call with the token is refused for ``reason``."""
    for call in (
        lambda: node.complete_callback(token, "late"),
        lambda: node.fail_callback(token, ValueError("late")),
        lambda: node.beat_callback(token),
    ):
        with pytest.raises(CallbackOver, match=reason):
            await call()


@pytest.mark.sampled
@pytest.mark.parametrize("shape", ["loser", "inside a loser", "failed branch", "failed group"])
def test_a_callback_that_no_result_can_hold_is_refused_and_not_shown(shape):
    """Its timeout does not change the reason later."""

    async def main():
        async with virtual_node(REGISTRY) as node:
            token = await started(node, shape)
            await check_refused(node, token, "no longer awaited")
            view = await node.show("r")
            assert "callback" not in view.waiting_for
            assert "more" not in view.waiting_for
            assert [step.kind for step in view.standing] == ["signal"]
            await asyncio.sleep(5)
            await check_refused(node, token, "no longer awaited")
            await node.signal("r", "go")
            await node.reaches("r", "completed")
            await check_refused(node, token, "has ended.*completed")

    run_virtually(main())


@run
async def test_a_callback_that_loses_a_race_during_a_pause_is_refused():
    """The attempt in flight still ends the race, so a result would be acknowledged and never read."""
    async with virtual_node(REGISTRY) as node:
        token = await started(node, "loser to an activity")
        await node.pause("r")
        await node.beat_callback(token)
        await asyncio.sleep(2)
        await check_refused(node, token, "no longer awaited")
        await node.resume("r")
        await node.signal("r", "go")
        assert (await node.reaches("r", "completed")).result == "skipped"


@pytest.mark.parametrize("shape", ["winner", "opened outside"])
def test_a_callback_that_the_code_still_holds_stays_open(shape):
    """It can be completed before the code awaits it."""

    async def main():
        async with virtual_node(REGISTRY) as node:
            token = await started(node, shape, True)
            await node.complete_callback(token, "yes")
            await check_refused(node, token, "was already completed$")
            await node.signal("r", "go")
            assert (await node.reaches("r", "completed")).result == "yes"

    run_virtually(main())


@run
async def test_an_abandoned_callback_opens_again_when_the_code_awaits_it():
    """Python code can pass it out of a losing branch in a shared variable."""
    async with virtual_node(REGISTRY) as node:
        token = await started(node, "loser", True)
        await node.signal("r", "go")
        await asyncio.sleep(1)
        await node.complete_callback(token, "yes")
        assert (await node.reaches("r", "completed")).result == "yes"


@run
async def test_a_callback_stays_abandoned_after_a_retry():
    """A retry rebuilds the records of callbacks from the history, which has no mark."""
    async with virtual_node(REGISTRY) as node:
        token = await started(node, "loser")
        await node.terminate("r")
        await node.retry("r")
        await asyncio.sleep(1)
        await check_refused(node, token, "no longer awaited")


@run
async def test_a_timeout_is_not_reported_as_a_completion():
    """The holder is told which limit expired."""
    async with virtual_node(REGISTRY) as node:
        token = await started(node, "opened outside")
        await asyncio.sleep(5)
        await check_refused(node, token, "has timed out: it did not receive a result")


def test_a_test_may_script_a_result_for_a_callback_that_loses():
    """The late result is dropped."""
    outcome = testing.run(
        review,
        "loser",
        mocks={"hand_out": None},
        callbacks={"race/ask/reply": testing.Takes("2s", "late")},
        signals=[testing.Signal("go", after="3s")],
    )
    assert outcome.result == "skipped"
