"""A verdict on a step of a terminated run is applied by the run's next replay."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    Compute,
    Flow,
    Parallel,
    Race,
    ReceiveSignal,
    Saga,
    Sleep,
    UnknownDefinition,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.runtime.control.retry import retry_versions
from tests.runtime.remote.rig import app, cluster, in_virtual_time

pytestmark = pytest.mark.long


def _pay(what: str) -> Flow[str]:
    step = Compute("pay", "bank", what)
    return (yield from step.undone_by(lambda paid: Compute("refund", "bank", "refund " + paid)))


def _late() -> Flow[None]:
    yield from Sleep("1s")


def _racing(what: str) -> Flow[None]:
    yield from Race("first", card=_pay(what), late=_late())
    yield from ReceiveSignal("go", int)


@durable
def racing(what: str) -> Flow[None]:
    yield from Saga(_racing(what))


def _sold_out() -> Flow[None]:
    yield from Sleep("1s")
    raise WorkflowFailed("SoldOut")


def _tolerant() -> Flow[None]:
    try:
        yield from Parallel("both", card=_pay("lost"), stock=_sold_out())
    except WorkflowFailed:
        yield from ReceiveSignal("go", int)


@durable
def tolerant() -> Flow[None]:
    yield from Saga(_tolerant())


@asynccontextmanager
async def terminated(folder, workflow, *arguments):
    """Yield a client, the bank's calls, and the one entry of a run that was terminated."""
    calls = []

    async def bank(what: str) -> str:
        calls.append(what)
        if what == "slow":
            await asyncio.sleep(2)
        elif calls.count(what) == 1:
            raise TimeoutError
        return what

    code = app(activity("bank")(bank), workflows=[racing, tolerant])
    async with cluster(folder, 1, lambda *_: code) as site:
        await site.client.start(workflow, *arguments, id="r")
        await asyncio.sleep(9)
        await site.client.terminate("r")
        (hold,) = (await site.client.show("r")).holds
        yield site.client, calls, hold.path


@pytest.mark.parametrize(("what", "later"), [("lost", []), ("slow", ["refund slow"] * 2)])
@in_virtual_time
async def test_a_race_is_retried_after_its_losers_step_was_not_done(tmp_path, what, later):
    """The step itself needs no compensation then, and a compensation is attempted again."""
    async with terminated(tmp_path, racing, what) as (node, calls, step):
        await node.resolve("r", step, "fail")
        await node.retry("r")
        await node.signal("r", "go", 1)
        view = await node.reaches("r", "completed")
        assert (view.holds, calls) == ([], [what, *later])


@in_virtual_time
async def test_a_step_undone_by_hand_while_its_code_was_missing_is_not_undone_again(tmp_path):
    """Its history has no compensation, since that needs the step's result."""

    async def lack_code(*_):
        raise UnknownDefinition("this node lacks the code")

    async with terminated(tmp_path, tolerant) as (node, _, step):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(retry_versions, "inspect_run", lack_code)
            await node.resolve("r", step, "done")
        with pytest.raises(UsageError, match="done by hand"):
            await node.retry("r")
