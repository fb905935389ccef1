"""Annotations that cannot be resolved where they stand: each costs its own type only, and a node refuses it."""

import importlib
import sys
from collections import abc
from datetime import date
from typing import Any, TypedDict

import pytest

from raftoral import DefinitionRefused, InvalidInput, Registry
from raftoral.convert import hints_of
from raftoral.convert.hints import ALL_OR_NOTHING
from raftoral.replay.rules import RELEASE_1_2
from raftoral.testing import World, run

APP = """
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, TypedDict
from raftoral import Compute, activity, durable

if TYPE_CHECKING:
    import datetime as dt
    import billing
    from collections.abc import Sequence
    from billing import Invoice, Pool
    from raftoral import Flow

@activity("find")
def find(items: Sequence[str], pool: Pool | None = None) -> Order:
    return Order(items[0])

@activity("bill")
def bill() -> list[billing.Invoice]:
    return []

@activity("decline")
def decline() -> None:
    raise Declined

@durable
def order(given: Order, invoice: Invoice | None = None) -> Flow[Order]:
    found = yield from Compute("find", find, [given.item])
    return Order(found.item + "!")

@activity("draft")
def draft() -> Invoice:
    return Order("draft")

@durable
def forward(invoice: Invoice) -> Flow[Invoice]:
    drafted = yield from Compute("draft", draft)
    return Order(invoice["item"] + drafted["item"])

@durable
def declined() -> Flow[None]:
    yield from Compute("decline", decline).raises(Declined)

@dataclass
class Order:
    item: str
    due: dt.date | None = None
    parent: Order | None = None
    invoice: Invoice | None = None
    pool: ClassVar[Pool]

class Declined(Exception):
    code: int = 51
    invoice: Invoice

type Many[T] = Sequence[T]
type Days = dict[str, Many[dt.date]]
type Bills = list[Invoice]
type Nested = Sequence[Nested]

@activity("plan")
def plan(days: Days | None, nested: Nested) -> Bills: ...

class Shelf[T]:
    class Slot: ...

    def take(self, slot: "Slot") -> "T": ...

class Page[T](TypedDict):
    first: T
    numbers: Sequence[int]
"""


@pytest.fixture(params=["text", "deferred"])
def app(request, tmp_path, monkeypatch):
    """The application with ``from __future__ import annotations``, or without."""
    first = "from __future__ import annotations" if request.param == "text" else ""
    (tmp_path / "hidden_types.py").write_text(first + APP)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("hidden_types")
    del sys.modules["hidden_types"]


@pytest.fixture
def unrefused(monkeypatch):
    """Run the code as earlier releases did, whose histories must still replay."""
    monkeypatch.setattr(Registry, "check_types", lambda _: None)


@pytest.mark.usefixtures("unrefused")
def test_the_other_annotations_keep_their_types(app):
    """Input, activity result and run result are objects, and a wrong input is refused."""
    assert run(app.order, app.Order("lamp"), real=True).result == app.Order("lamp!")
    with pytest.raises(InvalidInput, match="given"):
        run(app.order, 42, real=True)
    assert hints_of(app.order.function)["invoice"] is Any
    assert str(hints_of(app.Order)["due"]).count("datetime.date") == 1
    assert ALL_OR_NOTHING.of(app.order.function) == {}


@pytest.mark.usefixtures("unrefused")
def test_objects_of_a_type_that_is_missing_come_back_as_plain_data(app):
    """As input, activity result and run result."""
    assert run(app.forward, app.Order("a "), real=True).result["item"] == "a draft"


def test_an_error_keeps_its_fields(app):
    """Their names are read without their types."""
    with pytest.raises(Exception, match="Declined") as failed:
        run(app.declined, real=True).result  # noqa: B018
    assert failed.value.details == {"code": 51}


def test_each_type_that_is_needed_and_missing_is_refused(app):
    """An activity's parameters and class variables are not needed."""
    registry = Registry(workflows=[app.order], activities=[app.find, app.bill])
    with pytest.raises(DefinitionRefused) as refused:
        World(registry, real=True)
    assert [line.partition(", so")[0] for line in str(refused.value).splitlines()] == [
        f"{who}: the type of {place} cannot be resolved (name {name!r} is not defined)"
        for who, place, name in [
            ("workflow order", "parameter `invoice`", "Invoice"),
            ("workflow order", "field `Order.invoice`", "Invoice"),
            ("activity find", "field `Order.invoice`", "Invoice"),
            ("activity bill", "its result", "billing"),
        ]
    ]


def test_a_method_names_what_its_class_defines(app):
    """The runs of release 1.2 have read plain data there, and still do."""
    assert hints_of(app.Shelf.take) == {
        "slot": app.Shelf.Slot,
        "return": app.Shelf.__type_params__[0],
    }
    assert RELEASE_1_2.hints.of(app.Shelf.take) == {"slot": Any, "return": Any}


def test_an_inherited_key_lacks_the_imports_of_its_base(app):
    """Runs of release 1.2 have read it as plain data, and fields have the same types in all runs."""

    class Names(app.Page[str], TypedDict):
        """It is in another module."""

    assert hints_of(Names)["numbers"] is Any


def test_an_alias_counts_as_its_value(app):
    """Python evaluates it only at its first use, which may follow the work."""
    days = dict[str, abc.Sequence[date]] | None
    assert hints_of(app.plan.function) == {"days": days, "nested": Any, "return": Any}
    with pytest.raises(DefinitionRefused, match=r"its result cannot be resolved \(name 'Invoice'"):
        World(Registry(activities=[app.plan]), real=True)
