"""A long message or response is packed once, and means what it would if it were converted at each stage."""

# ruff: noqa: D101

from decimal import Decimal
from typing import TypedDict

import pytest
from pydantic import BaseModel, Field

from raftoral import (
    Checkpoint,
    Flow,
    InvalidInput,
    ReceiveSignal,
    Registry,
    Subscribe,
    Topic,
    Update,
    UpdateRefused,
    durable,
)
from raftoral.convert.tagged_encode import Writer
from raftoral.registry.loader import Loader
from tests.runtime.remote.rig import in_virtual_time
from tests.runtime.virtual_node import virtual_node


class Item(BaseModel):
    sku: str
    quantity: int = Field(gt=0)
    price: Decimal = Decimal(1)


class Order(BaseModel):
    items: list[Item]


class State(TypedDict):
    order: Order


ORDER = Order(items=[Item(sku=f"sku-{n}", quantity=n + 1) for n in range(100)])


def without_first(order: Order) -> Order:
    if len(order.items) < 100:
        raise ValueError("too short")
    return Order(items=order.items[1:])


def current(state: State) -> Order:
    return state["order"]


@durable(queries={"order": current})
def shop() -> Flow[int]:
    first = yield from ReceiveSignal("order", Order)
    yield from Checkpoint("order", first)
    second = yield from Update("trim", Order, without_first)
    return sum(each.quantity for each in first.items + second.items)


@pytest.mark.parametrize("order", [ORDER, ORDER.model_dump(mode="json")], ids=["models", "raw"])
@in_virtual_time
async def test_long_messages_and_responses_keep_their_values(order, monkeypatch):
    """Only raw data takes the general path."""
    written, write = [], Writer._write_record
    async with virtual_node(Registry.of(shop)) as node:
        run = await node.start(shop)
        monkeypatch.setattr(
            Writer, "_write_record", lambda *given: written.append(1) or write(*given)
        )
        await node.signal(run.id, "order", order)
        assert await node.query(run.id, "order", consistent=True, returns=Order) == ORDER
        assert (await node.query(run.id, "order"))["items"][0] == {
            "sku": "sku-0",
            "quantity": 1,
            "price": 1,
        }
        for _ in range(2):  # The second is a duplicate.
            trimmed = await node.update(run.id, "trim", order, id="u", returns=Order)
            assert trimmed.items == ORDER.items[1:]
        assert await run.result() == 2 * 5_050
    assert bool(written) == (order is not ORDER)


@in_virtual_time
async def test_a_long_message_is_still_validated():
    """By its type, by the bound of exponents, and by its handler."""
    async with virtual_node(Registry.of(shop)) as node:
        run = await node.start(shop)
        for item, reason in (
            (Item.model_construct(sku="x", quantity="one"), "quantity"),
            (Item(sku="x", quantity=1, price=Decimal("1e999999")), "exponent"),
        ):
            with pytest.raises(InvalidInput, match=reason):
                await node.signal(
                    run.id, "order", Order.model_construct(items=[*ORDER.items, item])
                )
        with pytest.raises(InvalidInput, match="takes Order"):
            await node.signal(run.id, "order", ORDER.items)
        await node.signal(run.id, "order", ORDER)
        with pytest.raises(UpdateRefused, match="too short"):
            await node.update(run.id, "trim", Order(items=ORDER.items[:50]))
        await node.update(run.id, "trim", ORDER)
        assert await run.result() == 2 * 5_050


ORDERED = Topic("ordered", Order)


@durable
def subscriber() -> Flow[int]:
    yield from Subscribe(ORDERED, "k")
    return len((yield from ReceiveSignal(ORDERED)).items)


@in_virtual_time
async def test_a_long_event_and_a_signal_with_start_stay_packed(monkeypatch):
    """A wrong event is still refused."""
    async with virtual_node(Registry.of(shop, subscriber, ORDERED)) as node:
        with pytest.raises(InvalidInput, match="topic ordered takes Order"):
            await node.publish(ORDERED, "k", ORDER.items)
        monkeypatch.setattr(Loader, "checked_mail", None)
        await node.publish(ORDERED, "k", ORDER)
        assert await node.run(subscriber) == 100
        await node.signal("new", "order", ORDER, start=shop)
        assert await node.query("new", "order", consistent=True, returns=Order) == ORDER
