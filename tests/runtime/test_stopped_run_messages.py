"""What a node says of runs that are paused, parked or held."""

import asyncio

import pytest

from raftoral import Registry, Sleep, activity, durable, testing
from raftoral.interface.explanations import why
from tests.harness.runs.outputs import suggested_commands
from tests.harness.runs.virtual_stage import VirtualStage

SOURCE = """
activity lock.open() timeout 1h idempotent
workflow passage version 1 () { compute lock.open() }
"""


@durable
def barge(how: str):
    """Raise an undeclared error in one of three ways."""
    yield from Sleep("1s")
    if how == "raise":
        raise ValueError(how)
    assert how != "assert"
    int(how)


def on_node(member, scenario):
    """Run a scenario on a node in virtual time."""
    stage = VirtualStage()

    async def main():
        await stage.start(Registry.of(member))
        await scenario(stage.node)

    assert not stage.run(main())


@pytest.mark.parametrize("how", ["raise", "assert", "call"])
def test_only_a_raise_statement_names_workflow_failed(how):
    """A test says the same as `show`."""

    async def scenario(node):
        await node.start(barge, how, id="r")
        await asyncio.sleep(2)
        text = str(why(await node.show("r"), 0))
        assert ("parked" in text, "`WorkflowFailed`" in text) == (True, how == "raise")

    on_node(barge, scenario)
    with pytest.raises((ValueError, AssertionError)) as raised:
        testing.run(barge, how)
    assert ("`WorkflowFailed`" in str(raised.value.__notes__)) == (how == "raise")


def test_a_paused_run_shows_its_pending_cancellation():
    """The command that it offers ends the run."""

    async def slow():
        await asyncio.sleep(100)

    async def scenario(node):
        await node.deploy(SOURCE)
        await node.start("passage", id="r")
        await asyncio.sleep(1)
        await node.pause("r")
        assert "cancel" not in str(why(await node.show("r"), 0))
        await node.cancel("r")
        view = await node.show("r")
        assert "its cancellation is pending" in str(why(view, 0))
        assert suggested_commands(view) == ["`raftoral resume r` lets its cancellation proceed"]
        await node.resume("r")
        await asyncio.sleep(2)
        view = await node.show("r")
        assert (view.status, view.cancel_requested) == ("cancelled", False)

    on_node(activity("lock.open")(slow), scenario)


def test_a_hold_keeps_its_age():
    """Neither a migration nor a pause makes it younger than the run's own view says."""

    async def scenario(node):
        await node.deploy(SOURCE)
        await node.start("passage", id="r")
        await node.attention()
        await asyncio.sleep(5)
        await node.deploy(SOURCE.replace("version 1", "version 2"))
        await node.migrate("r", 2)
        await node.pause("r")
        await asyncio.sleep(5)
        [cause] = [each for each in (await node.attention()).causes if each.kind == "held"]
        assert (cause.version, cause.since) == (2, (await node.show("r")).holds[0].since)

    on_node(activity("lock.open")(lambda: {}["gate"]), scenario)
