"""An activity that is called by name gets its annotated class, unless it asks for plain data."""

import dataclasses
from enum import Enum, StrEnum
from typing import NamedTuple, TypedDict
from uuid import UUID

import pydantic
import pytest

from raftoral import BlockingNode, Compute, Registry, activity, durable
from raftoral.convert.arguments import arguments_by_name
from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source
from raftoral.lang.verify import decode
from raftoral.registry.contracts import breaches
from raftoral.testing import run, rwf


class Size(Enum):
    """An enum whose members differ from their values."""

    S = "S"
    L = "L"


class Tone(StrEnum):
    """An enum whose members are strings."""

    L = "L"


@dataclasses.dataclass
class Box:
    """A record with a field that is named like a method of `dict`."""

    size: Size
    items: int


class Model(pydantic.BaseModel):
    """The same as a model."""

    size: Size
    items: int


class Pair(NamedTuple):
    """The same as a tuple."""

    size: Size
    items: int


class Typed(TypedDict):
    """The same as a dict."""

    size: Size
    items: int


BOX, ID = {"size": "L", "items": 2}, str(UUID(int=1))


@pytest.mark.parametrize(
    ("kind", "data", "converted"),
    [
        (Box, BOX, Box(Size.L, 2)),
        (Model, BOX, Model(size=Size.L, items=2)),
        (Pair, ["L", 2], Pair(Size.L, 2)),
        (Typed, BOX, {"size": Size.L, "items": 2}),
        (list[Box], [BOX], [Box(Size.L, 2)]),
        (dict[str, Box], {"a": BOX}, {"a": Box(Size.L, 2)}),
        (Size, "L", Size.L),
        (Tone, "L", Tone.L),
        (UUID, ID, UUID(ID)),
        (tuple[str, ...], ["a"], ("a",)),
    ],
)
def test_a_function_gets_the_form_that_it_states(kind, data, converted):
    """By default that is the class of its annotation."""

    def take(x):
        return x

    take.__annotations__ = {"x": kind}
    for form, expected in ((None, converted), ("converted", converted), ("plain", data)):
        args, _ = arguments_by_name(take, (data,), {}, form)
        assert repr(take(*args)) == repr(expected)


SOURCE = """
enum Size { S L XL }
record Box { size: Size, items: int }
activity shop.pack(box: Box, size: Size) -> bool timeout 60s idempotent
workflow pack version 1 () -> bool {
  compute ok = shop.pack(Box(size: Size.L, items: 2), Size.XL)
  return ok
}
"""


def packing():
    """Return a registry with an activity that reads its enum as a string."""

    class Shop:
        def fits(self, size):
            return size == "XL"

        @activity("shop.pack", arguments="plain")
        def pack(self, box: dict, size: Size) -> bool:
            return self.fits(size)

    return Registry(activities=[Shop().pack])


def test_an_activity_with_plain_arguments_deploys_and_runs(tmp_path):
    """The program's enum need not fit the class, which the activity never gets."""
    unit = decode(compile_source(Source("w.rwf", SOURCE)).units[0].ir)
    registry = packing()
    assert not [*breaches(unit, registry)]
    (tmp_path / "w.rwf").write_text(SOURCE)
    assert run(rwf(tmp_path / "w.rwf"), real=True, registry=registry).result is True
    with BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        node.deploy(SOURCE)
        assert node.run("pack") is True


class Slotted:
    """A decorator whose objects allow no weak reference."""

    __slots__ = ("__name__", "__wrapped__")

    def __init__(self, function):
        self.__wrapped__, self.__name__ = function, function.__name__

    def __call__(self, *args, **kwargs):
        """Call the function."""
        return self.__wrapped__(*args, **kwargs)


@activity("shop.slotted")
@Slotted
def slotted(box: Box) -> int:
    """Use the class."""
    return box.items


@durable
def by_name():
    """Call an activity by name, with raw data."""
    return (yield from Compute("step", "shop.slotted", BOX))


def test_a_callable_with_slots_gets_converted_arguments():
    """No cache can hold such a callable."""
    registry = Registry(workflows=[by_name], activities=[slotted])
    assert run(by_name, real=True, registry=registry).result == 2


@pytest.mark.parametrize(("stated", "form"), [(None, "plain"), ("converted", "converted")])
def test_only_a_stated_form_goes_with_an_activity_to_another_registry(stated, form):
    """The other registry's default applies otherwise."""
    first = Registry(activities=[slotted], arguments=stated)
    second = Registry(activities=first.activities.values(), arguments="plain")
    assert second.activities["shop.slotted"].arguments == form
