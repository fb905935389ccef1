"""An approval is listed while it is open, and takes one decision of its type."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal

import pytest

from raftoral import (
    RESULT,
    Approval,
    CallbackOver,
    Compute,
    ContinueAsNew,
    Decision,
    Flow,
    ForEach,
    InvalidInput,
    Race,
    ReceiveSignal,
    Registry,
    Saga,
    Sleep,
    UnknownCallback,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.replay.history import CallbackEnded, decode
from raftoral.runtime.control import approvals as service
from raftoral.testing import World, run
from tests.harness.runs.player import _key_ring
from tests.runtime.control.asks import virtual
from tests.runtime.virtual_node import virtual_node

told = []
YES = {"approved": True}


@dataclass(frozen=True)
class Claim:
    """A request."""

    who: str
    euros: Decimal


@dataclass(frozen=True)
class Grant:
    """A decision of the workflow's own."""

    euros: int
    urgent: bool = False


@activity(idempotent=True)
async def tell(approval_id: str, to: str) -> str:
    """Note a notification."""
    told.append((approval_id, to))
    if to == "nobody":
        raise WorkflowFailed("NoAddress")
    return to


@activity(idempotent=True)
async def untell(_to: str) -> None:
    """Compensate, slowly."""
    await asyncio.sleep(20)


@durable
def expense(who: str = "ann") -> Flow[Grant | None]:
    """Ask with a time limit, and notify."""
    asking = Approval("manager", Claim(who, Decimal("9.50")), Grant).notify(tell, to=who)
    return (yield from asking.timeout("1m"))


@durable
def rounds(left: int) -> Flow[str]:
    """Ask once in each generation."""
    decision = yield from Approval("next", left)
    if decision and left:
        yield from ContinueAsNew(left - 1)
    return decision.note


@durable
def many(count: int, size: int = 1) -> Flow[list[bool]]:
    """Ask for several at once."""
    given = yield from ForEach(
        "item", range(count), lambda n: Approval(f"is-{n % 2}", str(n) * size)
    )
    return [*map(bool, given)]


def _book():
    yield from Compute("book", tell, "", "hotel").compensate(untell, RESULT)
    yield from Approval("trip", {"to": "Oslo"})


@durable
def trip() -> Flow[None]:
    """Ask inside a saga."""
    yield from Saga(_book())


@durable
def raced() -> Flow[None]:
    """Stop asking, and go on."""
    yield from Race("first", ask=Approval("slow", None), stop=Sleep("10s"))
    yield from ReceiveSignal("end")


@durable
def unaddressed() -> Flow[None]:
    """Go on after a notification has failed."""
    with suppress(WorkflowFailed):
        yield from Approval("lost", 1).notify(tell, "nobody")
    yield from ReceiveSignal("end")


@durable
def refused() -> Flow[bool]:
    """Fail after a decision, unless it is told otherwise."""
    decision = yield from Approval("once", 1)
    yield from Compute("after", tell, "", "after").raises("Broken")
    yield from ReceiveSignal("end")
    return decision.approved


def registry():
    """Return all of those."""
    return Registry.of(expense, rounds, many, trip, raced, unaddressed, refused)


async def asked(node, workflow, *args, id="r"):
    """Start a run, and return its open approvals."""
    await node.start(workflow, *args, id=id)
    await asyncio.sleep(1)
    return (await node.show(id)).approvals


@pytest.mark.parametrize("is_encrypted", [False, pytest.param(True, marks=pytest.mark.long)])
@virtual
async def test_a_decision_ends_the_wait_once(is_encrypted):
    """A wrong one leaves it open. The history keeps who has decided."""
    settings = {"encryption": _key_ring()} if is_encrypted else {}
    async with virtual_node(registry(), **settings) as node:
        [approval] = await asked(node, expense)
        assert await node.approvals() == [approval]
        assert (approval.workflow, approval.name) == ("expense", "manager")
        assert approval.request == {"who": "ann", "euros": Decimal("9.50")}
        assert 59_000 < approval.due - approval.since <= 60_000
        assert told[-1] == (approval.id, "ann")
        assert (await node.show("r")).waiting_for.startswith("approval manager")
        schema = (await node.approval(approval.id)).schema
        assert schema["$defs"]["Grant"]["required"] == ["euros"]
        for wrong in ({"euros": "many"}, None, {"euros": 1, "urgnt": True}):
            with pytest.raises(InvalidInput):
                await node.decide(approval.id, wrong)
        await node.decide(approval.id, {"euros": 5}, by="bob")
        assert await node.approvals() == []
        for same in ({"euros": 5}, Grant(5), {"euros": 5, "urgent": False}):
            await node.decide(approval.id, same)
        for call in (node.decide(approval.id, Grant(6)), node.approval(approval.id)):
            with pytest.raises(CallbackOver, match="already decided by bob"):
                await call
        assert await node.handle(expense, "r").result("1m") == Grant(5)
        events = map(decode, (await node.history("r")).events)
        assert [each.by for each in events if isinstance(each, CallbackEnded)] == ["bob"]


@virtual
async def test_a_decision_never_reaches_the_next_request():
    """A repeated one is recognized in the next generation, and then forgotten."""
    async with virtual_node(registry()) as node:
        [first] = await asked(node, rounds, 2)
        for _ in range(2):
            await node.decide(first.id, YES)
            await asyncio.sleep(1)
        [second] = await node.approvals()
        assert (second.request, second.path) == (1, first.path)
        await node.decide(second.id, Decision(True))
        await asyncio.sleep(1)
        with pytest.raises(UnknownCallback):
            await node.decide(first.id, YES)
        assert [each.request for each in await node.approvals()] == [0]


@pytest.mark.parametrize(
    ("workflow", "stop", "why"),
    [
        (expense, "", "timed out"),
        (expense, "terminate", "withdrawn"),
        (trip, "cancel", "withdrawn"),
        (raced, "", "withdrawn"),
    ],
)
@virtual
async def test_an_approval_that_nobody_awaits_is_closed(workflow, stop, why):
    """The saga is still compensating then."""
    async with virtual_node(registry()) as node:
        [approval] = await asked(node, workflow)
        await (getattr(node, stop)("r") if stop else asyncio.sleep(61))
        with pytest.raises(CallbackOver, match=why):
            await node.decide(approval.id, {"euros": 1} if workflow is expense else YES)
        assert await node.approvals() == []
        assert (await node.show("r")).ended == (workflow is expense)


@virtual
async def test_a_failed_notification_withdraws_its_approval():
    """The code has caught that failure."""
    async with virtual_node(registry()) as node:
        await asked(node, unaddressed)
        await node.resolve("r", "lost/~notify", "fail")
        await asyncio.sleep(1)
        assert ((await node.show("r")).status, await node.approvals()) == ("running", [])


@pytest.mark.parametrize("size", [1, 3_000])
@virtual
async def test_the_inbox_has_pages(monkeypatch, size):
    """Large requests end a page early. A decided approval still continues the list."""
    monkeypatch.setattr(service, "PAGE_BYTES_MAX", 5_000)
    async with virtual_node(registry()) as node:
        await asked(node, many, 7, size)
        await asked(node, expense, id="other")
        assert (
            len(await node.approvals(name="manager"))
            == len(await node.approvals(workflow="expense"))
            == 1
        )
        seen, after = [], None
        while page := await node.approvals(workflow="many", limit=3, after=after):
            assert len(page) <= (3 if size == 1 else 2)
            seen += [each.request[0] for each in page]
            for each in page:
                await node.decide(each.id, {"approved": each.name == "is-0"})
            after = page[-1].cursor
        assert sorted(seen) == [*"0123456"]
        assert await node.handle(many, "r").result("1m") == [n % 2 == 0 for n in range(7)]
        for call in (node.approvals(after="r"), node.decide("r", YES)):
            with pytest.raises(InvalidInput):
                await call


@virtual
async def test_a_retry_keeps_the_decision_and_the_open_request():
    """Nobody is asked twice, and a link that was sent still works."""
    async with virtual_node(registry()) as node:
        [approval] = await asked(node, refused)
        await node.terminate("r")
        await node.retry("r")
        await asyncio.sleep(1)
        assert [each.id for each in await node.approvals()] == [approval.id]
        await node.decide(approval.id, YES)
        await asyncio.sleep(1)
        await node.terminate("r")
        await node.retry("r")
        await node.signal("r", "end")
        assert await node.handle(refused, "r").result("1m") is True
        assert await node.approvals() == []
        await node.decide(approval.id, YES)


def test_a_world_lists_and_decides():
    """It refuses what a node refuses."""
    world = World(registry(), real=True)
    world.start(expense)
    world.run(until=world.approvals)
    [approval] = world.approvals()
    assert approval.request["who"] == "ann"
    with pytest.raises(InvalidInput, match="takes Grant"):
        world.decide(approval.id, YES)
    for _ in range(2):
        world.decide(approval.id, Grant(3), by="bob")
    with pytest.raises(CallbackOver, match="by bob"):
        world.decide(approval.id, Grant(4))
    world.run()
    assert world.result("run", Grant) == Grant(3)


def test_a_test_gives_the_decision_by_its_key():
    """Without one, the approval times out."""
    mocks = {"mocks": {tell: "sent"}}
    assert run(expense, callbacks={"manager": Grant(2)}, **mocks).result == Grant(2)
    assert run(expense, **mocks).result is None


@dataclass(frozen=True)
class Accept:
    """A decision that has only its class."""


@dataclass(frozen=True)
class Reject:
    """Its opposite."""


def test_the_opposite_decision_is_no_duplicate():
    """Although both have the same fields."""

    @durable
    def offer() -> Flow[str]:
        return type((yield from Approval("buyer", 1, Accept | Reject))).__name__

    world = World(Registry.of(offer))
    world.start("offer")
    world.run(until=world.approvals)
    (asked,) = world.approvals()
    for _ in range(2):
        world.decide(asked.id, Accept())
    with pytest.raises(CallbackOver):
        world.decide(asked.id, Reject())
    world.run()
    assert world.result() == "Accept"


def test_a_duration_is_no_kind():
    """The message names the method."""
    with pytest.raises(UsageError, match=r"use `\.timeout`"):
        Approval("manager", 1, "2d")


@durable
def withdrawable() -> Flow[str]:
    """Wait for a decision, unless the request is withdrawn first."""
    won = yield from Race("r", withdrawn=ReceiveSignal("withdrawn"), decided=Approval("boss", 1))
    return won.name


@virtual
async def test_a_decision_does_not_pass_an_earlier_message_in_a_race():
    """A paused run leaves the message in its mailbox."""
    async with virtual_node(Registry.of(withdrawable)) as node:
        await node.start(withdrawable, id="r")
        await asyncio.sleep(1)
        [approval] = await node.approvals()
        await node.pause("r")
        await node.signal("r", "withdrawn")
        with pytest.raises(UsageError, match="earlier message `withdrawn`"):
            await node.decide(approval.id, YES)
        await node.resume("r")
        assert (await node.wait("r", 60)).result == "withdrawn"
