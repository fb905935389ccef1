"""Cancelled updates whose responses depend on what their own run does next."""

import asyncio

import pytest

from raftoral import (
    RESULT,
    Compute,
    ForEach,
    Race,
    ReceiveSignal,
    Registry,
    RunRef,
    Saga,
    Sleep,
    Update,
    UsageError,
    WorkflowFailed,
    durable,
)
from tests.runtime.control.ask_flows import LEDGER, cluster, record
from tests.runtime.control.asks import retried, virtual

GATE = RunRef("gate")
TAKE = GATE.update("take", returns=str)


@durable
def gate():
    """Accept every request at once, and admit one holder at a time."""
    line, holder = [], None
    while True:
        won = yield from Race(None, take=Update("take").later(), give=ReceiveSignal("give"))
        if won.name == "take":
            line.append(won.value)
        elif won.value == "refuse":
            yield from line.pop().refuse(WorkflowFailed("Closed"))
        elif won.value == holder:
            holder = None
            yield from Compute(None, record, "out")
        if line and holder is None:
            holder = yield from Compute(None, record, "in")
            yield from line.pop(0).respond(holder)


def _enter():
    ticket = yield from TAKE.compensate(GATE.signal("give", RESULT))
    yield from Sleep("2s")
    return ticket


def _visit(_item=None):
    ticket = yield from _enter()
    yield from Compute("work", record, "work")
    yield from GATE.signal("give", ticket)


def _visits(shape):
    if shape == "fan":
        yield from ForEach(None, range(3), _visit)
    elif shape == "timed":
        yield from Race(None, _enter(), Sleep("1s"))
        yield from Compute("work", record, "work")
    elif shape == "bug":
        yield from TAKE.undone_by(lambda ticket: GATE.signal("give", ticket[9]))
    else:
        ticket = yield from TAKE
        try:
            yield from _visit()
        finally:
            yield from GATE.signal("give", ticket)


@durable
def visitor(shape: str):
    """Pass the gate in a saga."""
    yield from Saga(_visits(shape))


REGISTRY = Registry(workflows=[gate, visitor], activities=[record])


async def start(node, shape, *, is_taken=False):
    """Start the gate and the run ``r``."""
    await node.start(gate, id="gate")
    if is_taken:
        await node.update("gate", "take")
    await node.start(visitor, shape, id="r")
    await asyncio.sleep(1)


@pytest.mark.long
@virtual
async def test_a_failed_branch_frees_what_its_siblings_wait_for():
    """Each late grant is compensated."""
    async with cluster("work", registry=REGISTRY) as node:
        await start(node, "fan")
        assert (await node.reaches("r", "failed", 20)).error.name == "Broken"
    assert LEDGER == ["in", "out"] * 3


@pytest.mark.long
@pytest.mark.parametrize(("shape", "grants"), [("fan", 3), ("finally", 2)])
@virtual
async def test_a_cancelled_run_frees_what_it_waits_for(shape, grants):
    """A compensation or clean-up code releases it."""
    async with cluster(registry=REGISTRY) as node:
        await start(node, shape)
        await node.cancel("r")
        await node.reaches("r", "cancelled", 20)
    assert ["in", "out"] * grants == LEDGER


@pytest.mark.long
@pytest.mark.parametrize("then", ["grant", "refuse", "skip", "terminate"])
@virtual
async def test_a_time_limit_holds_and_only_the_end_waits(then):
    """The step's failure is ignored, and a retry still compensates its success."""
    async with cluster(registry=REGISTRY) as node:
        await start(node, "timed", is_taken=True)
        await asyncio.sleep(12)
        (step,) = (await node.show("r")).standing
        assert (step.target, LEDGER) == ("gate", ["in", "work"])
        if then == "terminate":
            await node.terminate("r")
            await node.retry("r")
        if then == "skip":
            await node.skip("r", f"undo/{step.path}")
        else:
            await node.signal("gate", "give", then if then == "refuse" else "in1")
        await node.reaches("r", "completed")
    assert LEDGER[2:] == ["out", "in", "out"] * (then in ("grant", "terminate"))


@pytest.mark.long
@pytest.mark.parametrize("reply", ["in1", "refuse"])
@virtual
async def test_a_retry_does_not_send_a_detached_step_again(reply):
    """The cut lies between the end of its race and its response. A compensated one refuses the retry."""
    async with cluster("work", registry=REGISTRY) as node:
        await start(node, "timed", is_taken=True)
        await asyncio.sleep(12)
        await node.signal("gate", "give", reply)
        await node.reaches("r", "failed")
        await asyncio.sleep(1)
        before = [*LEDGER]
        if reply == "refuse":
            await retried(node)
        else:
            with pytest.raises(UsageError, match="never goes back past work"):
                await retried(node)
    assert before + ["work"] * (reply == "refuse") == LEDGER


@virtual
async def test_a_bug_in_a_late_compensation_parks_the_run():
    """Another cancellation reports the step as not compensated."""
    async with cluster(registry=REGISTRY) as node:
        await start(node, "bug", is_taken=True)
        await node.cancel("r")
        await asyncio.sleep(12)
        await node.signal("gate", "give", "in1")
        assert "IndexError" in (await node.reaches("r", "parked")).reason
        await node.cancel("r")
        assert (await node.reaches("r", "failed")).error.name == "CompensationFailed"
