"""For every kind of class that can be stored, the comparison of a call agrees with a run of it."""

from dataclasses import dataclass
from enum import IntEnum
from itertools import product
from pathlib import PurePosixPath
from typing import Annotated, Generic, NamedTuple, NewType, TypedDict, TypeVar
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

from raftoral import Flow, Registry, UsageError, WorkflowFailed, activity, durable, register_type
from raftoral.lang.calls import checked_calls
from raftoral.lang.read import parse_and_check
from raftoral.lang.source import Source
from raftoral.registry.child_calls import differences
from raftoral.registry.contracts import breaches
from raftoral.testing import run, rwf

T = TypeVar("T")


@dataclass
class Renamed:
    """Has a stored name."""

    count: int

    __stored_names__ = {"count": "n"}  # noqa: RUF012


class Validated(pydantic.BaseModel):
    """Converts a field that has a stored name."""

    count: str

    __stored_names__ = {"count": "n"}

    @pydantic.field_validator("count", mode="before")
    @classmethod
    def _text(cls, value):
        return str(value)


@dataclass
class Box(Generic[T]):
    """Is generic."""

    n: T


@dataclass
class IntBox(Box[int]):
    """Binds the variable of its base."""


class Model(pydantic.BaseModel, Generic[T]):
    """Is generic too."""

    n: T


class Keys(TypedDict, Generic[T]):
    """Is generic too."""

    n: T


class Aliased(pydantic.BaseModel):
    """Takes another name."""

    count: int = pydantic.Field(alias="n")


class Open(pydantic.BaseModel, extra="allow"):
    """Keeps any field."""


class Closed(pydantic.BaseModel, extra="forbid"):
    """Refuses an unknown field, although it needs none."""

    n: int = 0


class Struct(msgspec.Struct, rename={"count": "n"}):
    """Is stored under another name."""

    count: int


class Row(msgspec.Struct, array_like=True):
    """Is stored as a list."""

    n: int


class Pair(NamedTuple):
    """Is stored as a list too."""

    n: int


@attrs.define
class Slots:
    """Is a class of attrs."""

    n: int


class Level(IntEnum):
    """Is stored as a number."""

    ONE = 1


class Grams:
    """Is stored as a registered type."""

    def __init__(self, n):
        self.n = n


register_type(Grams, int, lambda value: value.n, Grams)

VALUES = {
    "Count": "Count(n: 1)",
    "Other": "Other(count: 1)",
    "Text": 'Text(n: "x")',
    "int": "1",
    "string": f'"{UUID(int=1)}"',
    "list<int>": "[1]",
    "map<string, int>": '{"n": 1}',
}
CLASSES = [
    (Renamed, Renamed(1)),
    (Renamed | None, None),
    (Validated, Validated(count="1")),
    (Box[int], Box(1)),
    (IntBox, IntBox(1)),
    (Model[int], Model[int](n=1)),
    (Keys[int], {"n": 1}),
    (Aliased, Aliased(n=1)),
    (Open, Open(n=1)),
    (Closed, Closed(n=1)),
    (Struct, Struct(1)),
    (Row, Row(1)),
    (Pair, Pair(1)),
    (Slots, Slots(1)),
    (Level, Level.ONE),
    (Grams, Grams(1)),
    (pydantic.RootModel[list[int]], pydantic.RootModel[list[int]]([1])),
    (pydantic.RootModel[int], pydantic.RootModel[int](1)),
    (NewType("Id", int), 1),
    (Annotated[int, "grams"], 1),
    (tuple[int, ...], (1,)),
    (frozenset[int], frozenset([1])),
    (UUID, UUID(int=1)),
    (PurePosixPath, PurePosixPath("a")),
]
RECORDS = "record Count { n: int }\nrecord Other { count: int }\nrecord Text { n: string }\n"


def check_and_run(folder, kind, hint, value, is_sent):
    """Return the differences of a call that sends a value, or else reads one, and whether its run completes."""

    def child(x):
        yield from ()
        return 0 if is_sent else value

    child.__annotations__ = {"x": hint} if is_sent else {"return": Flow[hint]}
    registry = Registry(workflows=[durable("child")(child)])
    sent, result = (kind, "int") if is_sent else ("int", kind)
    text = (
        f"{RECORDS}workflow child version 1 (x: {sent}) -> {result}\n"
        f"workflow parent version 1 () -> {result} {{\n"
        f"  call y = child({VALUES[sent]})\n  return y\n}}\n"
    )
    (path := folder / "parent.rwf").write_text(text)
    read = parse_and_check(Source("parent.rwf", text), None)
    (call,) = checked_calls(read.units[0], read.workflows[0])
    try:
        completes = run(rwf(path), registry=registry, allow_held=True).status == "completed"
    except UsageError, WorkflowFailed:  # The child or the parent would park.
        completes = False
    return differences(call, registry), completes


@pytest.mark.long
@pytest.mark.parametrize(("hint", "value"), CLASSES, ids=lambda each: getattr(each, "__name__", ""))
def test_a_call_has_a_difference_only_if_it_can_fail(tmp_path, hint, value):
    """A map or an open class may have other keys than the one that is tried here."""
    is_undecided = hint in (Open, Slots) or isinstance(value, pydantic.RootModel)
    for kind, is_sent in product(VALUES, (True, False)):
        found, completes = check_and_run(tmp_path, kind, hint, value, is_sent)
        if completes:
            may_lack = kind.startswith("map") if is_sent else hint is Open
            assert not found or may_lack, (kind, is_sent, found)
        else:
            assert found or is_undecided, (kind, is_sent)


def test_an_activity_may_return_a_generic_class_and_take_a_stored_name():
    """Neither refuses a deploy."""

    @activity("box")
    def box(value: Renamed) -> Box[int]:
        return Box(value.count)

    text = (
        f"{RECORDS}activity box(value: Count) -> Count timeout 5s idempotent\n"
        "workflow w version 1 () -> int {\n  compute x = box(Count(n: 1))\n  return x.n\n}\n"
    )
    (unit,) = parse_and_check(Source("w.rwf", text), None).units
    assert breaches(unit, Registry.of(box)) == []
