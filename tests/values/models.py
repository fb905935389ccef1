"""Classes of an application, workflows that send a value by every way, and the strictest equality."""

import dataclasses
import threading
from collections import deque
from dataclasses import dataclass, field
from datetime import datetime, time
from decimal import Decimal
from enum import Enum, Flag
from typing import Any, Generic, NamedTuple, TypeVar

import attrs
import msgspec
import pydantic

from raftoral import (
    Callback,
    CallWorkflow,
    Checkpoint,
    Compute,
    ContinueAsNew,
    Flow,
    ReceiveSignal,
    Registry,
    Update,
    activity,
    durable,
    remember,
)
from raftoral.replay.activity.context import current

T = TypeVar("T")
Rights = Flag("Rights", "READ WRITE")


class Colour(Enum):
    """An enum whose values are of several types."""

    RED = "red"
    MIXED = (1, 2)
    NONE = None


class Price(pydantic.BaseModel):
    """Its validator changes the value each time that it runs."""

    cents: int

    @pydantic.field_validator("cents")
    @classmethod
    def _from_euros(cls, euros):
        return euros * 100


class Cents(pydantic.RootModel[int]):
    """The same, as a root model."""

    @pydantic.field_validator("root")
    @classmethod
    def _from_euros(cls, euros):
        return euros * 100


@dataclass
class Fee:
    """Its ``__post_init__`` changes a field and sets another attribute."""

    amount: int

    def __post_init__(self):
        self.amount += 30
        self.label = f"fee of {self.amount}"


@attrs.frozen(cache_hash=True)
class Doubled:
    """Its converter changes the value."""

    number: int = attrs.field(converter=lambda number: number * 2)


class Counted(msgspec.Struct, frozen=True, tag=True, rename="camel"):
    """Its ``__post_init__`` changes a field."""

    seen_times: int

    def __post_init__(self):
        msgspec.structs.force_setattr(self, "seen_times", self.seen_times + 1)


class Cat(pydantic.BaseModel):
    """It has the fields of a dog."""

    name: str


class Dog(pydantic.BaseModel):
    """It has the fields of a cat."""

    name: str


class Puppy(Dog):
    """A subclass."""

    weeks: int = 0


class Account(pydantic.BaseModel, extra="allow"):
    """Its dump says less than it holds."""

    number: str
    nick: str | None = None
    cost: int = pydantic.Field(0, exclude=True)
    _visits: int = pydantic.PrivateAttr(0)

    @pydantic.field_serializer("number")
    def _masked(self, number):
        return f"**{number[-2:]}"


@dataclass
class Guarded:
    """Only its constructor can make its lock."""

    name: str

    def __post_init__(self):
        self.lock = threading.Lock()


@dataclass
class Page(Generic[T]):
    """A generic class."""

    items: list[T]


class Point(NamedTuple):
    """A named tuple."""

    x: int
    y: int = 0


@dataclass
class Parcel:
    """A little of everything that plain data loses."""

    price: Price
    pet: Cat | Dog
    at: datetime
    extra: dict[str, Any] = field(default_factory=dict)


def fields_of(value):
    """Return the attributes of an object of any library; None for another value."""
    if isinstance(value, pydantic.BaseModel):
        more = value.model_fields_set, value.__pydantic_extra__, value.__pydantic_private__
        return [vars(value), *more]
    if dataclasses.is_dataclass(value):
        return [getattr(value, each.name) for each in dataclasses.fields(value)]
    if attrs.has(type(value)):
        return attrs.astuple(value, recurse=False)
    return msgspec.structs.astuple(value) if isinstance(value, msgspec.Struct) else None


def same(one, other):
    """Return whether two values are equal and of one type at every depth, with order, offsets and zones."""
    if type(one) is not type(other):
        return False
    if isinstance(one, Enum):
        return one == other
    if isinstance(one, (float, Decimal)):
        return repr(one) == repr(other)
    if isinstance(one, (datetime, time)):
        return (
            len({(e.isoformat(), e.fold, getattr(e.tzinfo, "key", "")) for e in (one, other)}) == 1
        )
    if isinstance(one, dict):
        return same([*one.items()], [*other.items()])
    if isinstance(one, (set, frozenset)):
        return len(one) == len(other) and all(any(same(a, b) for b in other) for a in one)
    if isinstance(one, (list, tuple, deque)):
        return len(one) == len(other) and all(map(same, one, other))
    parts = fields_of(one)
    return one == other if parts is None else same(parts, fields_of(other))


WAYS = ["input", "result", "part", "checkpoint", "child", "signal", "update", "callback", "anew"]


def relay(kind, made, seen):
    """Return a registry whose workflow ``relay`` takes a value of ``kind`` by each of `WAYS`, and returns it.

    ``seen`` gets what the workflow holds each time, and the token of the callback.
    """

    @activity("see")
    def see(way, value):
        seen[way] = value

    def part():
        return made

    @activity("make")
    def make():
        seen["part"] = remember("part", part)
        return made

    @durable
    def echo(value):
        yield from ()
        return value

    @durable("relay")
    def flow(value, anew: bool = False):
        if anew:
            yield from Compute("anew", see, "anew", value)
            return value
        yield from Compute("input", see, "input", value)
        yield from Compute("result", see, "result", (yield from Compute("make", make)))
        cell = yield from Checkpoint("cell", value, kind)
        yield from Compute("checkpoint", see, "checkpoint", cell.value)
        yield from Compute("child", see, "child", (yield from CallWorkflow("echo", echo, value)))
        pending = yield from Callback("hook", kind)
        yield from Compute("token", see, "token", pending.token)
        yield from Compute("signal", see, "signal", (yield from ReceiveSignal("tell", kind)))
        asked = yield from Update("ask", kind, lambda given: given)
        yield from Compute("update", see, "update", asked)
        yield from Compute("callback", see, "callback", (yield from pending.wait()))
        return (yield from ContinueAsNew(value, True))

    part.__annotations__["return"] = make.function.__annotations__["return"] = kind
    for each in (echo, flow):
        each.function.__annotations__ |= {"value": kind, "return": Flow[kind]}
    return Registry(workflows=[flow, echo], activities=[see, make])


@activity("elsewhere", process=True)
def elsewhere(parcel: Parcel) -> Parcel:
    """Return its argument from another process."""
    return parcel


@activity("beating")
def beating(details: Any) -> Any:
    """Fail once, and then return the last heartbeat."""
    if current().attempt == 1:
        current().heartbeat(details)
        raise ConnectionError
    return current().last_heartbeat


@durable(queries={"extra": lambda cells: cells["extra"]})
def far(parcel: Parcel) -> Flow[Parcel]:
    """Send a value through a worker process, a heartbeat and a cell that a query reads."""
    parcel = yield from Compute("process", elsewhere, parcel)
    parcel.extra = yield from Compute("beat", beating, parcel.extra).retry(2, first="1ms")
    yield from Checkpoint("extra", parcel.extra)
    return parcel
