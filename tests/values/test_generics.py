"""An annotation means the same as a parameter, as a field and behind an alias. Earlier runs keep their reading."""

import sys
from collections import Counter, OrderedDict, deque
from dataclasses import InitVar, dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from types import new_class
from typing import (
    Annotated,
    Any,
    Generic,
    Literal,
    LiteralString,
    NamedTuple,
    ReadOnly,
    Required,
    Self,
    TypedDict,
    TypeVar,
)
from uuid import UUID

import attrs
import msgspec
import pytest
import typing_extensions
from annotated_types import Len
from pydantic import (
    AfterValidator,
    AwareDatetime,
    BaseModel,
    Discriminator,
    Field,
    PositiveInt,
    SecretStr,
    Tag,
)

from raftoral import CallWorkflow, DefinitionRefused, Flow, InvalidInput, Registry, Sleep, durable
from raftoral.codec import pack_value, unpack
from raftoral.replay.rules import CURRENT, RELEASE_1_2, RELEASE_2_0
from raftoral.runtime.control.starts import Starts
from raftoral.testing import run
from tests.runtime.control.asks import virtual
from tests.runtime.virtual_node import virtual_node

T = TypeVar("T")
SECRET = "hunter2"


@dataclass(frozen=True)
class Order:
    """An object, which a lost argument would turn into a `dict`."""

    id: int


class Colour(Enum):
    """For a `Literal`."""

    RED = "red"


class Page(TypedDict, Generic[T]):
    """A generic base."""

    item: ReadOnly[T]


class Orders(Page[Order]):
    """It inherits its key."""


class Login(Page[SecretStr], Generic[T]):
    """It uses the variable of its base in another meaning."""

    user: T


class Redeclared(Page[object], Generic[T]):
    """It declares the key again, in the same words."""

    item: ReadOnly[T]


@dataclass
class Amount(Generic[T]):
    """A generic base."""

    cents: T


@dataclass
class Payment(Amount[PositiveInt], Generic[T]):
    """It uses the variable of its base in another meaning."""

    note: T


@dataclass
class Counted[U](Amount[U]):
    """It passes its argument on."""


@dataclass
class CountedOrder(Counted[Order]):
    """The argument passes two levels."""


class Envelope[V](BaseModel):
    """``Envelope[V]`` is a class of its own."""

    body: V


class Partial(TypedDict, total=False):
    """Python does not see a qualifier in a string."""

    id: "Required[int]"


class Prices(typing_extensions.TypedDict, Generic[T], extra_items=T):
    """Any other key has the type of the argument."""

    currency: str


class Tips(Prices[Decimal]):
    """It inherits its extra items."""


class Closed(typing_extensions.TypedDict, closed=True):
    """It has no other key."""

    id: int


@dataclass
class Defaulted[V = Order]:
    """The variable has a default."""

    it: V
    next: Self | None = None


@dataclass
class Row[*Vs]:
    """A variadic class."""

    cells: tuple[*Vs]


@dataclass
class Limited:
    """The limit is in the default."""

    count: int = Field(gt=0)


@dataclass
class Converted:
    """Only its initializer sees the argument."""

    euros: InitVar[PositiveInt]
    cents: int = field(init=False)

    def __post_init__(self, euros):
        self.cents = euros * 100


class Small(BaseModel):
    """Only a function tells it from `Large`."""

    n: int


class Large(Small):
    """It has the same field."""


def size_of(value):
    """Return the tag of raw data or of an object."""
    return "small" if (value["n"] if isinstance(value, dict) else value.n) < 9 else "large"


type Few[V] = Annotated[list[V], Len(1, 2)]
type Request[V] = Envelope[V] | None
type Letter = Literal["a", "b"]
type Same[V] = V
Sized = Annotated[Annotated[Small, Tag("small")] | Annotated[Large, Tag("large")], Discriminator(size_of)]  # fmt: skip
REFUSED = object()

ROWS = [
    (Orders, {"item": {"id": 1}}, {"item": Order(1)}, {"item": "text"}),
    (Redeclared[Order], {"item": {"id": 1}}, {"item": Order(1)}, {"item": "text"}),
    (Payment[int], {"cents": 5, "note": -1}, Payment(5, -1), {"cents": -5, "note": 1}),
    (Amount[PositiveInt], {"cents": 5}, Amount(5), {"cents": -5}),
    (CountedOrder, {"cents": {"id": 1}}, CountedOrder(Order(1)), {"cents": 1}),
    (Few[Order], [{"id": 1}], [Order(1)], [{"id": 1}] * 3),
    (Request[Order], {"body": {"id": 1}}, Envelope[Order](body=Order(1)), {"body": 1}),
    (Request[PositiveInt], {"body": 1}, Envelope[PositiveInt](body=1), {"body": -1}),
    (Partial, {"id": 1}, {"id": 1}, {}),
    (Tips, {"currency": "", "tip": "2.5"}, {"currency": "", "tip": Decimal("2.5")}, {"currency": "", "tip": []}),
    (Prices[PositiveInt], {"currency": "EUR", "a": 1}, {"currency": "EUR", "a": 1}, {"currency": "EUR", "a": -1}),
    (Closed, {"id": 1}, {"id": 1}, {"id": 1, "other": 2}),
    (Defaulted, {"it": {"id": 1}, "next": {"it": {"id": 2}}}, Defaulted(Order(1), Defaulted(Order(2))), {"it": 1}),
    (Row[int, Order], {"cells": [1, {"id": 1}]}, Row((1, Order(1))), {"cells": [1, 1]}),
    (Limited, {"count": 1}, Limited(1), {"count": 0}),
    (Converted, {"euros": 2}, Converted(2), {"euros": -2}),
    (Sized, {"n": 10}, Large(n=10), {"n": "x"}),
    (AwareDatetime, "2027-01-01T00:00:00Z", datetime(2027, 1, 1, tzinfo=UTC), "2027-01-01T00:00:00"),
    (deque[Order], [{"id": 1}], deque([Order(1)]), [1]),
    (OrderedDict[str, int], {"a": 1}, OrderedDict(a=1), {"a": "x"}),
    (Counter[str], {"a": 1}, Counter(a=1), {"a": "x"}),
    (date | UUID, str(UUID(int=5)), UUID(int=5), "x"),
    (Order | Limited, {"count": 1}, Limited(1), {"count": 0}),
    (Limited | Annotated[str, AfterValidator(str.lower)], {"count": 1}, Limited(1), {"count": 0}),
    (Literal[Colour.RED], "red", Colour.RED, "blue"),
    (Literal[Letter, "c"], "a", "a", "d"),
    (list[LiteralString], ["a"], ["a"], [1]),
    (timedelta, "1h30m", timedelta(minutes=90), "x"),
]  # fmt: skip
if sys.version_info >= (3, 15):
    ROWS.append((frozendict[str, Order], {"a": {"id": 1}}, frozendict(a=Order(1)), {"a": 1}))  # noqa: F821

SECRETS = [
    (Login[str], {"item": SECRET, "user": "u"}),
    (Redeclared[SecretStr], {"item": SECRET}),
    (Request[SecretStr], {"body": SECRET}),
    (Counted[SecretStr], {"cents": SECRET}),
    (Prices[SecretStr], {"currency": "EUR", "pin": SECRET}),
    (dict[SecretStr, int], {SECRET: 1}),
    (dict[SecretStr, PositiveInt], {SECRET: -1}),
]


def holder(base, kind):
    """Return a subclass of ``base`` with one field."""
    return new_class("Holder", (base,), {}, lambda body: body.update(__annotations__={"it": kind}))


PLACES = {
    "parameter": lambda kind: kind,
    "alias": lambda kind: Same[kind],
    "dataclass": lambda kind: make_dataclass("Holder", [("it", kind)]),
    "attrs": lambda kind: attrs.define(holder(object, kind)),
    "struct": lambda kind: msgspec.defstruct("Holder", [("it", kind)]),
    "key": lambda kind: TypedDict("Holder", {"it": kind}),
    "argument": lambda kind: Defaulted[kind],
}


def received(kind, value, rules=CURRENT):
    """Return what a workflow gets for a parameter, by the steps of a start and a replay."""

    def function(value): ...

    function.__annotations__ = {"value": kind}
    values, declared = rules.values, rules.hints.of(function)["value"]
    stored = values.encode_as(values.validate_annotated(value, function, "value"), declared)
    return values.read(unpack(pack_value(stored)), declared)


def verdict(place, kind, value):
    """Return what arrives in a place of that type, or `REFUSED`."""
    is_bare = place in ("parameter", "alias")
    try:
        got = received(PLACES[place](kind), value if is_bare else {"it": value})
    except InvalidInput as refusal:
        assert SECRET not in str(refusal)  # noqa: PT017
        return REFUSED
    return got if is_bare else got["it"] if place == "key" else got.it


@pytest.mark.parametrize(("kind", "raw", "meant", "invalid"), ROWS)
def test_a_type_gives_one_verdict_in_every_place(kind, raw, meant, invalid):
    """For valid data, for the object that it means, and for invalid data."""
    for place in PLACES:
        for given in (raw, meant):
            got = verdict(place, kind, given)
            assert (place, got, type(got)) == (place, meant, type(meant))
        assert (place, verdict(place, kind, invalid)) == (place, REFUSED)


@pytest.mark.parametrize(("kind", "raw"), SECRETS)
def test_a_secret_is_refused_in_every_place(kind, raw):
    """And no refusal quotes it."""
    assert {place: verdict(place, kind, raw) for place in PLACES} == dict.fromkeys(PLACES, REFUSED)


@pytest.mark.parametrize("rules", [RELEASE_2_0, RELEASE_1_2])
@pytest.mark.parametrize(
    ("kind", "raw", "read"),
    [
        (Orders, {"item": {"id": 1}}, {"item": {"id": 1}}),
        (Few[int], [1, 2, 3], [1, 2, 3]),
        (Payment[int], {"cents": -5, "note": 1}, Payment(-5, 1)),
        (Partial, {}, {}),
        (Tips, {"currency": "EUR", "tip": "2.5"}, {"currency": "EUR", "tip": "2.5"}),
        (Limited, {"count": 0}, Limited(0)),
    ],
)
def test_an_earlier_run_keeps_its_reading(rules, kind, raw, read):
    """Also between two readings by the current rules, which share no cache with it."""
    now = verdict("parameter", kind, raw)
    assert received(kind, raw, rules) == read
    assert rules.values.read_unchecked(rules.values.encode(raw), kind) == read
    assert verdict("parameter", kind, raw) == now != read


@dataclass
class Parcel:
    """Its fields are stored in another form than JSON has."""

    sent: date
    price: Decimal
    seen: datetime
    weights: tuple[float, ...]


class Parcels(Page[Parcel]):
    """Release 2.0 lost the argument, but not the type of the other key."""

    due: date


class Fee(BaseModel):
    """Its validator changes its own output."""

    amount: Annotated[int, AfterValidator(lambda euros: euros * 100)]


class Fees(Page[Fee]):
    """Release 2.0 lost the argument."""


PARCEL = {"sent": "2026-01-02", "price": "1.50", "seen": "2026-01-02T03:04:05.000006+01:00"}


@durable
def load_parcels(count: int) -> Flow[Parcels]:
    """Return raw data."""
    yield from Sleep("1s")
    return {"item": PARCEL | {"weights": [0.1] * count}, "due": "2026-02-03"}


@durable
def list_parcels(count: int) -> Flow[str]:
    """Show what the child's result is read as."""
    yield from Sleep("1m")
    return repr((yield from CallWorkflow("load", load_parcels, count)))


@durable
def load_fees() -> Flow[Fees]:
    """Return raw data."""
    yield from Sleep("1s")
    return {"item": {"amount": 2}}


@durable
def list_fees() -> Flow[str]:
    """Show what the child's result is read as."""
    yield from Sleep("1m")
    return repr((yield from CallWorkflow("load", load_fees))["item"])


@pytest.mark.parametrize("count", [1, 20_000])
@virtual
async def test_an_earlier_parent_gets_json_from_a_new_child(count, monkeypatch):
    """A child of release 2.0 has given it the same."""
    async with virtual_node(Registry.of(list_parcels, load_parcels)) as node:
        with monkeypatch.context() as patch:
            patch.setattr(Starts, "rules", lambda _: RELEASE_2_0)
            await node.start(list_parcels, count, id="old")
            expected = (await node.reaches("old", "completed", 90)).result
            await node.start(list_parcels, count, id="mixed")
        is_same = (await node.reaches("mixed", "completed", 90)).result == expected
        assert is_same
        assert "'sent': '2026-01-02'" in expected


@virtual
async def test_an_earlier_parent_gets_no_json_that_would_be_converted_again(monkeypatch):
    """Whoever got ``{"amount": 200}`` from the parent would read 20,000 cents."""
    async with virtual_node(Registry.of(list_fees, load_fees)) as node:
        with monkeypatch.context() as patch:
            patch.setattr(Starts, "rules", lambda _: RELEASE_2_0)
            await node.start(list_fees, id="mixed")
        assert (await node.reaches("mixed", "completed", 90)).result == "Fee(amount=200)"


Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]


@dataclass
class Priced[V]:
    """Each validation would change the price."""

    price: Cents
    it: V


def test_a_validator_of_a_field_runs_once():
    """Also if the class has an argument with a validator, and is inside raw data."""
    kind = Amount[list[Priced[Cents]]]
    assert received(kind, {"cents": [{"price": 1, "it": 2}]}) == Amount([Priced(100, 200)])


@dataclass(init=False)
class OwnInit:
    """Its constructor takes no field."""

    page: Page[int]
    tags: list[str] = field(default_factory=list)

    def __init__(self, text):
        raise AssertionError(text)


class Point(NamedTuple):
    """Its data is a list."""

    x: int
    y: int = 2


@attrs.define
class Parsed:
    """A converter, beside a field that msgspec cannot read."""

    _count: PositiveInt = attrs.field(converter=int)
    queue: deque[int]


def test_raw_data_needs_no_constructor_of_its_fields():
    """Unknown keys inside it are dropped."""
    assert vars(received(OwnInit, {"page": {"item": 1, "other": 2}})) == {
        "page": {"item": 1},
        "tags": [],
    }
    assert received(Point, [1]) == Point(1, 2)
    assert received(Parsed, {"_count": "1", "queue": [1]}) == Parsed(1, deque([1]))
    assert verdict("parameter", Parsed, {"_count": "-1", "queue": []}) is REFUSED


@durable
def echo(request: Request[PositiveInt], orders: Orders) -> Flow[tuple[Any, Orders]]:
    """Return what has arrived."""
    yield from Sleep("1s")
    return request.body, orders


@pytest.mark.long
def test_a_run_gets_the_declared_objects():
    """Through a start, a replay and a result."""
    assert run(echo, {"body": 1}, {"item": {"id": 1}}).result == (1, {"item": Order(1)})
    with pytest.raises(InvalidInput, match="greater than 0"):
        run(echo, {"body": -1}, {"item": {"id": 1}})


def test_an_annotation_that_cannot_be_checked_is_refused_at_registration():
    """No value of it was ever accepted."""

    @durable
    def lines(value: Amount[tuple[str, *tuple[int, ...]]]):
        yield from Sleep("1s")

    with pytest.raises(DefinitionRefused, match=r"parameter `value` has `.*tuple\[int, \.\.\.\]"):
        Registry.of(lines).check_types()
