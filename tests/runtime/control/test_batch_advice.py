"""What the author of a batch is told about its names, its queues and its repair."""

import pytest

from raftoral import Compute, ForEach, Queue, Registry, activity, durable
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
async def test_a_step_that_leaves_the_queue_of_its_activity_warns_once(caplog, by_name):
    """Giving it a key in the same queue does not."""
    registry = Registry(workflows=[scans], activities=[scan], queues=[Queue("other", per_key=5)])
    async with virtual_node(registry) as node:
        for queue, warnings in ("scanner", 0), ("other", 1), ("other", 1):
            await node.run(scans, queue, by_name)
            assert caplog.text.count("queue scanner do not apply") == warnings
