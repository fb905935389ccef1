"""A response after steps: each addition is priced, and its sender gets the new total in cents.

Send `add` with a start, and the first one creates the cart.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from raftoral import (
    Checkpoint,
    Compute,
    ContinueAsNew,
    Flow,
    HistoryIsLong,
    Race,
    Update,
    WorkflowFailed,
    workflow,
)


@dataclass(frozen=True)
class Cart:
    items: dict[str, int] = field(default_factory=dict)
    total: int = 0


@dataclass(frozen=True)
class Item:
    sku: str
    qty: int = 1


def check(item: Item) -> None:
    if item.qty <= 0:
        raise WorkflowFailed("Failed", "the quantity must be positive")


def added(cart: Cart, item: Item) -> Flow[Cart]:
    quote = Compute(None, "shop.quote", item.sku, item.qty).timeout("10s")
    price = yield from quote.retry(5, never=["SoldOut"])
    qty = cart.items.get(item.sku, 0) + item.qty
    return Cart({**cart.items, item.sku: qty}, cart.total + price)


def total(cells: Mapping[str, Any]) -> Any:
    return cells["cart"]["total"]


@workflow("patterns.cart", version=1, since=1, queries={"total": total})
def shopping(saved: Cart | None = None) -> Flow[Cart]:
    cart = yield from Checkpoint("cart", saved or Cart())
    while not (yield from HistoryIsLong()):
        first = yield from Race(
            None,
            add=Update("add", Item, check).later(),
            checkout=Update("checkout", Any, lambda _: cart.value.total),
        )
        if first.name == "checkout":
            return cart.value
        add = first.value
        try:
            yield from cart.set((yield from added(cart.value, add.value)))
        except WorkflowFailed as failure:
            yield from add.refuse(failure)
        else:
            yield from add.respond(cart.value.total)
    return (yield from ContinueAsNew(cart.value))
