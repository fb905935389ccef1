"""The application of the growth drill. Each run draws a token, so the ledger shows an id that has run twice."""

import os
from pathlib import Path
from uuid import uuid4

from raftoral import CallWorkflow, Compute, Flow, ReceiveSignal, Registry, activity, durable


@activity("growth.draw")
async def draw() -> str:
    """Return a token that no other attempt returns."""
    return uuid4().hex


@activity("growth.book")
def book(order: str, token: str) -> None:
    """Append to the ledger. A repeated attempt writes the same line."""
    with Path(os.environ["CHAOS_JOURNAL"]).open("a") as ledger:
        ledger.write(f"{order} {token}\n")


@durable("growth.order")
def order(name: str) -> Flow[dict[str, str]]:
    """Book one token, and return what the ledger must have."""
    token = yield from Compute("draw", draw)
    yield from Compute("book", book, name, token)
    return {name: token}


@durable("growth.subscription")
def subscription(name: str) -> Flow[dict[str, str]]:
    """Place one order as a child, and another after a signal."""
    first = yield from CallWorkflow("first", order, f"{name}:first")
    yield from ReceiveSignal("renew")
    return first | (yield from CallWorkflow("second", order, f"{name}:second"))


registry = Registry(workflows=[order, subscription], activities=[draw, book])
