"""A refused start names what differs from the run with its id."""

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

import msgspec
import pytest
from pydantic import BaseModel

from raftoral import Money, Registry, RunConflict, Sleep, Update, durable
from tests.runtime.remote.rig import in_virtual_time
from tests.runtime.virtual_node import virtual_node


class Order(BaseModel):
    """An input."""

    lines: list[str]
    created_at: datetime


@durable
def sell(order: Order, note: str = ""):
    """Stay live."""
    yield from Sleep("1d")
    return order, note


@in_virtual_time
async def test_the_fields_are_named_without_their_values():
    """They are quoted as the run's data, so a caller needs the scope `values`."""
    first = Order(lines=["a", "b"], created_at=datetime(2026, 1, 1, tzinfo=UTC))
    later = first.model_copy(update={"created_at": datetime(2026, 1, 2, tzinfo=UTC)})
    raw = first.model_dump(mode="json") | {"lines": ["a", "c"]}
    async with virtual_node(Registry(workflows=[sell])) as node:
        await node.start(sell, first, id="s")
        for arguments, fields in (
            ([later], "input.order.created_at"),
            ([raw, "n"], "input.note, input.order.lines[1]"),
        ):
            with pytest.raises(RunConflict, match="another input") as raised:
                await node.start("sell", *arguments, id="s")
            assert raised.value._parts[1] == f"this start differs in {fields}"


class Price(BaseModel):
    """Decimals at some depths."""

    net: Decimal
    parts: list[Money]


def price(text: str) -> Price:
    """Return a price with one amount in each place."""
    return Price(net=Decimal(text), parts=[Money(Decimal(text), "EUR")])


@durable
def quote(first: Price, note: str = ""):
    """Respond to one update, and stay live."""
    yield from Update("change", Price, lambda other: str(other.net))
    yield from Sleep("1d")
    return first, note


@in_virtual_time
async def test_trailing_zeros_make_no_other_request():
    """The run keeps the first form. Any other difference still conflicts, also beyond a context's precision."""
    async with virtual_node(Registry(workflows=[quote])) as node:
        for text in ("5.0", "5.00", "5"):
            await node.start(quote, price(text), id="q")
            assert await node.update("q", "change", price(text), id="u") == "5.0"
        for other in (price("5.01"), price(f"5.{'0' * 30}1")):
            with pytest.raises(RunConflict, match=r"input\.first\.net"):
                await node.start(quote, other, id="q")
            with pytest.raises(RunConflict):
                await node.update("q", "change", other, id="u")
        with pytest.raises(RunConflict, match=r"differs in input\.note$"):
            await node.start(quote, price("5.00"), "n", id="q")
        with pytest.raises(RunConflict):
            await node.start_run("quote", [price("5.00")], id="q", policy="reject")


class Change(msgspec.Struct):
    """A request that may omit each field."""

    plan: str | msgspec.UnsetType = msgspec.UNSET
    seats: int | msgspec.UnsetType = msgspec.field(default=msgspec.UNSET, name="seatCount")


@dataclass
class Changes:
    """The same inside a class of another library."""

    each: list[Change]


@durable
def typed(given: Change | Changes):
    """Declare the classes."""
    yield from Update("u", Change | Changes, lambda _: "done")
    yield from Sleep("1d")
    return given


@pytest.mark.parametrize("wrap", [lambda one: one, lambda one: Changes([one])])
@in_virtual_time
async def test_an_omitted_field_is_not_taken_for_a_lost_one(wrap):
    """The class still has it, so the second request is another one."""
    first, second = wrap(Change("pro", 50)), wrap(Change("pro"))
    async with virtual_node(Registry(workflows=[typed])) as node:
        for _ in range(2):
            await node.start(typed, first, id="t")
            assert await node.update("t", "u", first, id="u") == "done"
        with pytest.raises(RunConflict):
            await node.start(typed, second, id="t")
        with pytest.raises(RunConflict):
            await node.update("t", "u", second, id="u")
