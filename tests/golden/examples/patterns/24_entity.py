"""A cart that lives as long as its customer.

Questions are answered without waking it, changes are checked and answered, and its history begins anew now
and then.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from raftoral import (
    Checkpoint,
    ContinueAsNew,
    Flow,
    Race,
    ReceiveSignal,
    Update,
    WorkflowFailed,
    workflow,
)


@dataclass(frozen=True)
class Cart:
    items: dict[str, int] = field(default_factory=dict)
    changes: int = 0


@dataclass(frozen=True)
class Wish:
    sku: str
    qty: int


def added(cart: Cart, wish: Wish) -> Cart:
    qty = cart.items.get(wish.sku, 0) + wish.qty
    if qty > 10:
        raise WorkflowFailed("TooMany", details={"sku": wish.sku})
    return Cart({**cart.items, wish.sku: qty}, cart.changes + 1)


def size(cells: Mapping[str, Any]) -> int:
    return sum(cells["now"]["items"].values())


@workflow("patterns.entity", version=1, queries={"size": size})
def entity(customer: str, cart: Cart | None = None) -> Flow[dict[str, int]]:
    now = yield from Checkpoint("now", cart or Cart())
    last = now.value.changes + 500
    while now.value.changes < last:
        first = yield from Race(
            None,
            add=Update("add", Wish, lambda wish: added(now.value, wish).items[wish.sku]),
            checkout=ReceiveSignal("checkout"),
        )
        if first.name == "checkout":
            return now.value.items
        yield from now.set(added(now.value, first.value))
    return (yield from ContinueAsNew(customer, now.value))
