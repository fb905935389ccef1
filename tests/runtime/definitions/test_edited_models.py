"""Edits of a model that change no line of the workflow."""

import pytest

from raftoral import RunConflict
from raftoral.registry.apps import load_app
from tests.runtime.definitions.rollouts import Shop
from tests.runtime.executors import run

SOURCE = """
from pydantic import BaseModel, field_validator
from raftoral import Compute, Flow, ReceiveSignal, Registry, activity, durable

class Order(BaseModel):
    id: int

class Line(BaseModel):
    cents: int
    # line

class Receipt(BaseModel):
    id: str
    # receipt

@activity("book")
async def book(line: Line) -> None: ...

@durable
def flow(order: Order) -> Flow[Receipt]:
    yield from Compute("book", book, Line(cents=99))
    yield from ReceiveSignal("go")
    return Receipt(id="a", paid=1)

registry = Registry(workflows=[flow], activities=[book])
"""


def release(folder, old="", new=""):
    """Return the registry of the source with one replacement."""
    path = folder / f"{folder.name}_{len([*folder.glob('*.py')])}.py"
    path.write_text(SOURCE.replace(old, new))
    return load_app(f"{path}:registry")


@pytest.mark.long
@run
async def test_a_new_validator_causes_the_check(tmp_path):
    """One that changes no recorded call is accepted."""
    validator = '@field_validator("cents")\n    def limit(cls, cents): return min(cents, {})'
    async with Shop(tmp_path) as shop:
        await shop.roll_out(release(tmp_path))
        await shop.order()
        refusal = await shop.restart(release(tmp_path, "# line", validator.format(50)))
        assert "run r would not" in refusal
        await shop.roll_out(release(tmp_path, "# line", validator.format(100)))
        assert (await shop.go()).status == "completed"


@pytest.mark.long
@run
async def test_results_stay_readable(tmp_path):
    """A new field of a result needs a default."""
    async with Shop(tmp_path) as shop:
        await shop.roll_out(release(tmp_path))
        await shop.order()
        await shop.go()
        refusal = await shop.restart(release(tmp_path, "# receipt", "paid: int"))
        assert "`Receipt.paid` is a new field without a default" in refusal
        await shop.roll_out(release(tmp_path, "# receipt", "paid: int = 0"))


@run
async def test_a_repeated_start_joins_after_a_type_was_widened(tmp_path):
    """Another value still conflicts."""
    async with Shop(tmp_path) as shop:
        await shop.roll_out(release(tmp_path))
        await shop.order()
        await shop.roll_out(wider := release(tmp_path, "id: int", "id: float"))
        order = wider.workflows["flow", 1].function.__globals__["Order"]
        await shop.node().start_run("flow", [order(id=1)], id="r")
        with pytest.raises(RunConflict):
            await shop.node().start_run("flow", [order(id=1.5)], id="r")
