"""Which declarations of an activity or a Python child are refused, draw a warning, or pass and work."""

from collections import Counter, defaultdict
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import cached_property
from pathlib import Path
from typing import Any

import attrs
import msgspec
import pytest
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    FiniteFloat,
    RootModel,
    SecretStr,
    computed_field,
    create_model,
)
from pydantic.alias_generators import to_camel

from raftoral import Flow, Money, Registry, activity, durable
from raftoral.lang.read import parse_and_check
from raftoral.lang.source import Source
from raftoral.registry.contracts import breach_diagnostics
from raftoral.registry.local_calls import call_diagnostics
from raftoral.testing import World, rwf


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def findings(text, registry):
    """Return the code, the message and the help of all that `check --with` reports."""
    read = parse_and_check(source := Source("t.rwf", text), None)
    assert read.units, read.diagnostics.all()
    found = (
        *breach_diagnostics(read, source, registry),
        *call_diagnostics(read, lambda _: [], registry),
    )
    return [f"{each.code} {each.message} {' '.join(each.help)}" for each in found]


def outcome(text, registry):
    """Return the result of the workflow `w`."""
    Path("w.rwf").write_text(text)
    with closing(World(registry, definitions=[rwf("w.rwf")], real=True)) as world:
        world.start("w")
        world.run()
        return world.result()


def program(function, signature, arguments="", types="", form="converted"):
    """Return a workflow that returns the result of an activity, and the registry of that."""
    text = f"""{types}
        activity step{signature} timeout 5s
        workflow w version 1 () -> {signature.rpartition("-> ")[2]} {{
          compute result = step({arguments})
          return result
        }}"""
    return text, Registry(activities=[activity("step", arguments=form)(function)])


def taking(hint):
    """Return a function that describes its argument of a type."""

    def function(value) -> str:
        return repr(value)

    function.__annotations__["value"] = hint
    return function


def returning(hint, value=None):
    """Return a function whose result has a type."""

    def function():
        return value

    function.__annotations__["return"] = hint
    return function


@pytest.mark.parametrize("form", ["converted", "plain"])
@pytest.mark.parametrize(
    ("function", "arrives_as"),
    [
        (lambda net, fee=0, tip=0: 0, "fee"),
        (lambda net, fee=0, *, tip=0: 0, "fee"),
        (lambda net, *rest, tip=0: 0, "rest"),
        (lambda tip, fee: 0, "fee"),
        (lambda net, gratuity: 0, None),
        (lambda net, tip, fee=0: 0, None),
        (lambda net, *tip: 0, None),
    ],
)
def test_an_argument_that_reaches_another_parameter_draws_a_warning(function, arrives_as, form):
    """A parameter that merely has another name does not."""
    found = findings(*program(function, "(net: int, tip: int) -> int", "1, 2", form=form))
    assert len(found) == bool(arrives_as), found
    for each in found:
        assert each.startswith("RWF0708")
        assert f"`tip` is passed by position, so it arrives as `{arrives_as}`" in each


class Camel(BaseModel):
    """Reads `zipCode`."""

    model_config = ConfigDict(alias_generator=to_camel)
    zip_code: str = ""


class Aliased(BaseModel):
    """Has a name for each direction."""

    zip_code: str = Field("", validation_alias="plz", serialization_alias="postcode")


class ByAlias(BaseModel):
    """Is dumped with its alias."""

    model_config = ConfigDict(serialize_by_alias=True)
    zip_code: str = Field("", alias="plz")


class Renamed(msgspec.Struct):
    """Is dumped with another name."""

    zip_code: str = msgspec.field(default="", name="plz")


@dataclass
class Derived:
    """Has properties."""

    zip_code: str = ""

    @property
    def region(self) -> str:
        """The first digit."""
        return self.zip_code[:1]

    @cached_property
    def town(self) -> str:
        """A name."""
        return "Bonn"


class Excluded(BaseModel):
    """Keeps a field to itself."""

    note: str = Field("", exclude=True)


class Open(BaseModel, extra="allow"):
    """May get an extra field that has the name of its property."""

    @property
    def region(self) -> str:
        """The extra field, if there is one."""
        return self.model_extra.get("region", "")


class Parcel(BaseModel):
    """Has a field that only a dump contains."""

    grams: int

    @computed_field
    @property
    def stamps(self) -> int:
        """One for each 20 g."""
        return self.grams // 20


@pytest.mark.parametrize(
    ("kind", "field", "reason"),
    [
        (Camel, "zipCode", "sends it as `zip_code`"),
        (Aliased, "plz", "sends it as `zip_code`"),
        (Aliased, "postcode", "sends it as `zip_code`"),
        (ByAlias, "zip_code", "sends it as `plz`"),
        (Renamed, "zip_code", "sends it as `plz`"),
        (Derived, "region", "does not send that property"),
        (Derived, "town", "does not send that property"),
        (Camel, "zip_code", None),
        (ByAlias, "plz", None),
        (Derived, "country", "`result[].zip_code` is ignored"),
        (Excluded, "note", None),
        (Open, "region", None),
    ],
)
def test_a_field_that_a_result_has_under_another_name_draws_a_warning(kind, field, reason):
    """It would always read as `none`."""
    types = f"record Place {{ {field}: string? }}"
    found = findings(*program(returning(list[kind]), "() -> list<Place>", types=types))
    assert len(found) == bool(reason), found
    for each in found:
        assert each.startswith("RWF0708")
        assert reason in each or "misspelt" in each


def test_a_computed_field_of_a_child_draws_a_warning():
    """The result of a workflow has only the stored fields."""

    @durable
    def weigh() -> Flow[Parcel]:
        yield from ()
        return Parcel(grams=40)

    text = """record Parcel { grams: int  stamps: int = 0 }
        workflow weigh version 1 () -> Parcel
        workflow w version 1 () -> int { call parcel = weigh() return parcel.stamps }"""
    (found,) = findings(text, Registry.of(weigh))
    assert found.startswith("RWF0707")
    assert "`result.stamps` always gets its default" in found


class Open(BaseModel, extra="allow"):
    """Has any further field."""

    grams: int


@pytest.mark.parametrize(
    ("hint", "value", "declared", "expected"),
    [
        (Parcel, Parcel(grams=40), "Parcel", {"grams": 40, "stamps": 2}),
        (RootModel[list[int]], RootModel[list[int]]([1]), "list<int>", [1]),
        (Counter[str], Counter("aa"), "map<string, int>", {"a": 2}),
        (defaultdict[str, int], defaultdict(int, a=2), "map<string, int>", {"a": 2}),
    ],
)
def test_a_result_that_arrives_is_not_refused(hint, value, declared, expected):
    """Nor does it draw a warning."""
    types = "record Parcel { grams: int  stamps: int }"
    parts = program(returning(hint, value), f"() -> {declared}", types=types)
    assert (findings(*parts), outcome(*parts)) == ([], expected)


def test_an_extra_field_of_a_result_is_reported_and_arrives():
    """A comment can allow that finding, and a deployed version keeps running."""
    types = "record Parcel { grams: int  stamps: int }"
    parts = program(returning(Open, Open(grams=40, stamps=2)), "() -> Parcel", types=types)
    assert [each[:7] for each in findings(*parts)] == ["RWF0708"]
    assert outcome(*parts) == {"grams": 40, "stamps": 2}


@pytest.mark.parametrize(
    ("hint", "declared", "argument", "expected"),
    [
        (FiniteFloat, "decimal", "1.5", "1.5"),
        (RootModel[list[int]], "list<int>", "[1]", "RootModel[list[int]](root=[1])"),
    ],
)
def test_a_converted_argument_is_not_refused(hint, declared, argument, expected):
    """Without the conversion, it still is."""
    parts = taking(hint), f"(value: {declared}) -> string", argument
    assert (findings(*program(*parts)), outcome(*program(*parts))) == ([], expected)
    assert [each[:7] for each in findings(*program(*parts, form="plain"))] == ["RWF0702"]


@pytest.mark.parametrize(
    ("hint", "declared"),
    [
        (Parcel, "Label"),
        (Counter[str], "list<int>"),
        (RootModel[str], "int"),
        (SecretStr, "string"),
    ],
)
def test_a_result_that_may_not_arrive_is_refused(hint, declared):
    """That includes a class whose stored form cannot be told."""
    parts = program(returning(hint), f"() -> {declared}", types="record Label { text: string }")
    assert [each[:7] for each in findings(*parts)] == ["RWF0703"]


@pytest.mark.parametrize(
    ("hint", "declared", "argument"),
    [(float, "decimal", "1.5"), (list[float], "list<decimal>", "[]")],
)
def test_the_help_for_a_float_parameter_names_what_works(hint, declared, argument):
    """The compiler advises `decimal` for it."""
    (found,) = findings(*program(taking(hint), f"(value: {declared}) -> string", argument))
    assert found.startswith("RWF0702")
    assert "`pydantic.FiniteFloat`" in found


def dataclass_with(hint) -> Any:
    """Return a dataclass with one field."""
    return dataclass(type("Box", (), {"__annotations__": {"item": hint}}))


@pytest.mark.parametrize(
    "class_with",
    [
        dataclass_with,
        lambda hint: create_model("Box", item=hint),
        lambda hint: attrs.make_class("Box", {"item": attrs.field(type=hint)}),
        lambda hint: msgspec.defstruct("Box", [("item", hint)]),
    ],
)
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2030-01-02T00:00:00Z", datetime(2030, 1, 2, tzinfo=UTC)),
        ("1h", timedelta(hours=1)),
        ("1.50", Decimal("1.50")),
        ("1.50EUR", Money(Decimal("1.50"), "EUR")),
        ("YQ==", b"a"),
    ],
)
def test_a_string_field_passes_for_a_class_that_parses_it(class_with, text, expected):
    """Only its value can tell whether it fits."""

    def has_type(box) -> bool:
        return type(box.item) is type(expected)

    has_type.__annotations__["box"] = class_with(type(expected))
    parts = program(
        has_type, "(box: Box) -> bool", f'Box(item: "{text}")', "record Box { item: string }"
    )
    assert (findings(*parts), outcome(*parts)) == ([], True)
