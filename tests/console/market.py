"""A workflow whose steps are in helpers, for the console's diagram, forms and queries."""

from dataclasses import dataclass

from raftoral import (
    Checkpoint,
    Compute,
    Flow,
    ForEach,
    Parallel,
    Saga,
    WorkflowFailed,
    activity,
    durable,
)


@dataclass
class Customer:
    """A record inside the input's record."""

    name: str
    is_member: bool = False


@dataclass
class Purchase:
    """The input."""

    customer: Customer
    cents: int


@activity("market.book", raises="Declined")
async def book(what: str, cents: int) -> dict:
    """Return a receipt, or decline a negative amount."""
    if cents < 0:
        raise WorkflowFailed("Declined", "no funds")
    return {"what": what, "lines": [{"cents": cents}]}


@activity("market.release")
async def release() -> None:
    """Take a booking back."""


def post(what: str, cents: int = 0) -> Flow[dict]:
    """Take one step. Several places call this."""
    return (yield from Compute(None, book, what, cents))


def pay(purchase: Purchase) -> Flow[dict | None]:
    """Reserve, and charge."""
    yield from Compute("hold", book, "hold", 0).compensate(release)
    yield from Parallel("both", post("stock"), Compute("fraud", book, "fraud", 0))
    if purchase.customer.name == "a-secret-constant":
        return None
    return (yield from post(purchase.customer.name, purchase.cents))


@durable(queries={"state": lambda checkpoints: {**checkpoints}})
def checkout(purchase: Purchase) -> Flow[dict | None]:
    """Send two mails, and pay in a saga."""
    yield from Checkpoint("cents", purchase.cents)
    yield from ForEach("mails", ["buyer", "seller"], post)
    return (yield from Saga(pay(purchase)))
