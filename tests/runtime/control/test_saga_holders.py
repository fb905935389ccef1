"""One run at a time may undo a piece of work: a fork takes over the open sagas that it copies."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    Flow,
    RaftoralError,
    ReceiveSignal,
    Saga,
    UsageError,
    activity,
    durable,
)
from tests.advice.following import follow_on
from tests.harness.runs.player import play
from tests.runtime.remote.rig import app, cluster, in_virtual_time

pytestmark = pytest.mark.long

AFTER_CHARGE = 2


def _steps() -> Flow[None]:
    yield from Compute("pay", "bank", "charge").compensate("bank", "refund")
    yield from ReceiveSignal("packed", bool)


@durable
def buy() -> Flow[None]:
    yield from Saga(_steps())


@durable
def shop() -> Flow[None]:
    yield from CallWorkflow("c", buy)


@asynccontextmanager
async def charged(folder, *, is_terminated=True):
    """Yield a client and the bank's ledger, once the run ``r`` has charged."""
    ledger = []

    async def bank(what: str) -> None:
        ledger.append(what)

    code = app(activity("bank")(bank), workflows=[buy, shop])
    async with cluster(folder, 1, lambda *_: code, groups=2) as site:
        await site.client.start(buy, id="r")
        await asyncio.sleep(1)
        if is_terminated:
            await site.client.terminate("r")
        yield site.client, ledger


@in_virtual_time
async def test_a_fork_that_has_refunded_leaves_nothing_to_take_over(tmp_path):
    """A fork from before the charge shares no work."""
    async with charged(tmp_path) as (node, ledger):
        await node.fork("r", AFTER_CHARGE, new_id="a")
        await node.fork("r", AFTER_CHARGE, new_id="a")
        with pytest.raises(UsageError, match=r"run a has taken over step `pay`.* terminate"):
            await node.fork("r", AFTER_CHARGE, new_id="b")
        await node.cancel("a")
        await node.reaches("a", "cancelled")
        for call in (node.fork("r", AFTER_CHARGE, new_id="b"), node.retry("r")):
            with pytest.raises(UsageError, match="Retry or fork that run instead"):
                await call
        assert "run a has taken over" in (await node.show("r")).retry_refusal
        assert ledger == ["charge", "refund"]
        await node.fork("r", 1, new_id="b")


@in_virtual_time
async def test_a_discarded_fork_passes_the_saga_on(tmp_path):
    """Another fork or the source gets it, and the discarded one cannot continue beside them."""
    async with charged(tmp_path) as (node, ledger):
        for fork in "ab":
            await node.fork("r", AFTER_CHARGE, new_id=fork)
            with pytest.raises(UsageError, match="taken over") as refused:
                await node.retry("r")
            await follow_on(
                str(refused.value),
                "runtime/control/retry/saga_holders.py: terminate",
                fork,
                node=node,
            )
        await node.retry("r")
        for fork in "ab":
            with pytest.raises(UsageError, match="run r has taken over"):
                await node.retry(fork)
        await node.cancel("r")
        await node.reaches("r", "cancelled")
        assert ledger == ["charge", "refund"]


@in_virtual_time
async def test_the_retry_of_a_parent_gives_its_child_the_saga_back(tmp_path):
    async with charged(tmp_path) as (node, ledger):
        ledger.clear()
        await node.start(shop, id="p")
        await asyncio.sleep(1)
        await node.terminate("p/0/c")
        await node.reaches("p", "failed")
        await node.fork("p/0/c", AFTER_CHARGE, new_id="a")
        with pytest.raises(UsageError, match=r"p/0/c would fail again: run a has .* terminate"):
            await node.retry("p")
        await node.terminate("a")
        await node.retry("p")
        await node.reaches("p/0/c", "running")
        await node.signal("p/0/c", "packed", True)
        await node.reaches("p", "completed")
        assert ledger == ["charge"]


@pytest.mark.parametrize("is_deleted", [False, True])
@in_virtual_time
async def test_a_holder_that_may_have_undone_the_step_leaves_a_way_on(tmp_path, is_deleted):
    """It was deleted, or retried, so its history no longer tells."""
    async with charged(tmp_path) as (node, ledger):
        await node.fork("r", AFTER_CHARGE, new_id="a")
        await node.terminate("a")
        if is_deleted:
            await node.delete("a")
            with pytest.raises(UsageError, match=r"work\. It is gone.* by hand.* start a new run"):
                await node.retry("r")
            return
        await node.retry("a")
        await node.terminate("a")
        with pytest.raises(UsageError, match="Retry or fork that run instead"):
            await node.retry("r")
        await node.retry("a")
        await node.cancel("a")
        await node.reaches("a", "cancelled")
        assert ledger == ["charge", "refund"]


@pytest.mark.parametrize("is_completed", [False, True])
@in_virtual_time
async def test_of_simultaneous_forks_only_one_starts(tmp_path, is_completed):
    """That is also so if the source's own saga has completed."""
    async with charged(tmp_path, is_terminated=not is_completed) as (node, _):
        if is_completed:
            await node.signal("r", "packed", True)
            await node.reaches("r", "completed")
        forks = (node.fork("r", AFTER_CHARGE, new_id=each) for each in "abc")
        outcomes = await asyncio.gather(*forks, return_exceptions=True)
        assert sum(isinstance(each, RaftoralError) for each in outcomes) == 2


def test_a_story_with_two_cancelled_forks_keeps_the_laws():
    saga = ["generation", "g", {}, ["book", "book1", {}], ["nap", "nap2", {"s": 20}]]
    forks = [{"do": "fork", "at": "r0", "position": 2, "gap": 1}] * 2
    cancels = [{"do": "cancel", "gap": 1}] * 2
    actions = [{"do": "terminate", "gap": 1}, *forks, *cancels]
    record = play({"runs": [{"generations": [saga]}], "actions": actions})
    assert (record.violations, len(record.accepted(None, "fork"))) == ([], 1)
    assert len(record.services.released) == 1
