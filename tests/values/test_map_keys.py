"""Two keys of a caller's map never become one."""

import asyncio
import enum
from dataclasses import make_dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Annotated
from uuid import UUID

import msgspec
import pydantic
import pytest
from pydantic import (
    AfterValidator,
    AliasPath,
    BaseModel,
    BeforeValidator,
    Field,
    RootModel,
    StringConstraints,
    create_model,
)

from raftoral import Approval, Compute, InvalidInput, ReceiveSignal, Registry, activity, durable
from raftoral.convert import EXACT_VALUES, PLAIN_VALUES
from raftoral.convert.map_keys import check_keys
from raftoral.registry.mail import checked_decision
from raftoral.registry.screening import Screening
from raftoral.replay.rules import RELEASE_2_0
from tests.runtime.virtual_node import virtual_node
from tests.virtual import in_virtual_time

SAME = "two keys of this map become the same key"
TWICE = {"0": 5, "-0": 7}
ID = UUID(int=1)


class Level(enum.IntEnum):
    """Has a number as its value."""

    LOW = 1


class Split(BaseModel):
    """Has a map whose keys are converted."""

    shares: dict[int, int]


def model(kind, **options):
    """Return a model with one field."""
    return create_model("Model", shares=(kind, ...), __config__=options)


@pytest.mark.parametrize(
    ("kind", "keys"),
    [
        (int, ("1", "01")),
        (float, ("1", "1.0")),
        (Decimal, ("1.0", "1.00")),
        (bool, ("true", "1")),
        (UUID, (str(ID), ID.hex)),
        (date, ("2020-01-01", "2020-01-01T00:00:00")),
        (datetime, ("2020-01-01T01:00:00+01:00", "2020-01-01T00:00:00Z")),
        (timedelta, ("PT60S", "PT1M")),
        (Level, ("1", "01")),
        (Annotated[str, StringConstraints(to_lower=True)], ("a", "A")),
    ],
)
def test_each_type_of_key(kind, keys):
    """One of the keys alone is accepted."""
    kind = model(dict[kind, int])
    with pytest.raises(InvalidInput, match=f"shares: {SAME}"):
        EXACT_VALUES.encode_as({"shares": dict.fromkeys(keys, 1)}, kind)
    assert EXACT_VALUES.encode_as({"shares": {keys[1]: 1}}, kind)


@pytest.mark.parametrize("values", [EXACT_VALUES, RELEASE_2_0.values, PLAIN_VALUES])
@pytest.mark.parametrize(
    ("kind", "given"),
    [
        (dict[int, int], TWICE),
        (RootModel[dict[int, int]], TWICE),
        (list[Split], [{"shares": TWICE}]),
        (model(list[dict[int, int]] | None), {"shares": [TWICE]}),
        (model(dict[str, int], str_strip_whitespace=True), {"shares": {"a": 5, "a ": 7}}),
        (create_model("Model", shares=(dict[int, int], Field(alias="s"))), {"s": TWICE}),
        (msgspec.defstruct("Struct", [("shares", dict[int, int])]), {"shares": TWICE}),
        (
            pydantic.dataclasses.dataclass(make_dataclass("Data", [("shares", dict[int, int])])),
            {"shares": TWICE},
        ),
    ],
)
def test_each_place_of_a_map(kind, given, values):
    """Also for a run of an earlier release."""
    with pytest.raises(InvalidInput, match=SAME):
        checked_decision(given, kind, values, Screening())


def test_a_strict_model():
    """Its keys are converted for it."""
    with pytest.raises(InvalidInput, match=SAME):
        EXACT_VALUES.encode_as({"shares": TWICE}, model(dict[int, int], strict=True))


def test_keys_that_stay_text_are_accepted():
    """A union prefers the member that needs no conversion."""
    kind = model(dict[int, int] | dict[str, int])
    stored = checked_decision({"shares": TWICE}, kind, EXACT_VALUES, Screening())
    assert EXACT_VALUES.read(stored, kind).shares == TWICE


def add_up(shares):
    """Merge the items of equal keys."""
    return {int(key): sum(n for it, n in shares.items() if int(it) == int(key)) for key in shares}


class Merging(Split):
    """Merges equal keys itself."""

    _merge = pydantic.field_validator("shares", mode="before")(add_up)


class Passing(Split):
    """Has a validator that leaves the keys to Pydantic."""

    _fill = pydantic.model_validator(mode="before")(lambda data: {"shares": {}} | data)


class Open(BaseModel, extra="allow"):
    """Declares the type of its extra fields."""

    __pydantic_extra__: dict[str, dict[int, int]]


@pytest.mark.parametrize("values", [EXACT_VALUES, RELEASE_2_0.values])
@pytest.mark.parametrize(
    ("kind", "shares"),
    [
        (model(Annotated[dict[str, int], AfterValidator(add_up)]), {0: 12}),
        (model(dict[int, str] | dict[int | str, int]), TWICE),
    ],
)
def test_a_map_that_loses_nothing_is_accepted(kind, shares, values):
    """A validator has merged the items of text keys, or the union has kept the keys."""
    stored = checked_decision({"shares": TWICE}, kind, values, Screening())
    assert values.read(stored, kind).shares == shares


@pytest.mark.parametrize(
    ("kind", "given"),
    [
        (Passing, {"shares": TWICE}),
        (Merging, {"shares": TWICE}),
        (
            model(Annotated[dict[int, float], BeforeValidator(dict)]),
            {"shares": {"1": "5", "01": "7"}},
        ),
        (Open, {"other": TWICE}),
        (model(dict[int, int] | dict[str, list[int]]), {"shares": TWICE}),
        (model(list[dict[int, int]] | list[dict[str, list[int]]]), {"shares": [TWICE]}),
        (model(Split | dict[str, int]), {"shares": {"shares": TWICE}}),
        (
            create_model("Model", s=(dict[int, int], Field(validation_alias=AliasPath("a", 0)))),
            {"a": [TWICE]},
        ),
    ],
)
def test_a_loss_behind_a_choice_of_the_model(kind, given):
    """Its validator, union or alias decides how the map is read."""
    with pytest.raises(InvalidInput, match=SAME):
        checked_decision(given, kind, EXACT_VALUES, Screening())


def test_a_recursive_union_is_walked_once():
    """The keys at the bottom are converted as often as those of a flat value."""
    calls = []
    key = Annotated[int, pydantic.AfterValidator(lambda it: calls.append(it) or it)]

    class Left(BaseModel):
        shares: dict[key, int] = {}
        next: "Left | Right | None" = None

    class Right(Left): ...

    Left.model_rebuild()
    Right.model_rebuild()
    given, counts = {"shares": {"1": 1, "2": 2}}, []
    for _ in range(8):
        given = {"next": given}
        calls.clear()
        check_keys(given, Left)
        counts.append(len(calls))
    assert counts == [2] * 8


def test_what_is_stored_is_read_as_before():
    """Also an input or a message that an earlier release has stored unchecked."""
    assert EXACT_VALUES.read({"shares": TWICE}, Split).shares == {0: 7}
    assert RELEASE_2_0.values.read_unchecked({"shares": TWICE}, Split).shares == {0: 7}


@activity("keys.total")
async def total(split: Split) -> int:
    """Get raw data as a model."""
    return sum(split.shares.values())


@activity("keys.fetch")
async def fetch() -> Split:
    """Return raw data."""
    return {"shares": TWICE}


@durable
def splitting(first: Split):
    """Take a model in each way."""
    yield from ReceiveSignal("split", Split)
    yield from Approval("ok", "?", Split)


@durable
def stepping(name: str, arguments: list):
    """Pass raw data to a step, or get it from one."""
    return (yield from Compute("step", name or fetch, *arguments))


@in_virtual_time
async def test_each_way_into_a_run():
    """A caller gets the error, and a step does not succeed."""
    good, bad = {"shares": {"0": 5}}, {"shares": TWICE}
    async with virtual_node(Registry.of(splitting, stepping, total, fetch)) as node:
        with pytest.raises(InvalidInput, match=SAME):
            await node.start("splitting", bad)
        await node.start("splitting", good, id="r")
        with pytest.raises(InvalidInput, match=SAME):
            await node.signal("r", "split", bad)
        await node.signal("r", "split", good)
        await node.start(stepping, "keys.total", [bad], id="argument")
        await node.start(stepping, "", [], id="result")
        await asyncio.sleep(2)
        [approval] = await node.approvals()
        with pytest.raises(InvalidInput, match=SAME):
            await node.decide(approval.id, bad)
        for each in ("result", "argument"):
            assert SAME in str(await node.show(each))
