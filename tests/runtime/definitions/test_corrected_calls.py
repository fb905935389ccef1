"""A release may correct a call that nothing has executed, and no other."""

import asyncio

import pytest

from raftoral.security.keys import KeyRing, create_ring
from tests.runtime.definitions.editing import Hotel
from tests.runtime.remote.rig import in_virtual_time

pytestmark = pytest.mark.long

CALLEES = """@durable
def fine(cents: int) -> Flow[int]:
    return cents + (yield from ReceiveSignal("pay", int))

@durable
def loan() -> Flow[object]:
    {}

registry = Registry(workflows=[fine, loan, """

CHILD = 'return (yield from CallWorkflow("c", {}))'
DETACHED = 'yield from StartWorkflow("c", {})\n    yield from ReceiveSignal("never", int)'
MESSAGE = """yield from StartWorkflow("c", "fine", 5)
    yield from RunRef("r/0/c").signal({})
    yield from ReceiveSignal("never", int)"""


def edit(step, call):
    return {
        "    Checkpoint, ": "    CallWorkflow, RunRef, StartWorkflow, Checkpoint, ",
        "registry = Registry(workflows=[": CALLEES.format(step.format(call)),
    }


async def start_loan(hotel, count, step, call):
    await hotel.open(count, edit(step, call), runs={})
    await hotel.node().start("loan", id="r")
    await asyncio.sleep(2)


async def release(hotel, step, call):
    """Restart each node on other code, and return the refusals."""
    code = hotel.code(edit(step, call))
    return "".join([await hotel.restart(code, pod) for pod in [*hotel.engines]])


@pytest.mark.parametrize(
    ("step", "wrong", "nodes", "is_encrypted"),
    [
        (CHILD, '"fines", 5', 1, False),
        (CHILD, '"fine", "five"', 3, True),
        (DETACHED, '"fines", 5', 1, False),
    ],
)
@in_virtual_time
async def test_a_child_that_cannot_start_gets_the_corrected_call(
    tmp_path, step, wrong, nodes, is_encrypted
):
    """It keeps the message that it was sent meanwhile."""
    create_ring(keys := tmp_path / "keys")
    async with Hotel(tmp_path, **{"encryption": KeyRing(keys)} if is_encrypted else {}) as hotel:
        await start_loan(hotel, nodes, step, wrong)
        await hotel.send("r/0/c", "pay")
        assert await release(hotel, step, '"fine", 5') == ""
        run = "r" if step is CHILD else "r/0/c"
        await asyncio.sleep(10)
        assert (await hotel.node().show(run)).result == 6


@pytest.mark.parametrize("wrong", ['"pya", 1', '"pay", "one"'])
@in_virtual_time
async def test_a_refused_message_is_sent_as_corrected(tmp_path, wrong):
    async with Hotel(tmp_path) as hotel:
        await start_loan(hotel, 1, MESSAGE, wrong)
        assert (await hotel.node().show("r")).status == "parked"
        assert await release(hotel, MESSAGE, '"pay", 1') == ""
        await asyncio.sleep(10)
        assert (await hotel.node().show("r/0/c")).result == 6
        assert (await hotel.node().show("r")).status == "running"


@pytest.mark.parametrize("option", ["", ".at_most_once()", '.deadline("1h")'])
@in_virtual_time
async def test_the_name_of_an_activity_that_nobody_has_can_be_corrected(tmp_path, option):
    step = 'return (yield from Compute("c", {}, "suite")' + option + ")"
    async with Hotel(tmp_path) as hotel:
        await start_loan(hotel, 1, step, '"boko"')
        assert await release(hotel, step, '"book"') == ""
        await asyncio.sleep(10)
        assert (await hotel.node().show("r")).result == "suite"


@in_virtual_time
async def test_the_call_of_a_child_that_has_started_after_all_stays(tmp_path):
    async with Hotel(tmp_path) as hotel:
        await start_loan(hotel, 1, CHILD, '"penalty", 5')
        renamed = {"@durable\ndef fine": '@durable("penalty")\ndef fine'}
        assert await hotel.restart(hotel.code(edit(CHILD, '"penalty", 5'), renamed)) == ""
        await asyncio.sleep(6)
        assert (await hotel.node().show("r/0/c")).status == "running"
        assert "a different input" in await hotel.restart(
            hotel.code(edit(CHILD, '"penalty", 6'), renamed)
        )
