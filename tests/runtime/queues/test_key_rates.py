"""A queue with a rate for each key, on a node and in a world."""

import asyncio
from dataclasses import dataclass
from datetime import date
from uuid import UUID

import pytest
from pydantic import BaseModel, Field

from raftoral import Compute, Flow, Now, Queue, Registry, UsageError, activity, durable
from raftoral.registry.loader import Loader
from raftoral.testing import World
from tests.runtime.virtual_node import virtual_node
from tests.virtual import in_virtual_time

CARRIER = Queue(name="carrier", rate_per_key=2, per="2s")
CALLS = []


@dataclass(frozen=True)
class Order:
    """The argument that has the key."""

    seller: str
    is_throttled: bool = False


class Throttled(ConnectionRefusedError):
    """The carrier asks for a pause."""

    retry_after = 10


@activity(queue=CARRIER, key="order.seller", idempotent=True)
async def label(order: Order) -> None:
    """Note the call, and refuse a throttled order once."""
    is_first = order.seller not in dict(CALLS)
    CALLS.append((order.seller, asyncio.get_running_loop().time()))
    if order.is_throttled and is_first:
        raise Throttled


@durable
def ship(order: Order) -> Flow[float]:
    """Return the seconds that the label took."""
    start = yield from Now()
    yield from Compute("label", label, order)
    return ((yield from Now()) - start).total_seconds()


REGISTRY = Registry.of(ship, label)


@pytest.fixture(autouse=True)
def _no_calls():
    CALLS.clear()


def times_of(seller):
    """Return the times of a seller's calls."""
    return [at for each, at in CALLS if each == seller]


@pytest.mark.long
@in_virtual_time
async def test_each_key_has_its_rate_and_is_forgotten_when_idle():
    """A busy key delays no other, and leaves nothing in the store."""
    async with virtual_node(REGISTRY) as node:
        busy = [await node.start(ship, Order("busy")) for _ in range(7)]
        assert await node.run(ship, Order("quiet")) < 0.5
        for each in busy:
            await each.result()
        times = times_of("busy")
        assert min(b - a for a, b in zip(times, times[2:], strict=False)) > 1.999
        assert times[-1] - times[0] < 7
        await asyncio.sleep(10)
        for group in node.engine.host.groups.values():
            assert [*group.state.scan(b"q/k/"), *group.state.scan(b"q/x/")] == []


@pytest.mark.long
@in_virtual_time
async def test_retry_after_delays_its_key_and_no_other():
    """`show` says why the key's other calls wait."""
    async with virtual_node(REGISTRY) as node:
        first = await node.start(ship, Order("slow", is_throttled=True))
        await asyncio.sleep(3)
        second = await node.start(ship, Order("slow"))
        assert await node.run(ship, Order("quiet")) < 0.5
        await asyncio.sleep(1)
        (attempt,) = (await node.show(second.id)).attempts
        assert "a `retry_after` delays its key" in attempt.wait_reason
        await asyncio.gather(first.result(), second.result())
        refused, *later = times_of("slow")
        assert [10 <= each - refused < 13 for each in later] == [True, True]


@pytest.mark.long
@in_virtual_time
async def test_an_operator_lifts_the_rate_of_waiting_calls():
    """They start at once."""
    async with virtual_node(REGISTRY) as node:
        await node.set_queue("carrier", per="1h")
        started = [await node.start(ship, Order("busy")) for _ in range(4)]
        await asyncio.sleep(2)
        assert len(CALLS) == 2
        await node.set_queue("carrier", rate_per_key=None)
        assert max([await each.result() for each in started]) < 4


@pytest.mark.long
@in_virtual_time
async def test_a_call_without_its_key_parks_and_names_the_path():
    """It would otherwise share a rate with strangers, or have none."""
    async with virtual_node(REGISTRY) as node:
        await node.start(ship, Order(""), id="r")
        assert "order.seller" in (await node.reaches("r", "parked")).reason
        assert CALLS == []


def test_a_world_keeps_the_rate_and_the_delay_of_each_key():
    """The times are those of a node."""
    errors = [Throttled()]

    def carrier(order):
        if order.is_throttled and errors:
            raise errors.pop()

    world = World(REGISTRY, mocks={label: carrier})
    orders = [*[Order("busy")] * 5, Order("quiet"), Order("slow", is_throttled=True)]
    for number, order in enumerate(orders):
        world.start(ship, order, run_id=str(number))
    world.at("3s", lambda: world.start(ship, Order("slow"), run_id="7"))
    world.run()
    waits = [world.result(str(number)) for number in range(8)]
    assert (waits[:6], waits[6] >= 10, waits[7]) == ([0, 0, 2, 2, 4, 0], True, 7)


@pytest.mark.parametrize(
    ("key", "cause"),
    [
        ("ordr.seller", "ordr"),
        ("order.seler", "no field `seler`.*seller"),
        ("order", "leads to a Order"),
        ("order.is_throttled", "leads to a bool"),
        ("order.seller.id", "a str has no field"),
        ("order..seller", "key"),
    ],
)
def test_a_wrong_key_path_is_refused_with_its_cause(key, cause):
    """No call is needed for that."""

    async def other(order: Order) -> None:
        pass

    with pytest.raises(UsageError, match=cause):
        Registry(activities=[activity(queue=CARRIER, key=key)(other)])


@pytest.mark.parametrize("rate", [0, -1, 1_001])
def test_a_wrong_rate_is_refused(rate):
    """A key's record holds the time of each start, so the rate has a bound."""
    with pytest.raises(UsageError, match="rate_per_key"):
        Queue(name="q", rate_per_key=rate)


class Booking(BaseModel):
    """Its raw data has another name for the key."""

    account: UUID = Field(alias="accountId")
    day: date | None = None


ACCOUNT = UUID(int=0xABC)


@pytest.mark.parametrize(
    ("path", "form", "raw", "key"),
    [
        ("booking.account", None, {"accountId": ACCOUNT.hex.upper()}, str(ACCOUNT)),
        ("booking.account", "plain", {"account": "A"}, "A"),
        # The attempt reports invalid data.
        ("booking.account", None, {"account": "A"}, "A"),
        # A date is no key, but its text is.
        ("booking.day", None, {"accountId": ACCOUNT.hex, "day": "2027-01-01"}, "2027-01-01"),
    ],
)
def test_a_call_by_name_has_the_key_that_its_function_gets(path, form, raw, key):
    @activity("book", queue=CARRIER, key=path, arguments=form)
    def book(booking: Booking) -> None:
        """Is never called."""

    assert Loader(Registry.of(book)).place_of(Compute("step", "book", raw)).key == key
