"""An attempt that may have worked stays on record through every stop, and correct programs keep running."""

import asyncio
from contextlib import asynccontextmanager, closing, suppress

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    ContinueAsNew,
    ForEach,
    Parallel,
    Race,
    Registry,
    RunHeld,
    Saga,
    Sleep,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.replay.history import ActivityEnded
from raftoral.storage.memory import MemoryDisk, MemoryNodeStore
from raftoral.testing import InTurn, Resolve, Takes, World, run
from tests.runtime.control.hold_flows import (
    CALLS,
    DONE,
    Declined,
    Receipt,
    keyed,
    reset,
    revert,
    step,
    work,
)
from tests.runtime.virtual_node import virtual_node
from tests.virtual import in_virtual_time

OPTIONAL = set()
"""The work that a release has made ``best_effort``."""


@activity("charge")
async def charge() -> None:
    """Do some work without any declaration."""
    await work("charge")


@durable
def shipment(how: str):
    """Ship in a run of its own."""
    yield from step(how, "ship")


def _ship(how):
    if "child" not in how:
        is_optional = "ship" in OPTIONAL  # raftoral: allow RPY16 because it stands for a release
        return step(f"{how} best" if is_optional else how, "ship")
    call = CallWorkflow("ship", shipment, how.replace("best", ""))
    return call.best_effort() if "best" in how else call


def _order(how):
    yield from step("undo", "pay")
    yield from _ship(how)


@durable
def order(how: str):
    """Pay and ship in a saga, and then wait."""
    yield from Saga(_order(how))
    yield from Sleep("1m")


def _check():
    yield from Sleep("1s")
    yield from step("", "check")


@durable
def billing(how: str):
    """Send an invoice if shipping fails, or the check beside it."""
    try:
        yield from (Parallel("both", a=_ship(how), b=_check()) if "beside" in how else _ship(how))
    except WorkflowFailed:
        yield from step("", "invoice")
    finally:
        yield from step("", "close")


def _locked_order():
    yield from step("undo", "pay")
    try:
        yield from _ship("")
    finally:
        yield from step("", "unlock")


def _mailed_order():
    yield from _order("")
    yield from step("best", "mail")


@durable
def shaped(shape: str):
    """Pay and ship, followed by clean-up or by a mail, or beside a check."""
    if shape != "beside":
        yield from Saga(_locked_order() if shape == "locked" else _mailed_order())
        return
    try:
        yield from Parallel("both", a=Saga(_order("")), b=_check())
    except WorkflowFailed:
        yield from step("", "invoice")


@durable
def sale():
    """Pay and ship."""
    yield from Saga(_order(""))


@durable
def agent():
    """Leave a sale to a child."""
    yield from CallWorkflow("c", sale)


@durable
def impatient(child: str):
    """Give a sale five seconds."""
    yield from Race("limit", CallWorkflow("c", child).best_effort(), Sleep("5s"))


def _order_beside_check():
    yield from step("undo", "pay")
    yield from Parallel("both", a=_ship(""), b=_check())


@durable
def looping(is_first: bool, waits: bool = False):
    """Continue as new after an order's failure."""
    if is_first:
        with suppress(WorkflowFailed):
            yield from Saga(_order_beside_check())
        if waits:
            yield from Sleep("1d")
        yield from ContinueAsNew(False)


@durable
def batch():
    """Ship in three children, and send an invoice if the check beside them fails."""
    children = ForEach("each", range(3), lambda _: _ship("child"))
    try:
        yield from Parallel("both", a=children, b=_check())
    except WorkflowFailed:
        yield from step("", "invoice")


@durable
def undeclared():
    """Charge."""
    yield from Compute("charge", charge)


REGISTRY = Registry(
    workflows=[
        order,
        shipment,
        billing,
        shaped,
        sale,
        agent,
        impatient,
        looping,
        batch,
        undeclared,
    ],
    activities=[work, keyed, revert, charge],
    lint=False,
)


@pytest.fixture(autouse=True)
def first_release():
    """Make no work ``best_effort``."""
    yield
    OPTIONAL.clear()


@asynccontextmanager
async def started(workflow, *arguments, store=None, **faults):
    """Yield a node on which the run ``r`` has run for two seconds."""
    reset(**faults)
    async with virtual_node(REGISTRY, store=store) as node:
        await node.start(workflow, *arguments, id="r")
        await asyncio.sleep(2)
        yield node


async def after(node, seconds, run="r"):
    """Return a run's status after some time, and its steps in doubt."""
    await asyncio.sleep(seconds)
    view = await node.show(run)
    return view.status, [each.path for each in view.holds if each.in_doubt]


# ------------------------------------------------------------------ cancelling a saga
@pytest.mark.parametrize("how", ["", "keyed", "once", "child"])
@in_virtual_time
async def test_goods_are_not_both_shipped_and_refunded(how):
    """The attempt ends first, also that of an async activity, and `show` says so meanwhile."""
    async with started(order, how, ship="slow") as node:
        await node.cancel("r")
        assert await after(node, 20) == ("running", [])
        assert [each.cancelling for each in (await node.show("r")).standing] == [True]
        await node.reaches("r", "cancelled", 20)
    assert CALLS == ["pay", "ship"]


@pytest.mark.parametrize("how", ["best", "child best"])
@in_virtual_time
async def test_a_long_poll_does_not_delay_the_refund(how):
    """It is ``best_effort``."""
    async with started(order, how, ship="slow") as node:
        await node.cancel("r")
        await node.reaches("r", "cancelled", 2)
    assert CALLS == ["pay", "ship", "revert pay"]


@in_virtual_time
async def test_a_read_in_flight_needs_no_operator():
    """It returns, and the saga's next step takes the cancellation."""

    def body():
        yield from step("undo", "pay")
        yield from step("", "read")
        yield from step("", "ship")

    @durable
    def reading():
        yield from Saga(body())

    reset(read="slow")
    async with virtual_node(Registry(workflows=[reading], activities=[work, revert])) as node:
        await node.start(reading, id="r")
        await asyncio.sleep(2)
        await node.cancel("r")
        assert await after(node, 30) == ("cancelled", [])
    assert CALLS == ["pay", "read", "revert pay"]


@pytest.mark.parametrize(
    ("fault", "end"), [("down", ("cancelled", [])), ("lost", ("running", ["ship"]))]
)
@in_virtual_time
async def test_a_step_that_waits_for_its_next_retry_makes_no_further_attempt(fault, end):
    """The refund follows only if no attempt can have worked."""
    async with started(order, "keyed", ship=fault) as node:
        await node.cancel("r")
        before = CALLS.count("ship")
        assert await after(node, 120) == end
    assert (CALLS.count("ship"), "revert pay" in CALLS) == (before, fault == "down")


@pytest.mark.parametrize(("verdict", "is_refunded"), [("fail", True), ("done", False)])
@in_virtual_time
async def test_a_verdict_decides_about_the_refund(verdict, is_refunded):
    """The hold says why it outlasts the cancellation."""
    async with started(order, "", ship="lost") as node:
        await node.cancel("r")
        assert await after(node, 60) == ("running", ["ship"])
        assert "must not compensate" in (await node.show("r")).attempts[0].hold_cause
        result = {"result": {"what": "ship"}} if verdict == "done" else {}
        await node.resolve("r", "ship", verdict, **result)
        await node.reaches("r", "cancelled")
    assert ("revert pay" in CALLS) == is_refunded


@in_virtual_time
async def test_a_release_that_adds_best_effort_frees_the_run():
    """It needs no verdict."""
    disk = MemoryDisk()
    async with started(order, "", store=MemoryNodeStore(disk), ship="lost") as node:
        await node.cancel("r")
        assert await after(node, 120) == ("running", ["ship"])
    OPTIONAL.add("ship")
    async with virtual_node(REGISTRY, store=MemoryNodeStore(disk)) as node:
        await node.reaches("r", "cancelled")
    assert CALLS == ["pay", "ship", "revert pay"]


@in_virtual_time
async def test_a_cancellation_during_the_last_step_undoes_a_saga_that_can_undo_all():
    """Otherwise the run would end as cancelled with all its work done."""
    async with started(order, "undo", ship="slow") as node:
        await node.cancel("r")
        await node.reaches("r", "cancelled", 40)
    assert CALLS == ["pay", "ship", "revert ship", "revert pay"]


@in_virtual_time
async def test_a_saga_that_could_not_be_undone_is_listed():
    """Its run ends as cancelled, with goods that were shipped and paid."""
    async with started(order, "", ship="slow") as node:
        await node.cancel("r")
        view = await node.reaches("r", "cancelled", 40)
    assert [(each.path, each.in_doubt) for each in view.holds] == [("ship", False)]


@pytest.mark.parametrize(
    ("shape", "status", "calls", "listed"),
    [
        ("locked", "completed", ["pay", "ship", "unlock"], []),
        ("mailed", "cancelled", ["pay", "ship", "revert pay"], ["ship"]),
    ],
)
@in_virtual_time
async def test_only_clean_up_may_follow_the_last_step(shape, status, calls, listed):
    """Any other effect takes the cancellation, and the shipment is then listed."""
    async with started(shaped, shape, ship="slow") as node:
        await node.cancel("r")
        view = await node.reaches("r", status, 40)
    assert (CALLS, [each.path for each in view.holds]) == (calls, listed)


@in_virtual_time
async def test_a_release_may_add_best_effort_to_a_step_that_has_completed_a_saga():
    """The history still replays, and the invoice no longer waits. The saga stays listed."""
    disk = MemoryDisk()
    faults = {"ship": "slow", "check": "declined"}
    async with started(shaped, "beside", store=MemoryNodeStore(disk), **faults) as node:
        assert await after(node, 60) == ("running", ["both/a/ship"])
    assert sorted(CALLS) == ["check", "pay", "ship"]
    OPTIONAL.add("ship")
    async with virtual_node(REGISTRY, store=MemoryNodeStore(disk)) as node:
        assert await after(node, 1) == ("completed", ["both/a/ship"])
    assert CALLS[3:] == ["invoice"]


@pytest.mark.parametrize("child", ["sale", "agent"])
@in_virtual_time
async def test_a_child_that_has_lost_its_race_compensates_and_lists_what_it_cannot_undo(child):
    """Nobody would get its result."""
    async with started(impatient, child, ship="slow") as node:
        (seller,) = await node.list(name="sale")
        view = await node.reaches(seller.id, "cancelled", 40)
    assert (CALLS, [each.path for each in view.holds]) == (["pay", "ship", "revert pay"], ["ship"])


@in_virtual_time
async def test_work_that_a_saga_could_not_undo_stays_listed_in_the_next_generation():
    """A sibling's failure has refunded the goods."""
    async with started(looping, True, ship="slow", check="declined") as node:
        view = await node.reaches("r", "completed", 40)
    assert [each.path for each in view.holds] == ["both/a/ship@0"]


@in_virtual_time
async def test_so_it_is_while_the_run_waits_until_an_operator_closes_the_entry():
    """A termination would otherwise forget it."""
    async with started(looping, True, True, ship="slow", check="declined") as node:
        assert await after(node, 60) == ("running", ["both/a/ship"])
        await node.resolve("r", "both/a/ship", "done")
        assert await after(node, 60) == ("running", [])


@in_virtual_time
async def test_a_child_in_rwf_is_awaited_too():
    """Its stored program does not say whether the call was ``best_effort``."""
    source = """
        activity work(what: string) -> json timeout 1h
        workflow parcel version 1 () {
          compute work("ship")
        }
        workflow trade version 1 () {
          saga {
            compute work("pay") compensate work("refund")
            call parcel()
          }
        }
    """
    reset(ship="slow")
    async with virtual_node(REGISTRY) as node:
        await node.deploy(source)
        await node.start("trade", id="r")
        await asyncio.sleep(2)
        await node.cancel("r")
        await node.reaches("r", "completed", 40)
    assert CALLS == ["pay", "ship"]


def test_the_test_world_agrees():
    """A mock that takes time is not interrupted inside the saga."""
    receipts = InTurn(Receipt("pay"), Takes("12s", Receipt("ship")))
    with closing(World(REGISTRY, mocks={work: receipts, revert: None})) as world:
        world.start(order, "")
        world.at("2s", lambda: world.cancel("run"))
        world.run()
        ends = [(each.path, each.ok) for each in world.events() if isinstance(each, ActivityEnded)]
        assert ends == [("pay", True), ("ship", True)]
        assert [each.path for each in world.holds()] == ["ship"]


# ------------------------------------------------------------------ falling back
@pytest.mark.parametrize("fault", ["lost", "slow"])
@in_virtual_time
async def test_a_fallback_waits_for_the_verdict_on_a_cancelled_sibling(fault):
    """The sibling was held, or was interrupted."""
    async with started(billing, "beside", ship=fault, check="declined") as node:
        assert await after(node, 60) == ("running", ["both/a/ship"])
        view = await node.show("r")
        assert (view.held, [each.kind for each in view.standing]) == ("r", ["verdict"])
        assert "invoice" not in CALLS
        await node.resolve("r", "both/a/ship", "fail")
        await node.reaches("r", "completed")
    assert CALLS == ["ship", "check", "invoice", "close"]


def test_a_test_fails_at_that_wait_unless_it_gives_the_verdict():
    """So it does at a held step."""
    mocks = {
        work: lambda what: {"ship": TimeoutError(), "check": Declined()}.get(what, Receipt(what))
    }
    with pytest.raises(RunHeld, match="`both/a/ship` may have done its work"):
        run(billing, "beside", mocks=mocks)
    verdicts = [Resolve("both/a/ship", "fail")]
    assert run(billing, "beside", mocks=mocks, verdicts=verdicts).status == "completed"


@in_virtual_time
async def test_all_the_children_that_a_fallback_waits_for_are_listed_at_once():
    """So one bulk verdict frees the run."""
    async with started(batch, ship="lost", check="declined") as node:
        _, steps = await after(node, 10)
        assert len(steps) == 3
        for each in steps:
            await node.resolve("r", each, "fail")
        assert await after(node, 1) == ("completed", [])


@in_virtual_time
async def test_a_fallback_does_not_wait_for_best_effort():
    """Its work may be lost or repeated."""
    async with started(billing, "beside best", ship="slow", check="declined") as node:
        await node.reaches("r", "completed", 1)
    assert CALLS == ["ship", "check", "invoice", "close"]


@pytest.mark.parametrize("stop", ["cancel", "terminate"])
@in_virtual_time
async def test_a_stopped_child_passes_its_doubt_to_its_parent(stop):
    """An operator has stopped the child alone."""
    async with started(billing, "child", ship="lost") as node:
        await getattr(node, stop)("r/0/ship")
        assert await after(node, 60) == ("running", ["ship"])
        assert CALLS == ["ship"]
        await node.resolve("r", "ship", "fail")
        await node.reaches("r", "completed")
    assert CALLS == ["ship", "invoice", "close"]


@in_virtual_time
async def test_outside_a_saga_a_cancellation_interrupts_and_cleans_up():
    """The step stays listed."""
    async with started(billing, "", ship="slow") as node:
        await node.cancel("r")
        assert await after(node, 1) == ("cancelled", ["ship"])
    assert CALLS == ["ship", "close"]


# ------------------------------------------------------------------ terminating and repeating
@pytest.mark.parametrize(("how", "calls"), [("", 1), ("once", 1), ("keyed", 2), ("best", 2)])
@in_virtual_time
async def test_a_retry_repeats_what_a_termination_has_cut_off_only_if_that_is_allowed(how, calls):
    """Any other step is listed, and then held."""
    async with started(shipment, how, ship="slow") as node:
        await node.terminate("r")
        assert await after(node, 1) == ("terminated", [] if how == "best" else ["ship"])
        await node.retry("r")
        status, _ = await after(node, 60)
    assert (CALLS.count("ship"), status == "completed") == (calls, calls == 2)
    assert len(DONE) == 1


@pytest.mark.parametrize("fault", ["denied", "bug"])
@in_virtual_time
async def test_any_undeclared_error_of_an_undeclared_activity_leaves_doubt(fault):
    """It may follow the work, as that of a second request."""
    async with started(undeclared, charge=fault) as node:
        assert await after(node, 1) == ("running", ["charge"])
