"""Activities as methods of objects that hold clients."""

import importlib
import os
import threading
from dataclasses import dataclass

import pytest

from raftoral import Compute, Flow, Registry, UsageError, activity, durable
from raftoral.registry.definition import describe_changes, python_definition
from raftoral.testing import run
from raftoral.testing.world import World


@dataclass
class Price:
    """A result with a float in it."""

    amount: float


@activity("plain")
def plain(count: int) -> int:
    """Take no object."""
    return count


class Shop:
    """Holds what cannot be stored or copied."""

    rate = 2.0
    borrowed = plain

    def __init__(self, rate):
        self.rate, self.lock, self.home = rate, threading.Lock(), os.environ.get("HOME")

    @activity("shop.price")
    async def price(self, count: int) -> Price:
        """Use the object."""
        with self.lock:
            return Price(self.rate * count)

    @activity("shop.list")
    @classmethod
    def listed(cls, count: int) -> Price:
        """Use the class."""
        return Price(cls.rate * count)

    @classmethod
    @activity("shop.usual")
    def usual(cls, count: int) -> Price:
        """Use the class, decorated the other way round."""
        return Price(cls.rate * count)

    @activity("shop.fixed")
    @staticmethod
    def fixed(count: int) -> Price:
        """Use neither."""
        return Price(count)

    @activity("shop.heavy", process=True)
    def heavy(self) -> None:
        """Ask for a process."""


shop = Shop(1.5)


@durable
def quote() -> Flow[list[float]]:
    """Name the methods in every way."""
    prices = [
        (yield from Compute("bound", shop.price, 2)),
        (yield from Compute("unbound", Shop.price, 2)),
        (yield from Compute("listed", Shop.listed, 2)),
        (yield from Compute("usual", shop.usual, 2)),
        (yield from Compute("fixed", shop.fixed, 2)),
    ]
    return [*(each.amount for each in prices), (yield from Compute("plain", shop.borrowed, 1))]


def quoted(*activities):
    """Return the result of `quote` with these activities in the registry."""
    world = World(Registry(workflows=[quote], activities=activities), real=True)
    world.start("quote")
    world.run()
    return world.result()


def test_a_method_is_bound_by_the_call_or_by_the_registry():
    """Through its class it is the registered object's, and its result still has its type."""
    assert quoted(Shop(10.0).price, Shop.usual) == [3.0, 20.0, 4.0, 4.0, 2.0, 1]
    assert shop.fixed(3) == Price(3)


def test_a_method_without_an_object_is_no_activity():
    """Registering it through its class does not help."""
    world = World(Registry(workflows=[quote], activities=[Shop.price]), real=True)
    world.start("quote")
    world.run()
    assert ["UnknownActivity" in each.error for each in world.holds()] == [True]


def test_an_object_replaces_the_unbound_method_once():
    """That is what a registry's decorator leaves behind."""
    registry = Registry(activities=[Shop.price, shop.price])
    with pytest.raises(UsageError, match="twice"):
        registry.add_activity(Shop(1.0).price)


def test_a_method_can_be_mocked_and_cannot_have_a_process():
    """Mocks go by the activity's name."""
    assert run(quote, real=True, mocks={shop.price: Price(7.0)}).result[:2] == [7.0, 7.0]
    with pytest.raises(UsageError, match="does not have the object"):
        Registry(activities=[shop.heavy])


APP = """
from raftoral import Compute, activity, durable

class Shop:
    def __init__(self, url):
        self.url = url

    @activity("shop.price")
    async def price(self, count):
        return count * 3

shop = Shop("one")

@durable
def quote():
    yield from Compute("bound", shop.price, 2)
    yield from Compute("unbound", Shop.price, 2)
"""


def test_the_object_of_an_activity_is_no_part_of_a_workflows_version(tmp_path, monkeypatch):
    """Its code and its arguments may change, as an activity's may; the workflow's own may not."""
    monkeypatch.syspath_prepend(tmp_path)
    found = []
    for at, edit in enumerate([("", ""), ("* 3", "* 4"), ("one", "two"), (", 2)", ", 5)")]):
        (tmp_path / f"methods_{at}.py").write_text(APP.replace(*edit))
        importlib.invalidate_caches()
        found.append(python_definition(importlib.import_module(f"methods_{at}").quote))
    assert [bool(describe_changes(found[0], each)) for each in found] == [False, False, False, True]
