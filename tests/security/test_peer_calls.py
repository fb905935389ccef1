"""Members send each other the views of an encrypted run only in encrypted form."""

import asyncio

import pytest

from raftoral import Compute, Registry, WorkflowFailed, activity, workflow
from raftoral.security.keys import create_ring
from tests.harness.runs.cluster_stage import ClusterStage

CARD = "4111-1111"


@activity("charge")
async def charge(card: str) -> None:
    """Fail with a message that quotes the argument."""
    raise WorkflowFailed("Declined", f"card {card} is declined")


@workflow("pay", version=1)
def pay(card: str):
    """Wait between two attempts."""
    yield from Compute("charge", charge, card).retry(2, first="1h", longest="1h")


@pytest.mark.long
def test_the_steps_that_an_owner_reports_are_encrypted(tmp_path):
    """They quote the last error of each step."""
    create_ring(tmp_path / "keys.json")
    stage, calls = ClusterStage(1), {}

    async def main():
        registry = Registry(workflows=[pay], activities=[charge], lint=False)
        await stage.start(registry, encryption=tmp_path / "keys.json")
        await asyncio.sleep(5)
        await stage.node.start_run("pay", [CARD], id="r")
        await asyncio.sleep(1)
        member = next(each for each in stage.members if not each.owns_runs())
        call = member.engine.transport.call

        async def observe(node, method, *args):
            calls[method] = await call(node, method, *args)
            return calls[method]

        member.engine.transport.call, stage.node._with_engine = observe, member.ask
        for view in [await stage.node.show("r"), *await stage.node.list()]:
            assert CARD in view.standing[0].message

    assert stage.run(main()) == []
    assert {"run.show", "run.pending"} <= calls.keys()
    assert CARD not in repr(calls)
