"""What the author of a batch is told about its names, its queues and its repair."""

import asyncio

import pytest

from raftoral import Compute, ForEach, Queue, Registry, activity, durable
from tests.advice.following import follow_on
from tests.runtime.definitions.releases import Project
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node

PARENT = """
@durable
def parent():
    yield from ForEach("all", "abc", lambda n: CallWorkflow("one", flow, n)).tolerate()
    yield from Compute("report", "send", "report")
    raise WorkflowFailed("Incomplete")
"""


def test_a_refused_retry_says_what_a_fork_repeats_and_how_edited_code_is_corrected(tmp_path):
    """Python code cannot be amended."""
    app = Project(tmp_path)

    @app.play
    async def _():
        app.fail("c")
        await app.release(
            "yield from Compute('x', 'send', n).raises('Refused')", parameters="n", more=PARENT
        )
        refusal = (await app.start("parent")).retry_refusal
        assert "may repeat 1 completed step and all steps of 3 child runs" in refusal
        assert "restart the nodes on the fix and run `raftoral retry r`" in refusal
        assert "amend" not in refusal
        fixed = PARENT.replace('raise WorkflowFailed("Incomplete")', "return 3")
        await app.release(
            "yield from Compute('x', 'send', n).raises('Refused')", parameters="n", more=fixed
        )
        await follow_on(refusal, "runtime/control/retry/refusals.py: retry VALUE", node=app.node)
        assert (await app.view()).result == 3


@pytest.mark.parametrize(("names", "shown"), [(["x/y"], "'x/y'"), (["p", "q", "q"], "[q]")])
def test_a_bad_name_of_an_item_is_shown_with_its_remedy(tmp_path, names, shown):
    """The remedy continues the parked run."""
    app = Project(tmp_path)
    body = f"yield from ForEach('all', {names}, lambda n: Compute('x', 'send', n), by=str)"

    @app.play
    async def _():
        await app.release(body)
        reason = (await app.start()).reason
        assert shown in reason
        assert "omit `by`" in reason
        await app.release(body.replace(", by=str", ""))
        assert (await app.view()).status == "completed"


@activity("scan", queue=Queue("scanner", concurrency=1))
async def scan() -> None:
    """Do nothing."""


@durable
def scans(queue: str, by_name: bool):
    """Scan twice in a queue."""
    step = Compute("scan", "scan" if by_name else scan).queue(queue, key="k")
    yield from ForEach("all", range(2), lambda _: step)


@pytest.mark.warns("has no effect in queue")
@pytest.mark.parametrize("by_name", [False, True])
@run
async def test_a_step_that_leaves_the_queue_of_its_activity_parks(by_name):
    """Giving it a key in the same queue does not."""
    registry = Registry(workflows=[scans], activities=[scan], queues=[Queue("other", per_key=5)])
    async with virtual_node(registry) as node:
        await node.run(scans, "scanner", by_name)
        started = await node.start(scans, "other", by_name)
        await asyncio.sleep(60)
        view = await started.status()
        assert (view.status, "queue scanner" in view.reason) == ("parked", True)


@run
async def test_a_step_whose_function_has_a_registered_namesake_parks():
    """Neither function is called."""
    namesake = activity("scan")(lambda: pytest.fail("it is called"))
    async with virtual_node(Registry(workflows=[scans], activities=[namesake])) as node:
        started = await node.start(scans, "scanner", False)
        await asyncio.sleep(60)
        view = await started.status()
        assert (view.status, "another function" in view.reason) == ("parked", True)
