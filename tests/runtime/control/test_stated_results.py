"""A result that an operator states is checked like an activity's, and screened like a signal."""

import asyncio
from dataclasses import dataclass
from decimal import Decimal

import pytest

from raftoral import Compute, InvalidInput, Registry, Saga, WorkflowFailed, activity, durable
from raftoral.interface.operations.runs import Resolve
from raftoral.registry.screening import Screening
from tests.runtime.definitions.editing import Hotel
from tests.runtime.executors import run

pytestmark = pytest.mark.long


@dataclass
class Receipt:
    """What a charge returns."""

    price: Decimal
    fee_cents: int = 0


@activity("charge")
async def charge() -> Receipt:
    """Lose the response."""
    raise TimeoutError


@activity("book")
async def book() -> None:
    """Succeed."""


@durable
def by_name():
    """Get the receipt as plain data."""
    return str((yield from Compute("charge", "charge"))["price"] * 2)


@durable
def by_function():
    """Get the receipt as an object."""
    return str((yield from Compute("charge", charge)).price * 2)


def _booked():
    yield from Compute("book", book).compensate("charge")
    raise WorkflowFailed("GivenUp")


@durable
def undoing():
    """Compensate by name."""
    yield from Saga(_booked())


RWF = """
record Receipt { price: decimal  fee_cents: int = 0 }
activity charge() -> Receipt timeout 5s
workflow in_rwf version 1 () -> string {
  compute charge = charge()
  return "{charge.price * 2}"
}
"""
REGISTRY = Registry(workflows=[by_name, by_function, undoing], activities=[charge, book])


async def held(pods, name):
    """Start three nodes, and return one that does not own a held run, and the path of its step."""
    await pods.add(0, 1, 2, registry=REGISTRY)
    await pods.node().deploy(RWF)
    await pods.node().start(name, id="r")
    await asyncio.sleep(3)
    view = await pods.node().show("r")
    other = next(pod for pod, engine in pods.engines.items() if engine.node != view.owner)
    return pods.node(other), view.holds[0].path if view.holds else "undo/book"


@pytest.mark.parametrize("name", ["by_name", "by_function", "in_rwf"])
@run
async def test_a_wrong_result_is_refused_and_a_misspelt_field_is_named(tmp_path, name):
    """A misspelt field is refused, and another gets a warning."""
    async with Hotel(tmp_path) as pods:
        node, step = await held(pods, name)
        for wrong in (None, "19.99", {"price": "much"}, {"price": "1e999999999"}):
            with pytest.raises(InvalidInput, match="not a result of charge"):
                await node.resolve("r", step, "done", result=wrong)
        typo = Resolve("r", step, "done", {"price": "19.99", "fee_cent": 250})
        with pytest.raises(InvalidInput, match=r"'fee_cent'.*did you mean fee_cents"):
            await node._perform(typo)
        wider = Resolve("r", step, "done", {"price": "19.99", "origin": 250})
        await node._perform(wider.replace(screening=(script := Screening(warnings=[]))))
        assert ["'origin'" in each for each in script.warnings] == [True]
        assert (await node.reaches("r", "completed")).result == "39.98"


@run
async def test_a_compensation_by_name_needs_no_result(tmp_path):
    """Nothing reads it."""
    async with Hotel(tmp_path) as pods:
        node, step = await held(pods, "undoing")
        await node.resolve("r", step, "done")
        assert (await node.reaches("r", "failed")).error.name == "GivenUp"
