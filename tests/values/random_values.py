"""Seeded random values of many types, with a share of awkward parts."""

from collections import OrderedDict, defaultdict
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, IntFlag
from pathlib import Path
from random import Random
from struct import unpack
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, Optional
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgpack
import msgspec
from pydantic import BaseModel, Field, TypeAdapter
from typing_extensions import TypedDict

from raftoral.values import Money
from raftoral.values.tagged import JsonNumber, tagged
from raftoral.values.wire import ORDER_TAG

Colour, Level = Enum("Colour", {"red": "r", "green": "g"}), IntEnum("Level", "low high")
Access, Sku = IntFlag("Access", "read write"), NewType("Sku", str)
Text, Map, Number = type("Text", (str,), {}), type("Map", (dict,), {}), type("Number", (float,), {})


class Point(NamedTuple):
    """A record that has no fast path."""

    x: int
    y: int = 0


NOW, EAST = datetime(2026, 1, 1, 0, 0, 0, 1007, UTC), timezone(timedelta(hours=2))
TIMES = [
    NOW, NOW.replace(microsecond=0), NOW.replace(tzinfo=None), NOW.replace(fold=1), NOW.replace(year=1900),
    NOW.astimezone(EAST), NOW.astimezone(ZoneInfo("Europe/Oslo")),
    NOW.replace(microsecond=0, tzinfo=timezone(timedelta(0), "Zulu")),
    *map(TypeAdapter(datetime).validate_python, ["2026-03-10T08:30:00Z", "2026-03-10T08:30:00.000123+02:00"]),
]  # fmt: skip
FLOATS = [0.0, -0.0, 1.0, 0.5, -3.0, 0.1, -1e-20, 2.0**44 - 1]
JSON = [None, True, False, 0, 1, 203, -33, 2**63 - 1, -(2**63), "", "π", "ą", "x" * 40, *FLOATS]
LIKE_TAGS = [
    ORDER_TAG, [0x93D4, 6, 0, "", {}], [0x93D40600, ""], int.from_bytes(ORDER_TAG),
    unpack(">d", b"\x40" + ORDER_TAG + b"\0\0")[0], ORDER_TAG[1:].ljust(0x93, b"\0"),
    ORDER_TAG[1:].ljust(0x193, b"\0"),
]  # fmt: skip
"""Values whose bytes contain those of a tag."""
AWKWARD = [
    2**63, 2**64, -(2**63) - 1, 10**50, float("nan"), float("-inf"), 1e308, 2.0**63, -(2.0**63), 0, 1, True, None,
    "\ud800", "a", "r", b"x", bytearray(b"x"), memoryview(b"x"), Text("t"), Map(a=1), Number(1), (), {1, 2}, object(),
    OrderedDict(b=1, a=2), defaultdict(list), {1: 2}, {"sku": "raw"}, Decimal("1.50"), Decimal("NaN"),
    Decimal("1" * 40), JsonNumber("0.10"), UUID(int=1), NOW.date(), *TIMES, datetime(1, 1, 1, tzinfo=EAST),
    timedelta(microseconds=5), Colour.red, Enum("Colour", {"red": "r"}).red, Level.low, Path("a"), Point(1),
    tagged("$tuple", [1]), tagged("", [1.5]), msgpack.Timestamp(1), msgspec.UNSET, msgspec.Raw(b"\xc1"),
    [msgpack.ExtType(6, b"\0"), "", {"b": 1, "a": 2}], Money(Decimal(1), "EUR"), *LIKE_TAGS,
]  # fmt: skip
KEYS = [*"abcd", "", "ab", "é", "\uffff", "\U00010000", "a\0", "$tuple", "@Line", "a.b"]


@dataclass
class Line:
    """Two of its defaults do not have their declared types."""

    sku: Sku
    price: float = 0
    tags: list[str] = field(default_factory=list)
    count: int = None


@dataclass(slots=True, frozen=True)
class Slotted:
    """It has no ``__dict__``."""

    id: UUID
    at: datetime
    day: date | None = None


@attrs.define
class Ranked:
    """Its fields are choices."""

    level: Level
    kind: Literal["a", 1, Colour.red] = "a"
    access: Access = Access.read


class Address(TypedDict):
    """A map with declared keys."""

    zip: int
    lines: NotRequired[tuple[str, ...]]


class Open(BaseModel, extra="allow"):
    """It may have extras."""

    count: int = 0


class Said(BaseModel):
    """A member of a discriminated union."""

    kind: Literal["said"] = "said"
    at: datetime


class Called(BaseModel):
    """Another member."""

    kind: Literal["called"] = "called"
    arguments: dict[str, str | int]


class Order(BaseModel, arbitrary_types_allowed=True):
    """It holds all the others, and itself."""

    rest: Any
    parts: list[Annotated[Said | Called, Field(discriminator="kind")]] = []
    lines: list[Line] = []
    slotted: dict[str, Slotted] = {}
    ranked: Ranked | None = None
    either: Line | Open | list[float] | str | None = None
    open: list[Open] = []
    colour: Colour = Colour.red
    total: Decimal = Decimal(0)
    address: Address | None = None
    charge: Money | timedelta | None = None
    point: Point | None = None
    earlier: Optional["Order"] = None


class Row(BaseModel):
    """It has no defaults, and a column of each kind."""

    name: str
    count: int
    price: float
    tags: list[str]
    at: datetime | None
    rest: Any
    kind: Literal["a", "b"]
    parts: list[Said | Called | int]


@dataclass
class Renamed:
    """One field is stored under another name."""

    phone: tuple[Row, ...]
    note: str = ""

    __stored_names__ = {"phone": "fax"}  # noqa: RUF012


class RandomValues(Random):
    """Generates values, of whose parts the share ``odd`` is awkward."""

    odd = 0.0

    def pick(self, *usual, awkward=AWKWARD):
        """Return one of the usual values, or sometimes an awkward one."""
        return self.choice(awkward if self.random() < self.odd else usual)

    def data(self, depth=3):
        """Return JSON-like data."""
        shape, count = self.randrange(4) if depth else 0, self.randrange(5)
        keys = [
            self.pick(*KEYS, awkward=[1, None, b"k", Text("k"), "\udce9"]) for _ in range(count)
        ]
        if shape == 1:
            return self.pick(list, awkward=[tuple])(self.data(depth - 1) for _ in keys)
        return {key: self.data(depth - 1) for key in keys} if shape else self.pick(*JSON)

    def line(self):
        """Return a `Line`."""
        line = Line(self.pick("a"), self.pick(0, *FLOATS), [self.pick("x")], self.pick(None, 2))
        if self.random() < self.odd:
            line.note = "extra"
        return line

    def order(self, depth=1):
        """Return an `Order` with some of its fields set. Nothing validates them."""
        pick, some = self.pick, range(self.randrange(4))
        called = Called.model_construct(kind=pick("called"), arguments={"q": pick("x", 2), "a": 1})
        fields = {
            "lines": [pick(self.line()) for _ in some],
            "slotted": {
                pick(*KEYS, awkward=[1]): Slotted(
                    pick(UUID(int=7)), pick(*TIMES), pick(None, NOW.date())
                )
                for _ in some
            },
            "ranked": Ranked(pick(*Level), pick("a", 1, Colour.red), pick(Access(2), Access(3))),
            "either": pick(self.line(), Open(), [pick(0.5)], "text"),
            "open": [
                pick(Open(), Open(count=0), Open(count=1, y=pick(2)), Open(x=[])) for _ in some
            ],
            "parts": [pick(Said.model_construct(at=pick(*TIMES)), called) for _ in some],
            "colour": pick(*Colour),
            "total": pick(Decimal("0.0"), Decimal("1E+3")),
            "address": pick({"zip": pick(1)}, {"zip": 2, "lines": (pick("a"),), "more": pick(1)}),
            "charge": pick(Money(Decimal(1), "EUR"), timedelta(1), timedelta(microseconds=1)),
            "point": pick(Point(1), Point(1, 2)),
            "earlier": self.order(depth - 1) if depth else None,
        }
        return Order.model_construct(rest=self.data(1), **dict(self.sample([*fields.items()], 4)))

    def cases(self, rounds):
        """Yield three values for each round, each with a declared type."""
        for _ in range(rounds):
            self.odd = self.choice([0, 0, 0.03, 0.15])
            yield self.data(), self.choice([Any, Any, dict, list[dict], dict[str, int]])
            yield {"z": self.data(), "a": self.data()}, self.choice([dict | None, dict[str, Any]])
            order = self.order()
            yield self.choice([(order, Order), ([order, order], list[Order])])

    def row(self):
        """Return a `Row`. Nothing validates it."""
        pick = self.pick
        return Row.model_construct(
            pick(None, awkward=[{"name"}, {*Row.model_fields, "other"}]),
            name=pick("a", "é"),
            count=pick(1, 2**40),
            price=pick(0.5, 0.1, awkward=[*FLOATS, *AWKWARD]),
            tags=pick([], [pick("x")], ["x", pick("y")]),
            at=pick(None, NOW, TIMES[-1], awkward=TIMES),
            rest=pick(None, self.data(1)),
            kind=pick("a", "b"),
            parts=[pick(Said(at=NOW), Called(kind="called", arguments={}), 1) for _ in range(3)],
        )

    def lists(self, rounds):
        """Yield long lists and tuples of one class, each with a declared type."""
        for _ in range(rounds):
            self.odd, many = self.choice([0, 0, 0.005, 0.03]), range(self.randrange(8, 14))
            rows = [self.row() for _ in many]
            yield self.pick(rows, awkward=[[*rows, rows[0]]]), list[Row]
            yield [Renamed(tuple(self.row() for _ in many), self.pick("", "n"))], list[Renamed]
            yield [self.line() for _ in many], list[Line]
            yield tuple(self.order(0) for _ in many), tuple[Order, ...]
            yield [self.pick(*FLOATS[2:]) for _ in many], self.choice([list[float], list[int]])
