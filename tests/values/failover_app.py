"""A run that passes models on. It uses only what the last release has."""

import os
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

from pydantic import BaseModel

from raftoral import Compute, Flow, Registry, Update, activity, durable

STEPS = 20
"""Between two updates; enough to get past the values that the C module checks against Python."""


class Line(BaseModel):
    """It has plain fields, converted ones and a default."""

    node: str
    at: datetime
    price: Decimal
    weight: float
    tags: list[str] = []


class Order(BaseModel):
    """Each step adds a line."""

    lines: list[Line]


def line_of(node: str, number: int) -> Line:
    """Return the line that a step adds."""
    at = datetime(2026, 1, 1, microsecond=number, tzinfo=UTC)
    return Line(node=node, at=at, price=Decimal(number) / 8, weight=number / 7)


@activity("add_line")
def add_line(order: Order, ledger: str) -> Order:
    """Also record the call outside the cluster."""
    with Path(ledger).open("a") as file:
        print(len(order.lines), file=file)
    return Order(lines=[*order.lines, line_of(os.environ["NODE_KIND"], len(order.lines))])


@durable
def collect(rounds: int, ledger: str) -> Flow[Order]:
    """Take some steps after each update ``go``. The update ``done`` returns when they are stored."""
    order = Order(lines=[])
    for turn in range(rounds):
        yield from Update("go", str, lambda text: text)
        for step in range(STEPS):
            order = yield from Compute(f"add-{turn}-{step}", add_line, order, ledger)
        yield from Update("done", str, lambda text: text)
    return order


registry = Registry(workflows=[collect], activities=[add_line])
