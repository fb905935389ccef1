"""Unknown fields are named, and the objects of a caller with a token meet the limits of their classes."""

import asyncio
import logging
from contextlib import nullcontext
from dataclasses import dataclass, field, make_dataclass
from typing import Annotated, Any, Literal, NotRequired, TypedDict

import attrs
import httpx
import msgspec
import pydantic
import pytest

from raftoral import (
    AsyncClient,
    Flow,
    InvalidInput,
    Node,
    ReceiveSignal,
    Registry,
    durable,
)
from raftoral.api.server import serve
from raftoral.cli.shared.options import client
from raftoral.convert.screening import check_bytes, check_objects, unknown_fields
from raftoral.errors import RunConflict
from raftoral.registry.screening import UNKNOWN_FIELDS, Screening, log_once
from raftoral.testing import World


@dataclass
class Plan:
    """A field with a default, which a typo would leave in place."""

    seats: int = 1
    notes: dict[str, Any] = field(default_factory=dict)


class Account(pydantic.BaseModel):
    """Aliases and computed fields are known keys."""

    plans: list[Plan] = pydantic.Field([], alias="allPlans")

    @pydantic.computed_field
    def total(self) -> int:
        """Return a value that appears in dumps."""
        return len(self.plans)


class Ignoring(pydantic.BaseModel, extra="ignore"):
    """Says itself that extra fields are fine."""


class Renaming(pydantic.BaseModel):
    """Reads keys that are not its fields."""

    @pydantic.model_validator(mode="before")
    @classmethod
    def _rename(cls, data):
        return data


class Options(TypedDict):
    """An optional key."""

    seats: NotRequired[int]


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "raw", "found"),
    [
        (Plan, {"seat": 5}, ["x: `Plan` has no field 'seat'; did you mean seats?"]),
        (Options | None, {"z": 5}, ["x: `Options` has no field 'z'"]),
        (dict[str, Plan], {"secret": {"z": 5}}, ["x[]: `Plan` has no field 'z'"]),
        (Account, {"allPlans": [{"z": 5}], "total": 1}, ["x.allPlans[]: `Plan` has no field 'z'"]),
        (pydantic.RootModel[list[Plan]], [{"z": 5}], ["x[]: `Plan` has no field 'z'"]),
        (Plan, {"notes": {"any": {"thing": 1}}}, []),
        (Plan | Account, {"plans": []}, []),
        (Plan | dict[str, int], {"z": 5}, []),
        (Ignoring, {"z": 5}, []),
        (Renaming, {"z": 5}, []),
        (Any, {"z": 5}, []),
    ],
)
def test_unknown_fields_are_found_at_any_depth(kind, raw, found):
    """A class that allows or reads other keys has none."""
    assert [each.text for each in unknown_fields(raw, [kind], "x")] == found


class Sent(pydantic.BaseModel):
    """A member of a tagged union."""

    kind: Literal["sent"]
    carrier: str = ""


class Lost(TypedDict):
    """Only its tag tells it from `Sent`."""

    kind: Literal["lost"]
    reported_by: NotRequired[str]


class Found(msgspec.Struct, tag_field="kind", tag="found"):
    """Its tag is no field."""

    reported_by: str = ""


@pytest.mark.parametrize("other", [Lost, Found])
def test_a_key_is_compared_only_with_the_member_that_is_meant(other):
    """A sender may add a field that resembles one of another event."""
    raw = {"kind": "sent", "reported_at": 1, "carier": "x"}
    assert [each.is_misspelt for each in unknown_fields(raw, [Sent | other], "x")] == [False, True]


def test_a_misspelt_required_key_does_not_select_a_smaller_member():
    """Without tags, either member may be meant."""
    partial, full = (
        TypedDict("Partial", {"order": str, "amount": int}),
        TypedDict("Full", {"order": str}),
    )
    [found] = unknown_fields({"order": "o", "amuont": 5}, [partial | full], "x")
    assert found.is_misspelt


def test_a_literal_of_one_member_is_no_tag():
    """A validator may normalize it."""

    class Full(TypedDict):
        """It lacks the field."""

        order: str

    raw = {"order": "o", "kind": "SENT", "carier": "x"}
    assert [each.is_misspelt for each in unknown_fields(raw, [Sent | Full], "x")] == [True]


class Refund(pydantic.BaseModel):
    """Limits with and without validators."""

    cents: int = pydantic.Field(1, gt=0, le=100)
    checked: int = pydantic.Field(1, gt=0)
    scaled: int = pydantic.Field(1, le=100)
    assigned: int = pydantic.Field(1, le=100)
    parts: list[pydantic.PositiveInt] | None = None
    unchecked_default: int = pydantic.Field(0, gt=0)

    @pydantic.field_validator("checked")
    @classmethod
    def _is_odd(cls, number):
        if number % 2 == 0:
            raise ValueError("even")
        return number

    @pydantic.field_validator("scaled")
    @classmethod
    def _scale(cls, number):
        return number * 100

    @pydantic.model_validator(mode="after")
    def _assign(self):
        self.assigned *= 100
        return self


class Batch(msgspec.Struct):
    """The limits of msgspec, around other objects."""

    size: Annotated[int, msgspec.Meta(gt=0)] = 1
    items: dict[str, Refund | Plan] = {}


@attrs.define
class Count:
    """A limit of attrs, which a test can break after construction."""

    n: int = attrs.field(validator=[attrs.validators.gt(0)], on_setattr=attrs.setters.NO_OP)


def count(n):
    """Return a `Count` without validating it."""
    made = Count(1)
    made.n = n
    return made


@pytest.mark.parametrize(
    ("value", "place"),
    [
        (Refund.model_construct(cents=-5), "x.cents"),
        (Refund.model_construct(checked=-5), "x.checked"),
        (Refund.model_construct(parts=[1, 0]), "x.parts[1]"),
        (Batch(0), "x.size"),
        (Batch(1, {"a": Refund.model_construct(cents=101)}), "x.items.a.cents"),
        (count(0), "x.n"),
    ],
)
def test_an_object_beyond_a_limit_is_rejected(value, place):
    """A validator that only checks does not hide the limit."""
    with pytest.raises(InvalidInput) as refused:
        check_objects(value, type(value) | None, "x")
    assert str(refused.value).startswith(f"{place}: ")


def test_what_a_validator_has_converted_is_not_checked():
    """The limit describes the validator's input."""
    refund = Refund(scaled=50, assigned=50)
    assert (refund.scaled, refund.assigned) == (5000, 5000)
    check_objects(Batch(1, {"a": refund}), Batch, "x")


@durable
def bill(plan: Plan, refund: Refund | None = None) -> Flow[int]:
    """Take both kinds of value as input, and as messages."""
    yield from ReceiveSignal("change", Plan)
    yield from ReceiveSignal("refund", Refund)
    return plan.seats


@pytest.mark.long
def test_callers_of_a_node(caplog):
    """A typo is refused, another field only for a command, and a token does not get past a limit."""
    loose = make_dataclass("Refund", ["cents"])

    async def main():
        async with (
            Node(
                Registry(workflows=[bill]), data=":memory:", listen="127.0.0.1:0", groups=1
            ) as node,
            serve(node, port=0) as url,
        ):
            token = await node.create_token("all")
            async with AsyncClient(url, token=token) as remote, httpx.AsyncClient() as http:
                await node.start(bill, {"local": 5}, id="r")
                for caller in node, remote:
                    with pytest.raises(InvalidInput, match="did you mean seats"):
                        await caller.start("bill", {"seat": 5})
                await remote.start("bill", {"seat": 5, "seats": 2})
                await remote.signal("r", "change", {"mailed": 5})
                sent = await http.post(
                    f"{url}/v1/runs",
                    json={"name": "bill", "input": {"plan": {"z": 5}}},
                    headers={"authorization": f"Bearer {token}"},
                )
                assert sent.json()["input_warnings"] == [
                    "an unknown field is ignored in input.plan: `Plan` has no field 'z'"
                ]
                with pytest.raises(InvalidInput, match=r"input\.refund\.cents: Expected"):
                    await remote.start("bill", Plan(), loose(-5))
                with pytest.raises(InvalidInput, match=r"signal refund\.cents: Expected"):
                    await remote.signal("r", "refund", loose(-5))
                with pytest.raises(InvalidInput, match=r"input\.refund\.cents: Expected"):
                    await remote.put_schedule("s", "bill", [Plan(), loose(-5)], when="@daily")
                remote.headers[UNKNOWN_FIELDS] = "reject"
                with pytest.raises(InvalidInput, match="no field 'z'"):
                    await remote.start("bill", {"z": 5})
                with pytest.raises(InvalidInput, match="did you mean seats"):
                    await remote.signal("r", "change", {"seat": 5})
                await remote.signal("r", "refund", Refund(scaled=50))
                assert (await node.wait("r", 20)).result == 1
                assert len(await node.list()) == 3

    log_once.cache_clear()
    with caplog.at_level(logging.WARNING, "raftoral.inputs"):
        asyncio.run(main())
    logged = [each.message for each in caplog.records if each.name == "raftoral.inputs"]
    assert [each.split("'")[1] for each in logged] == ["local", "seat", "mailed"]


def test_a_command_rejects_unknown_fields_in_a_script_too(monkeypatch):
    """Its output is captured here."""
    monkeypatch.setattr("raftoral.cli.shared.logs.set_up", lambda _level: None)
    with client("http://127.0.0.1:1") as http:
        assert http.node.headers[UNKNOWN_FIELDS] == "reject"


@pytest.mark.parametrize(
    ("kind", "raw", "is_refused"),
    [
        (Plan, {"Seats": 5}, True),
        (Options, {"saets": 5}, True),
        (Account, {"all_plans": []}, True),
        (list[Plan], [{f"other{n}": 1 for n in range(30)}, {"seat": 5}], True),
        (Account, {"allPlans": [], "plan": 1}, False),
        (Plan, {"status": "paid", "created": 1}, False),
    ],
)
def test_a_program_is_refused_only_for_a_key_like_an_omitted_field(kind, raw, is_refused):
    """Other unknown keys do not hide it."""
    with pytest.raises(InvalidInput, match="did you mean") if is_refused else nullcontext():
        Screening(warnings=[]).report_unknown(unknown_fields(raw, [kind], "x"))


@pytest.mark.parametrize(
    ("kind", "raw", "config", "is_refused"),
    [
        (bytes, "JVBERi0x", {}, True),
        (list[bytes] | None, ["JQ=="], {}, True),
        (bytes, "plain text", {}, False),
        (bytes | str, "JVBERi0x", {}, False),
        (pydantic.Base64Bytes, "JVBERi0x", {}, False),
        (bytes, "JVBERi0x", {"val_json_bytes": "base64"}, False),
        (bytes, "JVBERi0x", {"val_json_bytes": "utf8"}, False),
    ],
)
def test_base64_is_not_taken_for_text_unless_the_model_says_so(kind, raw, config, is_refused):
    """A dataclass always reads base64."""
    model = pydantic.create_model("Scan", __config__=config, pdf=(kind, ...))
    with pytest.raises(InvalidInput, match="val_json_bytes") if is_refused else nullcontext():
        check_bytes([{"pdf": raw}], [list[model]], "x")
    record = pydantic.dataclasses.dataclass(make_dataclass("Scan", [("pdf", kind)]), config=config)
    with pytest.raises(InvalidInput, match="val_json_bytes") if is_refused else nullcontext():
        check_bytes({"pdf": raw}, [record], "x")
    check_bytes({"pdf": raw}, [make_dataclass("Plain", [("pdf", kind)])], "x")


def test_the_world_refuses_what_a_node_refuses():
    """A misspelt field in an input or a signal, and another time for a run."""
    world = World(Registry(workflows=[bill]))
    with pytest.raises(InvalidInput, match="did you mean seats"):
        world.start(bill, {"seat": 5})
    world.start(bill, Plan(), run_id="r", delay="1h")
    with pytest.raises(InvalidInput, match="did you mean seats"):
        world.signal("r", "change", {"seat": 5})
    world.start(bill, Plan(), run_id="r", delay="1h")
    with pytest.raises(RunConflict, match="is set for"):
        world.start(bill, Plan(), run_id="r", delay="2h")
