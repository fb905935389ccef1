"""The application whose runs the tests step through."""

from __future__ import annotations

from dataclasses import dataclass
from decimal import Decimal

from raftoral import (
    Checkpoint,
    Compute,
    Flow,
    ForEach,
    Log,
    Money,
    ReceiveSignal,
    Registry,
    WorkflowFailed,
    current_attempt,
    durable,
)

registry = Registry()
PRICES = {"lamp": 30, "desk": 50}


@dataclass(frozen=True)
class Order:
    """What is bought."""

    email: str
    items: list[str]


@registry.activity("stock.reserve")
def reserve(item: str) -> str:
    """Reserve one item."""
    if item == "desk" and current_attempt().attempt == 1:
        raise ConnectionError("refused")
    return f"r-{item}"


@registry.activity("payments.charge")
async def charge(email: str, amount: int) -> str:
    """Return the key by which a provider would know this payment."""
    return current_attempt().idempotency_key


def price(items: list[str]) -> int:
    """Return the sum; it has a bug for an item without a price."""
    total = 0
    for item in items:
        total += PRICES[item]
    return total


def reserved(item: str) -> Flow[str]:
    """One branch."""
    place = yield from Compute("place", reserve, item).retry(3)
    return place.upper()


@durable
def order(order: Order) -> Flow[str]:  # raftoral: allow RPY27 because it has a payload
    """Reserve all items, wait for an approval, charge."""
    status = yield from Checkpoint("status", "received")
    places = yield from ForEach("items", order.items, reserved)
    places.append("door")
    yield from status.set("reserved")
    approval = yield from ReceiveSignal("approve").timeout("2d")
    if approval is None:
        raise WorkflowFailed("NotApproved", "no approval came in time")
    yield from Log(f"{order.email.upper()} approved by {approval['by']}")
    payment = yield from Compute(
        "payment",
        charge,
        order.email,
        price(order.items),
    ).at_most_once()
    yield from status.set("charged")
    return payment


@durable("order", version=2, since=2)
def hasty(order: Order) -> Flow[str]:
    """Charge at once, which no history of version 1 does."""
    yield from Checkpoint("status", "received")
    return (yield from Compute("payment", charge, order.email, 1))


registry.add_workflow(order)
registry.add_workflow(hasty)


# The activities of workflows/checkout.rwf.
@registry.activity("stock.hold")
def hold(items: list[object]) -> str:
    """Hold the goods."""
    return "h-1"


@registry.activity("stock.free")
def free(hold: str) -> None:
    """Give them back."""


@registry.activity("fraud.score")
def score(email: str) -> Decimal:
    """Answer last of the three checks; for Ann in percent, by mistake."""
    import time

    time.sleep(0.5)
    return Decimal("12.0" if email.startswith("ann") else "0.6")


@registry.activity("shipping.quote")
def quote(count: int) -> Money:
    """Return the fee."""
    return Money(Decimal(5), "EUR")


@registry.activity("card.charge")
def pay(email: str, total: Money) -> str:
    """Take the money."""
    return "p-1"


@registry.activity("card.refund")
def pay_back(payment: str) -> None:
    """Return the money."""
