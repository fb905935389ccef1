"""A retry after the verdict that a step which has ended in doubt was not done."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    ContinueAsNew,
    Parallel,
    ReceiveSignal,
    Registry,
    Sleep,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
    remember,
)
from raftoral.formats import FEATURES, NEWEST
from raftoral.ids import RunId
from raftoral.machines import commands
from raftoral.replay.rules import RELEASE_2_0
from raftoral.runtime.control.starts import Starts
from raftoral.testing import World
from tests.runtime.control.asks import virtual
from tests.runtime.control.hold_flows import CALLS, DONE, FAULTS, keyed, reset, state, step, work
from tests.runtime.virtual_node import virtual_node

RWF = """
record Receipt { what: string }
activity work(what: string) -> Receipt timeout 5s
workflow text version 1 () -> string {
  compute card = work("card")
  return "paid"
}
"""


@activity("in_parts")
async def in_parts() -> None:
    """Store a part, and then do some work."""
    await remember("first", work, "first")
    await work("card")


def _check():
    yield from Sleep("500ms")
    yield from step("", "check")


@durable
def buy(how: str):
    """Pay, alone or beside another step."""
    if how == "parts":
        yield from Compute("card", in_parts)
    elif how == "two":
        yield from Parallel("both", card=step("", "card"), cash=step("", "cash"))
    elif how == "sibling":
        yield from Parallel("both", card=step("", "card"), check=_check())
    elif how == "child":
        yield from CallWorkflow("c", buy, "")
    else:
        yield from step(how, "card")
    return "paid"


@durable
def twice(is_first: bool):
    """Leave the same step in doubt in two generations."""
    try:
        yield from Parallel("both", card=step("", "card"), check=_check())
    except WorkflowFailed:
        if not is_first:
            raise
        yield from ReceiveSignal("go")
        yield from ContinueAsNew(False)


REGISTRY = Registry(workflows=[buy, twice], activities=[work, keyed, in_parts])


@asynccontextmanager
async def cancelled(how, run="r", **faults):
    """Run a node on which a run was cancelled after the response to its payment was lost."""
    reset(card="lost", **faults)
    async with virtual_node(REGISTRY, dev=True) as node:
        if how == "rwf":
            await node.deploy(RWF)
        await (node.start("text", id="r") if how == "rwf" else node.start(buy, how, id="r"))
        await cancel(node, run)
        yield node


async def cancel(node, run="r"):
    """Cancel a run once its steps have failed."""
    await asyncio.sleep(0.2)
    await node.cancel(run)
    assert await state(node, run) == "cancelled"


async def refusal(node):
    """Return why a retry is refused, which `show` must say too."""
    with pytest.raises(UsageError, match="may have had an effect") as raised:
        await node.retry("r")
    assert str(raised.value).endswith((await node.show("r")).retry_refusal)
    return str(raised.value)


async def doubts(node):
    """Return whether each step that a retry repeats is shown as in doubt."""
    return [each.unknown for each in (await node.show("r")).retry_steps]


async def say_not_done(node, run="r"):
    """Give the verdict that the refusal names."""
    path = (await node.show(run)).holds[0].path
    assert f"`raftoral resolve {run} {path} --fail`" in await refusal(node)
    await node.resolve(run, path, "fail")


@pytest.mark.parametrize("how", ["", "keyed", "once", pytest.param("rwf", marks=pytest.mark.long)])
@virtual
async def test_the_verdict_lets_a_retry_attempt_the_step_with_its_key(how):
    """The refusal names that verdict."""
    async with cancelled(how) as node:
        await say_not_done(node)
        assert (await node.show("r")).retry_refusal == ""
        assert await doubts(node) == [False]
        FAULTS.clear()
        await node.retry("r")
        assert (await state(node), CALLS, len(DONE)) == ("paid", ["card"] * 2, 1)


@pytest.mark.parametrize("how", ["", "once"])
@virtual
async def test_a_terminated_run_needs_no_second_verdict(how):
    """Without the first, its retry would hold the step again. That plan must not outlive the verdict."""
    reset(card="lost")
    async with virtual_node(REGISTRY, dev=True) as node:
        await node.start(buy, how, id="r")
        assert await state(node) == "in doubt"
        await node.terminate("r")
        await node.retry("r", dry_run=True)
        assert await doubts(node) == [True]
        await node.resolve("r", "card", "fail")
        assert await doubts(node) == [False]
        FAULTS.clear()
        await node.retry("r")
        assert (await state(node), CALLS, len(DONE)) == ("paid", ["card"] * 2, 1)


@pytest.mark.long
@virtual
async def test_the_verdict_ends_only_the_earlier_doubt():
    """A refused connection revives none, and a second lost response needs a second verdict."""
    async with cancelled("") as node:
        await say_not_done(node)
        FAULTS["card"] = "down"
        await node.retry("r")
        await cancel(node)
        FAULTS["card"] = "lost"
        await node.retry("r")
        await cancel(node)
        await say_not_done(node)
        FAULTS.clear()
        await node.retry("r")
        assert await state(node) == "paid"


@virtual
async def test_each_step_in_doubt_needs_a_verdict():
    """The refusal counts the others."""
    async with cancelled("two", cash="lost") as node:
        assert "1 more in doubt" in await refusal(node)
        await node.resolve("r", (await node.show("r")).holds[0].path, "fail")
        await say_not_done(node)
        FAULTS.clear()
        await node.retry("r")
        assert await state(node) == "paid"


@pytest.mark.long
@virtual
async def test_a_verdict_in_a_child_lets_its_parent_be_retried():
    """The parent has failed with that child."""
    async with cancelled("child", run="r/0/c") as node:
        await say_not_done(node, "r/0/c")
        FAULTS.clear()
        await node.retry("r")
        assert await state(node) == "paid"


@pytest.mark.sampled
@pytest.mark.parametrize("obstacle", ["done", "parts", "format"])
@virtual
async def test_a_verdict_that_cannot_help_is_not_advised(obstacle, monkeypatch):
    """The step was done, or a part of it was, or the verdict was applied under format 6."""
    async with cancelled("parts" if obstacle == "parts" else "") as node:
        assert ("--fail" in await refusal(node)) == (obstacle != "parts")
        with monkeypatch.context() as patched:
            if obstacle == "format":
                patched.setitem(FEATURES, "retry.not_done", NEWEST + 1)
            await node.resolve("r", "card", "done" if obstacle == "done" else "fail")
        assert "--fail" not in await refusal(node)


@pytest.mark.long
@pytest.mark.parametrize("is_late", [False, True])
@virtual
async def test_a_verdict_covers_no_later_generation(is_late, monkeypatch):
    """It is given before the run continues as new, or in a run of 2.0 afterwards."""
    if is_late:
        monkeypatch.setattr(Starts, "rules", lambda _: RELEASE_2_0)
    reset(card="lost", check="declined")
    async with virtual_node(REGISTRY, dev=True) as node:
        await node.start(twice, True, id="r")
        await state(node)
        path = (await node.show("r")).holds[0].path
        if not is_late:
            await node.resolve("r", path, "fail")
        await node.signal("r", "go")
        assert await state(node) == "failed"
        if is_late:
            await node.resolve("r", f"{path}@0", "fail")
        await say_not_done(node)
        await node.retry("r")


def test_a_world_follows_the_verdict():
    """Here a sibling's failure has cancelled the step."""
    reset(card="lost", check="declined")
    world, retry = World(REGISTRY, real=True), commands.RetryRun(RunId("run"), 0, thorough=True)
    world.start(buy, "sibling")
    world.run()
    with pytest.raises(UsageError, match="--fail"):
        world.propose(retry)
    world.resolve("run", world.holds()[0].path, "fail")
    FAULTS.clear()
    world.propose(retry)
    world.run()
    assert (world.status("run"), CALLS.count("card")) == ("completed", 2)
