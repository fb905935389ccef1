"""A value of every supported type, and workflows that carry it."""

from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from fractions import Fraction
from ipaddress import IPv4Network, IPv6Address
from pathlib import Path
from typing import Any, Generic, Literal, NamedTuple, NewType, NotRequired, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic

from raftoral import (
    Checkpoint,
    Compute,
    Flow,
    Money,
    ReceiveSignal,
    Registry,
    Update,
    Workflow,
    activity,
    durable,
)

T = TypeVar("T")


class Colour(Enum):
    """A plain enum."""

    RED = "red"
    BLUE = "blue"


class Level(IntEnum):
    """An enum of numbers."""

    LOW = 1


class Mode(StrEnum):
    """An enum of texts."""

    FAST = "fast"


class Point(NamedTuple):
    """A named tuple."""

    x: int
    y: float


class Parcel(TypedDict):
    """A typed map."""

    weight: Decimal
    label: NotRequired[UUID]


@dataclass(frozen=True)
class Page(Generic[T]):
    """A dataclass that holds any type."""

    items: list[T]
    next: date | None = None


@dataclass
class Tree:
    """A dataclass that holds itself."""

    name: str
    children: "list[Tree]" = field(default_factory=list)


class Line(pydantic.BaseModel):
    """A pydantic model."""

    sku: str
    count: int = pydantic.Field(alias="howMany", gt=0)
    seen: set[date] = set()
    page: pydantic.HttpUrl | None = None


class Order(pydantic.BaseModel):
    """A strict model with models in it, whose dumps have one more field than it takes."""

    model_config = {"strict": True, "extra": "forbid"}

    id: UUID
    lines: dict[str, list[Line]]
    ratio: float = 0.1

    @pydantic.computed_field  # type: ignore[prop-decorator]
    @property
    def size(self) -> int:
        """How many lines there are."""
        return len(self.lines)


class Leg(msgspec.Struct, rename="camel", tag="leg", frozen=True):
    """A msgspec struct with names of its own."""

    from_place: str
    at: time


@attrs.frozen
class Box:
    """An attrs class with a private field."""

    width: int = attrs.field(validator=attrs.validators.gt(0))
    _owner: UUID


class Vector:
    """A class that nothing knows."""

    def __init__(self, *parts: int) -> None:
        self.parts = parts

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Vector) and other.parts == self.parts

    def __hash__(self) -> int:
        return hash(self.parts)


Sku = NewType("Sku", str)
ID = UUID("1b4e28ba-2fa1-11d2-883f-0016d3cca427")
LINE = Line(sku="x", howMany=2, seen={date(2026, 2, 28)}, page="https://example.com/a")  # type: ignore[arg-type]
KINDS: dict[str, tuple[Any, Any]] = {
    "int": (int, 7),
    "text": (str, "7"),
    "bytes": (bytes, b"\x00\xff"),
    "float": (float, 0.1),
    "Decimal": (Decimal, Decimal("1.50")),
    "Money": (Money, Money(Decimal(5), "EUR")),
    "datetime": (datetime, datetime(2026, 1, 31, 23, 59, tzinfo=UTC)),
    "timedelta": (timedelta, timedelta(days=-1, milliseconds=5)),
    "date": (date, date(2026, 2, 28)),
    "time": (time, time(23, 59, 1, 7)),
    "UUID": (UUID, ID),
    "Path": (Path, Path("a/b c.txt")),
    "IPv6Address": (IPv6Address, IPv6Address("::1")),
    "IPv4Network": (IPv4Network, IPv4Network("10.0.0.0/8")),
    "ZoneInfo": (ZoneInfo, ZoneInfo("Europe/Berlin")),
    "Fraction": (Fraction, Fraction(1, 3)),
    "Enum": (Colour, Colour.BLUE),
    "IntEnum": (Level, Level.LOW),
    "StrEnum": (Mode, Mode.FAST),
    "Literal": (Literal["a", 1], 1),
    "NewType": (Sku, Sku("x-1")),
    "set": (set[UUID], {ID, UUID(int=5), UUID(int=1)}),
    "frozenset": (frozenset[tuple[int, str]], frozenset({(2, "b"), (1, "a")})),
    "tuple": (tuple[int, date, Colour], (1, date(2026, 1, 1), Colour.RED)),
    "long tuple": (tuple[Fraction, ...], (Fraction(1, 2), Fraction(2))),
    "NamedTuple": (Point, Point(1, 0.5)),
    "dict by int": (dict[int, Path], {1: Path("a"), -2: Path("b")}),
    "dict by UUID": (dict[UUID, list[Colour]], {ID: [Colour.RED]}),
    "dict by Enum": (dict[Colour, set[int]], {Colour.RED: {3, 1, 2}}),
    "TypedDict": (Parcel, {"weight": Decimal(2), "label": ID}),
    "dataclass": (Tree, Tree("a", [Tree("b")])),
    "generic dataclass": (Page[Line], Page([LINE], date(2026, 1, 1))),
    "pydantic": (Line, LINE),
    "strict pydantic": (Order, Order(id=ID, lines={"a": [LINE, LINE]})),
    "msgspec": (Leg, Leg("Rome", time(7, 30))),
    "attrs": (Box, Box(3, ID)),
    "registered": (Vector, Vector(3, 4)),
}


def holder(kind: Any) -> Any:
    """Return a dataclass that holds a type in each way."""
    fields = [
        ("one", kind),
        ("many", list[kind]),
        ("maybe", kind | None),
        ("named", dict[str, kind]),
    ]
    return make_dataclass(
        "Holder", [*fields, ("none", kind | None, None)], namespace={"__module__": __name__}
    )


REGISTRY = Registry()


def carrying(kind: Any) -> Workflow[Any, Any]:
    """Return a workflow that takes a value in each way in which one can come."""
    version = len(REGISTRY.workflows) + 1

    @activity("echo")
    def echo(value: kind, more: list[kind]) -> kind:
        assert [value] == more
        return value

    @durable(version=version, since=version, signals={"told": kind}, updates={"asked": kind})
    def carry(value: kind) -> Flow[list[kind]]:
        echoed = yield from Compute("echo", echo, value, [value])
        cell = yield from Checkpoint("cell", echoed, kind)
        told = yield from ReceiveSignal("told", kind)
        asked = yield from Update("asked", kind, lambda one: one)
        return [value, echoed, cell.value, told, asked]

    return carry


EVERYTHING: Any = make_dataclass(
    "Everything", [(f"f{n}", kind) for n, (kind, _) in enumerate(KINDS.values())]
)
