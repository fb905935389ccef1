"""A step that ends between the claim of its attempt and that attempt's start leaves no work in flight."""

import asyncio

import pytest

from raftoral import Compute, Now, Race, ReceiveSignal, Registry, RunHeld, activity, durable
from raftoral.replay.history import AttemptClaimed, is_kind
from tests import virtual
from tests.runtime.virtual_node import virtual_node


@activity("ping")
async def ping() -> None:
    """Fail the test's run if it is attempted."""
    raise KeyError("ping")


def lose_a_race(ending: str):
    """Lose a claimed step to a branch that ends in the same log entry."""
    yield from Race(None, step=Compute("lost", ping).at_most_once().best_effort(), now=Now())
    yield from ReceiveSignal("go") if ending == "wait" else Compute("bug", ping)


def play(story, ending):
    """Start a run, and play a story once it has lost its race."""

    async def main():
        versions = [durable("race", version=each, since=each)(lose_a_race) for each in (1, 2)]
        async with virtual_node(Registry(workflows=versions, activities=[ping])) as node:
            run = await node.start(versions[0], ending, id="r")
            await asyncio.sleep(2)
            assert any(is_kind(each, AttemptClaimed) for each in (await node.history("r")).events)
            await asyncio.wait_for(story(node, run), 60)

    virtual.run(main())


def test_a_later_hold_reaches_the_caller():
    """The whole run is held, so it also returns its permit and lets its schedule continue."""

    async def story(_node, run):
        with pytest.raises(RunHeld):
            await run.result()

    play(story, "hold")


def test_the_run_can_be_migrated():
    """It has no step in flight."""

    async def story(node, _run):
        await node.migrate("r", 2)
        assert (await node.show("r")).version == 2

    play(story, "wait")
