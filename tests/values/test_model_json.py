"""JSON that follows a workflow's schema is read as it was meant, and results follow the schema too."""

import json
from dataclasses import make_dataclass
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Literal

import pydantic
import pytest
from pydantic import AliasChoices, BaseModel, ConfigDict, Field, create_model

from raftoral import Flow, Registry, durable
from raftoral.convert import EXACT_VALUES, PLAIN_VALUES, from_json, to_json
from raftoral.convert.exact import RELEASE_0_4_VALUES
from raftoral.errors import InvalidInput
from raftoral.registry.definition import python_definition
from raftoral.registry.schemas import schemas_of

PDF, BASE64 = b"%PDF-1", "JVBERi0x"


def read(data, kind, values=EXACT_VALUES):
    """Return what a run gets for this JSON."""
    return values.read(values.encode_as(from_json(json.dumps(data)), kind, "v"), kind)


def echo(data, kind):
    """Return the JSON of a run that returns its input."""
    return json.loads(to_json(EXACT_VALUES.encode(read(data, kind))))


def holding(kind, **config):
    """Return a model with the one field ``v``."""
    return create_model("Holder", v=(kind, ...), __config__=ConfigDict(**config))


class Scan(BaseModel):
    """An alias is the name of another field."""

    id: str = Field("", alias="eventId")
    tracking: str = Field(alias="id")


@pydantic.dataclasses.dataclass
class ScanRecord:
    """The same as a dataclass."""

    tracking: str = Field(alias="id")
    id: str = Field("", alias="eventId")


@pytest.mark.parametrize("kind", [Scan, ScanRecord])
@pytest.mark.parametrize(
    ("data", "event"),
    [
        ({"id": "e", "tracking": "t"}, "e"),
        ({"eventId": "e", "id": "t"}, "e"),
        ({"tracking": "t"}, ""),
        ({"id": "t"}, ""),
    ],
)
def test_each_key_fills_one_field(kind, data, event):
    """By name or by alias, at any depth."""
    expected = {"id": event, "tracking": "t"}
    assert echo(data, kind) == expected
    assert echo([data], list[kind | None]) == [expected]
    assert echo({"v": {"k": data}}, holding(dict[str, kind])) == {"v": {"k": expected}}


def test_an_alias_wins_unless_the_keys_show_names():
    """That is Pydantic's own rule, on which callers may rely."""
    swapped = create_model("Swapped", a=(int, Field(alias="b")), b=(int, Field(alias="a")))
    assert echo({"a": 1, "b": 2}, swapped) == {"a": 2, "b": 1}
    mixed = {"eventId": "e", "id": "x", "tracking": "t"}
    assert echo(mixed, Scan) == {"id": "e", "tracking": "x"}
    shown = Field(validation_alias=AliasChoices("shown", "name"))
    user = create_model("User", name=(str, ...), shown=(str, shown))
    assert echo({"name": "n"}, user) == {"name": "n", "shown": "n"}
    assert echo({"name": "n", "shown": "s"}, user) == {"name": "n", "shown": "s"}


class Label(BaseModel):
    """A model with bytes."""

    kind: Literal["label"] = "label"
    pdf: bytes


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        (bytes, BASE64),
        (bytes | None, BASE64),
        (bytes | str, "plain text"),
        (Annotated[bytes, Field(max_length=6)], BASE64),
        (dict[str, list[bytes]], {"k": [BASE64]}),
        (tuple[str, bytes], ["text", BASE64]),
        (make_dataclass("Plain", [("pdf", bytes)]), {"pdf": BASE64}),
    ],
)
def test_bytes_are_base64_both_ways_if_the_model_says_so(kind, data):
    """They are decoded once."""
    assert echo({"v": data}, holding(kind, val_json_bytes="base64")) == {"v": data}


def test_a_model_takes_text_for_bytes_by_default():
    """Text that happens to be valid base64 is not decoded either."""
    assert read({"pdf": "a b"}, Label).pdf == b"a b"
    assert read({"pdf": BASE64}, Label).pdf == BASE64.encode()
    assert read({"v": BASE64}, holding(pydantic.Base64Bytes)).v == PDF


@pytest.mark.parametrize("values", [RELEASE_0_4_VALUES, PLAIN_VALUES])
def test_earlier_runs_read_as_they_were_recorded(values):
    """Their histories may hold raw data."""
    assert read({"id": "e", "tracking": "t"}, Scan, values).tracking == "e"


class Size(Enum):
    """An enum of integers."""

    SMALL = 1


NOON = datetime(2026, 12, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("kind", "data", "expected"),
    [
        (datetime, "2026-12-01T12:00:00.000Z", NOON),
        (pydantic.AwareDatetime | None, "2026-12-01T14:00:00+02:00", NOON),
        (time, "12:00", time(12)),
        (tuple[Size, timedelta, bytes], [1, "P3D", PDF.decode()], (Size.SMALL, timedelta(3), PDF)),
        (dict[int, set[Decimal]], {"1": ["1.50"]}, {1: {Decimal("1.50")}}),
        (
            record := make_dataclass("R", [("at", datetime)]),
            {"at": "2026-12-01T12:00:00Z"},
            record(NOON),
        ),
    ],
)
def test_a_strict_model_takes_its_json(kind, data, expected):
    """JSON has no other form of these types."""
    assert read({"v": data}, holding(kind, strict=True)).v == expected


@pytest.mark.parametrize(("kind", "data"), [(int, "1"), (datetime, 5), (bool, 1.5), (str, 1)])
def test_a_strict_model_stays_strict(kind, data):
    """Only the forms of its schema are converted."""
    with pytest.raises(InvalidInput):
        read({"v": data}, holding(kind, strict=True))


def published(kind):
    """Return the schemas of the input and the result of an echo, with references resolved."""

    def function(v):
        yield from ()
        return v

    function.__annotations__ = {"v": kind, "return": Flow[kind]}
    flow = durable("echo")(function)
    schemas = schemas_of(python_definition(flow), Registry(workflows=[flow]))

    def resolve(part):
        if isinstance(part, list):
            return [*map(resolve, part)]
        if not isinstance(part, dict):
            return part
        if "$ref" in part:
            return resolve(schemas.components[part["$ref"].rpartition("/")[2]])
        return {key: resolve(each) for key, each in part.items()}

    return resolve(schemas.input["properties"]["v"]), resolve(schemas.result)


@pytest.mark.long
def test_classes_of_one_name_keep_their_schemas():
    """Also if they differ only in the classes that they contain."""
    inner = [create_model("Scan", a=(int, ...)), create_model("Scan", b=(int, ...))]
    inner += [make_dataclass("Scan", [(name, int)]) for name in "cd"]
    first, second, third, fourth = (create_model("Scan", v=(each, ...)) for each in inner)
    for schema in published(first | second | third | fourth):
        assert [each["properties"]["v"]["required"] for each in schema["anyOf"]] == [
            *map(list, "abcd")
        ]
    for schema in published(tuple[*inner]):
        assert [each["required"] for each in schema["prefixItems"]] == [*map(list, "abcd")]


def test_a_schema_describes_the_json_of_a_result():
    """An excluded field is required only in the input."""
    done = create_model(
        "Done", sla=(timedelta, ...), pdf=(bytes, ...), cost=(int, Field(exclude=True))
    )
    given, result = (each["properties"]["v"] for each in published(holding(done)))
    assert (given["required"], result["required"]) == (["sla", "pdf", "cost"], ["sla", "pdf"])
    assert not any("format" in each for each in result["properties"].values())
    assert result["properties"]["pdf"]["contentEncoding"] == "base64"
    assert "contentEncoding" not in given["properties"]["pdf"]
    assert published(timedelta)[1] == {"type": "string", "examples": ["1h30m"]}
