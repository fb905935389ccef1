"""What is kept, what is converted and what is refused, value by value."""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import StrEnum
from fractions import Fraction
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest

from raftoral import InvalidInput, register_type
from raftoral.codec import normalize_packed, pack, pack_value, strip_tags, unpack
from raftoral.convert import EXACT_VALUES, PLAIN_VALUES, from_json, to_json, to_plain
from raftoral.errors import CorruptionError
from raftoral.values.tagged import HIDDEN, UNDECLARED, tagged
from tests.values.models import (
    Account,
    Cat,
    Cents,
    Colour,
    Counted,
    Dog,
    Doubled,
    Fee,
    Guarded,
    Page,
    Parcel,
    Point,
    Price,
    Puppy,
    same,
)

OSLO = ZoneInfo("Europe/Oslo")
Mode = StrEnum("Mode", "FAST SLOW")


def stored(value, kind):
    """Return the bytes of a value that enters a run."""
    return pack_value(EXACT_VALUES.encode_as(value, kind, "input"))


def back(value, kind, *, remote=False):
    """Return a value as a run reads it; a ``remote`` one was written by a client first."""
    if remote:
        value = unpack(pack_value(EXACT_VALUES.encode(value)))
    return EXACT_VALUES.read(unpack(stored(value, kind)), kind)


class Settings(pydantic.BaseModel, use_enum_values=True):
    """Its fields do not hold what their annotations say."""

    mode: Mode
    limit: int = None
    at: pydantic.AwareDatetime | None = None
    link: pydantic.HttpUrl | None = None


class Filter(pydantic.BaseModel):
    """Validation makes something that cannot be stored."""

    pattern: re.Pattern


class Login(pydantic.BaseModel):
    """Has a secret."""

    password: pydantic.SecretStr


class Ticket(pydantic.BaseModel):
    """Validation makes another id each time."""

    title: str
    id: UUID = pydantic.Field(default_factory=uuid4)


class Lossy:
    """Its registered form leaves something out."""

    def __init__(self, number):
        self.number = number

    def __eq__(self, other):
        return self.number == other.number

    __hash__ = None


class Summer(tzinfo):
    """A zone with rules and without a name."""

    def utcoffset(self, at):
        """It depends on the time."""
        return at and timedelta(hours=2)


register_type(Lossy, int, lambda value: round(value.number), Lossy)


def visited():
    """Return a model with all that its dump leaves out."""
    account = Account(number="123456", cost=5, other=(1.5,))
    account._visits = 3
    return account


@pytest.mark.parametrize("remote", [False, True])
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Price, Price(cents=5)),
        (Cents, Cents(5)),
        (Fee, Fee(500)),
        (Doubled, Doubled(2)),
        (Counted, Counted(1)),
        (Account, visited()),
        (Cat | Dog, Dog(name="Rex")),
        (Dog | Puppy, Puppy(name="Rex")),
        (Page[Price], Page([Price(cents=1)])),
        (Point | list[int], Point(1)),
        (Settings, Settings(mode="fast", at="2027-01-01T00:30:00.000001+09:00", link="http://a.b")),
        (Guarded, Guarded("a")),
        (Lossy, Lossy(2)),
        (datetime, datetime(2027, 10, 31, 2, 30, tzinfo=OSLO, fold=1)),
        (datetime, datetime(2027, 3, 28, 2, 30, tzinfo=OSLO)),
        (UUID | str, str(UUID(int=7))),
        (float | int, 3),
        (list[str] | list[date], [date(2027, 1, 1)]),
        (Sequence[int], (1, 2)),
        (Mapping[Colour, int], {Colour.RED: 1, Colour.MIXED: 2}),
        (Fraction, Fraction(1, 3)),
        (Any, {"z": {2: (1,)}, "a": {UUID(int=1)}, "p": Path("a"), "n": Counter("aab")}),
        (Any, defaultdict(list, a=[1])),
        (Any, json.loads('{"b": 1e400, "a": [18446744073709551616, "\\ud800"], "\\udfff": NaN}')),
    ],
    ids=lambda each: str(each)[:24],
)
def test_a_value_comes_back_as_it_went_in(kind, value, remote):
    """No validator, serializer or ``__post_init__`` runs again; JSON can show it."""
    assert same(back(value, kind, remote=remote), value)
    to_json(unpack(stored(value, kind)))


def test_what_a_constructor_set_is_there_again():
    """From the stored attribute, or from the constructor if that cannot be stored."""
    assert back(Fee(500), Fee).label == "fee of 530"
    assert not back(Guarded("a"), Guarded).lock.locked()
    assert hash(back(Doubled(2), Doubled)) == hash(Doubled(2))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "raw", "value"),
    [
        (Price, {"cents": 5}, Price(cents=5)),
        (Cents, 5, Cents(5)),
        (list[Fee], [{"amount": 1}], [Fee(1)]),
        (Counted, {"type": "Counted", "seenTimes": 1}, Counted(1)),
        (
            Page[Price],
            {"items": [Price(cents=1), {"cents": 2}]},
            Page([Price(cents=1), Price(cents=2)]),
        ),
        (float, 3, 3.0),
        (str, Mode.FAST, "fast"),
        (list[int], (1, 2), [1, 2]),
        (
            dict[int, UUID],
            {"10": str(UUID(int=1)), "2": str(UUID(int=2))},
            {10: UUID(int=1), 2: UUID(int=2)},
        ),
        (
            tuple[float, Decimal, Any],
            from_json("[0.10, 0.10, [0.10]]"),
            (0.1, Decimal("0.10"), [0.1]),
        ),
        (Account, from_json('{"number": "1", "score": 0.5}'), Account(number="1", score=0.5)),
        (Filter, {"pattern": "x"}, Filter(pattern="x")),
    ],
    ids=lambda each: str(each)[:24],
)
def test_raw_data_is_validated_once(kind, raw, value):
    """The outcome is stored. Objects inside of it are not validated again."""
    assert same(back(raw, kind), value)
    assert same(back(raw, kind, remote=True), value)


def circular():
    """Return a list that holds itself."""
    items = []
    items.append(items)
    return items


@pytest.mark.parametrize("remote", [False, True])
@pytest.mark.parametrize(
    ("kind", "value", "says"),
    [
        (list[Dog], [Puppy(name="Rex")], r"\[0\]: Expected `Dog`, got `Puppy`.*Declare that class"),
        (Cat, Dog(name="Rex"), "Expected `Cat`, got `Dog`"),
        (dict[str, Any], {"pet": Dog(name="Rex")}, "pet: `Dog` would come back as plain data"),
        (dict, Dog(name="Rex"), "Expected `dict`, got `Dog`"),
        (Any, [Colour.RED], "declare `Colour`"),
        (Any, {Colour.RED: 1}, "a key does not fit"),
        (str, UUID(int=1), "Expected `str`, got `UUID`"),
        (date, datetime(2027, 1, 1, tzinfo=UTC), "Expected `date`"),
        (float, 2**53 + 1, "cannot hold this number exactly"),
        (datetime, datetime(2027, 1, 1, tzinfo=Summer()), "ZoneInfo"),
        (Lossy, Lossy(1.5), "would come back with another value"),
        (Login, {"password": "x"}, "would be stored in clear text"),
        (Login, Login(password="x"), "password: `SecretStr` cannot be stored"),
        (Any, {1: "a", "1": "b"}, "the same text"),
        (Any, circular(), "contains itself"),
        (Cat | Dog, {"name": "Rex"}, "It could be Cat and Dog"),
        (Parcel, Parcel(Price(cents=1), Cat(name="a"), "noon"), "at: "),
    ],
    ids=lambda each: str(each)[:24],
)
def test_what_would_change_is_refused(kind, value, says, remote):
    """With its place and a remedy."""
    with pytest.raises(InvalidInput, match=says):
        back(value, kind, remote=remote)


def test_another_class_of_the_same_name_is_refused():
    """Two modules may each have an ``Order``."""
    one, other = (make_dataclass("Order", [("id", int)], namespace={"n": n}) for n in (1, 2))
    with pytest.raises(InvalidInput, match="would come back as"):
        stored(EXACT_VALUES.encode([one(1)]), list[other])


def test_a_client_cannot_replace_a_method():
    """Stored attributes are data."""

    @dataclass
    class Door:
        name: str

        def is_open(self):
            return False

    marks = bytes([0, UNDECLARED | HIDDEN])
    for name in ("is_open", "__class__"):
        with pytest.raises(InvalidInput, match="no place for it"):
            stored(tagged("@Door", {"name": "a", name: 1}, marks), Door)


def test_the_stored_offset_wins_over_the_zone_data():
    """A node with other rules for a zone, or none, still reads the same time."""
    for zone in ("Europe/Oslo", "Nowhere/Land"):
        found = EXACT_VALUES.read(
            tagged("$datetime", "2027-07-01T12:00:00+05:00", [zone, 0]), datetime
        )
        assert (found.isoformat(), found.tzname()) == ("2027-07-01T12:00:00+05:00", zone)


def test_the_same_input_has_the_same_digest():
    """Whatever the order of its keys, its offset, or the defaults that validation computed."""
    noon = datetime(2027, 1, 1, 12, tzinfo=UTC)
    pairs = [
        (dict, {"b": 1, "a": 2}, {"a": 2, "b": 1}),
        (datetime, noon, noon.astimezone(timezone(timedelta(hours=9)))),
        (Ticket, {"title": "a"}, {"title": "a"}),
    ]
    for kind, one, other in pairs:
        assert stored(one, kind) != stored(other, kind)
        assert normalize_packed(stored(one, kind)) == normalize_packed(stored(other, kind))
    assert normalize_packed(stored(Ticket(title="a"), Ticket)) != normalize_packed(
        stored(Ticket(title="a"), Ticket)
    )
    assert normalize_packed(stored(noon, Any)) != normalize_packed(
        stored(noon + timedelta(microseconds=1), Any)
    )


def test_without_tags_a_value_is_what_earlier_releases_stored():
    """That is what their clients get, and what JSON shows: no excluded field, no private attribute."""
    at = datetime(2027, 1, 1, 0, 30, 0, 123456, timezone(timedelta(hours=9)))
    parcel = Parcel(Price(cents=1), Dog(name="Rex"), at, {"z": (1,), "a": {UUID(int=1)}})
    data = stored(parcel, Parcel)
    assert strip_tags(data) == pack(to_plain(parcel))
    assert json.loads(to_json(unpack(data)))["at"] == "2027-01-01T00:30:00.123456+09:00"
    shown = json.loads(to_json(unpack(stored(visited(), Account))))
    assert shown == {"number": "123456", "nick": None, "other": [1.5]}
    assert PLAIN_VALUES.encode(EXACT_VALUES.encode(visited()))["number"] == "**56"


@pytest.mark.parametrize(
    "data",
    [
        b"\xd4\x06\x00",
        b"\x91\xd4\x06\x00",
        b"\x93\xd4\x06\x00\xa1x\xc0",
        b"\x93\xd4\x06\x00\x01\x01",
        b"\x94\xd4\x06\x00\xa1x\x01\xc0",
        b"\x95\xd4\x06\x00\xa1x\x01\x01\x01",
        b"\x93\xd4\x06\x00\xa9$datetime\xa4noon",
        b"\x93\xd4\x06\x00\xa1x\x93\xd4\x06\x00\xa1y\x01",
        b"\x93\xd4\x06\x00\xa0\x91" * 65 + b"\x01",
        b"\x94\xd4\x06\x00\xa0\x01" * 500 + b"\x01",
    ],
    ids=range(10),
)
def test_damaged_tags_are_no_values(data):
    """A group takes only bytes that it would write itself."""
    with pytest.raises(CorruptionError):
        unpack(data)
