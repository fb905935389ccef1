"""Declared constraints, validators and classes hold for raw data, at any depth and on every way in."""

import threading
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum
from typing import Annotated, Generic, NamedTuple, NotRequired, TypedDict, TypeVar
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    ContinueAsNew,
    Flow,
    InvalidInput,
    ReceiveSignal,
    Registry,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.codec import pack
from raftoral.convert import EXACT_VALUES, fast, result_as
from raftoral.errors import RunHeld
from raftoral.registry.definition import python_definition
from raftoral.registry.python import PythonBody, python_arguments, python_input
from raftoral.registry.schemas import schemas_of
from raftoral.replay.rules import CURRENT, EARLIER, RELEASE_0_4, RELEASE_0_5, RELEASE_1_2
from raftoral.testing import Signal, run, rwf

T = TypeVar("T")
Positive = pydantic.PositiveInt
Cents = Annotated[int, msgspec.Meta(gt=0)]
Lower = Annotated[str, pydantic.AfterValidator(str.lower)]
Scaled = Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]


@pydantic.dataclasses.dataclass
class Checked:
    """A Pydantic dataclass whose validator converts."""

    cents: int

    @pydantic.field_validator("cents")
    @classmethod
    def _from_euros(cls, euros):
        if euros <= 0:
            raise ValueError("must be positive")
        return euros * 100


class Typed(TypedDict):
    """A constraint behind a qualifier."""

    cents: NotRequired[Cents]


@dataclass
class Line:
    """Pydantic's annotations in a standard dataclass."""

    count: Positive
    price: Scaled = 0


@dataclass
class Page(Generic[T]):
    """A constraint on a generic field."""

    items: Annotated[list[T], pydantic.Field(min_length=1)]


@attrs.define
class Converted:
    """An attrs converter."""

    count: Positive = attrs.field(converter=int)


class Pair(NamedTuple):
    """A record whose raw data is a list."""

    count: Positive


class Wrapper(msgspec.Struct):
    """A struct around a class that validates in its constructor."""

    inner: Checked


def taking(kind):
    """Return a workflow with one parameter of this type."""

    def body(value):
        yield from ()

    body.__annotations__ = {"value": kind}
    return durable("w")(body)


def received(kind, raw, rules=CURRENT):
    """Return what a workflow gets for raw data."""
    flow = taking(kind)
    return python_arguments(flow, python_input(flow, [raw], rules), rules)["value"]


CASES = [
    (Positive, 5, 5, -5, ""),
    (Cents | None, None, None, 0, ""),
    (Positive | str, "a", "a", -5, ""),
    (list[Positive], [1], [1], [1, -5], "[1]"),
    (dict[str, tuple[str, Cents]], {"a": ["x", 1]}, {"a": ("x", 1)}, {"a": ["x", 0]}, ".a[1]"),
    (Annotated[set[int], pydantic.Field(min_length=2)], [1, 2], {1, 2}, [1, 1], ""),
    (Annotated[str, pydantic.Field(pattern=r"^\p{L}+$")], "é", "é", "1", ""),
    (Annotated[float, pydantic.Field(multiple_of=0.1)], 0.3, 0.3, 0.35, ""),
    (pydantic.constr(strip_whitespace=True, min_length=1), " a ", "a", " ", ""),
    (pydantic.AwareDatetime, "2026-01-01T00:00Z", datetime.fromisoformat("2026-01-01T00:00Z"), "2026-01-01T00:00", ""),
    (Typed, {"cents": 5}, {"cents": 5}, {"cents": -5}, ".cents"),
    (Checked, {"cents": 5}, Checked(5), {"cents": -5}, ".cents"),
    (list[Line], [{"count": 1, "price": 2}], [Line(1, 200)], [{"count": 0}], "[0].count"),
    (Page[Positive], {"items": [1]}, Page([1]), {"items": [0]}, ".items[0]"),
    (Page[int], {"items": [0]}, Page([0]), {"items": []}, ".items"),
    (Converted, {"count": "5"}, Converted(5), {"count": "-5"}, ".count"),
    (Checked | Converted, {"count": "5"}, Converted(5), {"cents": 0}, ".cents"),
    (dict[Positive, str], {"1": "a"}, {1: "a"}, {"0": "a"}, "[0]"),
    (Pair, [1], Pair(1), [0], "[0]"),
    (Wrapper, {"inner": {"cents": 5}}, Wrapper(Checked(5)), {"inner": {"cents": 0}}, ".inner.cents"),
]  # fmt: skip


@pytest.mark.parametrize(("kind", "good", "expected", "bad", "place"), CASES)
def test_raw_data_meets_what_its_type_declares(kind, good, expected, bad, place):
    """A validator's result is stored, and a refusal names the place."""
    assert received(kind, good) == expected
    with pytest.raises(InvalidInput) as refused:
        received(kind, bad)
    assert str(refused.value).startswith(f"input.value{place}: ")


@pytest.mark.sampled
@pytest.mark.parametrize(("kind", "good", "expected", "bad", "_place"), CASES)
def test_an_input_that_no_node_could_check_is_checked_when_the_run_starts(
    kind, good, expected, bad, _place
):
    """It arrived while no node had the code."""

    def read(raw):
        stored = EXACT_VALUES.mark_unchecked(EXACT_VALUES.encode_input({"value": raw}))
        return python_arguments(taking(kind), stored)["value"]

    assert read(good) == expected
    with pytest.raises(InvalidInput):
        read(bad)


def test_runs_of_release_0_4_replay_with_what_it_accepted():
    """That includes an input that is validated at each replay."""
    assert received(Positive, -5, RELEASE_0_4) == -5
    stored = EXACT_VALUES.mark_unchecked({"value": {"cents": -5}})
    assert python_arguments(taking(Checked), stored, RELEASE_0_4)["value"].cents == -5


def test_a_tightened_limit_does_not_affect_a_stored_value():
    """A stored value is not raw data."""
    stored = python_input(taking(int), [-5])
    assert python_arguments(taking(Positive), stored) == {"value": -5}


UNSTABLE = "changes or rejects its own output"


def test_a_validator_outside_of_a_class_must_accept_its_own_output():
    """Otherwise each generation would convert the value again."""
    assert received(list[Lower], ["Bo"]) == ["bo"]
    with pytest.raises(InvalidInput, match=UNSTABLE):
        received(Scaled, 5)
    assert received(Scaled, 5, RELEASE_1_2) == 5


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (pydantic.JsonValue, {"a": [1, 2.5, None]}),
        (Annotated[int, "a note", []], -1),
        (defaultdict[str, Lower], defaultdict(str, a="b")),
    ],
)
def test_metadata_that_finds_no_fault_leaves_a_value_as_it_is(kind, value):
    """Some metadata is recursive or unhashable."""
    assert repr(received(kind, value)) == repr(value)


def test_a_schema_has_the_limits_of_a_parameter():
    """Clients can check them before they send."""
    flow = taking(list[Positive])
    schemas = schemas_of(python_definition(flow), Registry(workflows=[flow]))
    assert schemas.input["properties"]["value"]["items"]["exclusiveMinimum"] == 0


@activity("stock.count")
def count(n: int) -> Positive:
    """Return a number that may break the declared limit."""
    return n


@durable
def refund(cents: Positive) -> Flow[int]:
    """Return the input, or continue with an invalid one."""
    if cents == 7:
        yield from ContinueAsNew(-7)
    return cents


@durable
def ways(way: str, n: int) -> Flow[int]:
    """Pass a number across one border."""
    if way == "result":
        return (yield from Compute("count", count, n))
    if way == "child":
        return (yield from CallWorkflow("child", "refund", n))
    return (yield from ReceiveSignal("n", Positive))


@pytest.mark.parametrize("way", ["result", "child", "signal"])
def test_a_limit_holds_on_every_way_into_a_run(way):
    """The valid number passes, and the invalid one does not."""

    def result(n):
        signals = [Signal("n", n)] * (way == "signal")
        return run(ways, way, n, real=True, children=[refund], signals=signals).result

    assert result(5) == 5
    with pytest.raises((WorkflowFailed, UsageError), match="Expected a value > 0"):
        result(-5)


def test_a_limit_holds_for_the_next_generation():
    """`ContinueAsNew` passes an input too."""
    with pytest.raises((WorkflowFailed, InvalidInput), match="Expected a value > 0"):
        _ = run(refund, 7).result


# ------------------------------------------------------------------ activities that are called by name
class Plan(Enum):
    """The Python form of a `.rwf` enum."""

    BASIC = "Basic"
    PRO = "Pro"


class Seat(pydantic.BaseModel):
    """The Python form of a `.rwf` record."""

    plan: Plan
    count: Positive


@activity("shop.book")
def book(
    seats: dict[str, tuple[Seat, ...]],
    plan: Plan | None,
    id: UUID,
    note: dict,
    _hook: Callable[[int], int] | None = None,
) -> bool:
    """Return whether each argument has its declared type."""
    return (seats, plan, id, note) == (
        {"a": (Seat(plan=Plan.PRO, count=1),)},
        Plan.BASIC,
        UUID(int=0),
        {"plan": "Pro", "count": 1},
    )


BOOKING = """
enum Plan { Basic Pro }
record Seat { plan: Plan, count: int }
activity shop.book(seats: map<string, list<Seat>>, plan: Plan?, id: string, note: Seat) -> bool timeout 5s
workflow booking version 1 (count: int) -> bool {
  let seat = Seat(plan: Plan.Pro, count: count)
  compute ok = shop.book({a: [seat]}, Plan.Basic, "00000000-0000-0000-0000-000000000000", seat)
  return ok
}
"""


def test_an_activity_of_a_rwf_workflow_gets_its_declared_types(tmp_path):
    """Data that breaks a limit holds the step."""
    (tmp_path / "b.rwf").write_text(BOOKING)
    options = {"real": True, "registry": Registry(activities=[book])}
    assert run(rwf(tmp_path / "b.rwf"), 1, **options).result is True
    with pytest.raises(RunHeld, match=r"seats\.a\[0\]\.count: .* greater than 0"):
        _ = run(rwf(tmp_path / "b.rwf"), 0, **options).result


@durable
def by_name() -> Flow[bool]:
    """Pass objects and raw data, by position and by keyword."""
    seats, note = {"a": (Seat(plan=Plan.PRO, count=1),)}, {"plan": "Pro", "count": 1}
    return (yield from Compute("ok", "shop.book", seats, "Basic", note=note, id="0" * 32))


def test_a_python_call_by_name_converts_only_raw_data():
    """Objects are passed on as they are."""
    assert run(by_name, real=True, registry=Registry(activities=[book])).result is True


@durable
def fetch(status) -> Flow[str]:
    """Fail with a field of any type."""
    yield from ()
    raise WorkflowFailed("Refused", "no", {"status": status})


SYNC = """
error Refused { status: int }
workflow fetch version 1 (status: json) -> string raises Refused
workflow sync version 1 (status: json) -> bool {
  try {
    call fetch(status)
    return false
  } catch Refused as e {
    return e.status == 429
  }
}
"""


def test_the_fields_of_a_childs_error_are_checked(tmp_path):
    """Reading a field of another type fails, instead of comparing as false."""
    (tmp_path / "s.rwf").write_text(SYNC)
    sync = rwf(tmp_path / "s.rwf")
    assert run(sync, 429, children=[fetch]).result is True
    with pytest.raises(WorkflowFailed, match=r"BadValue.*Refused\.status: expected int"):
        _ = run(sync, "429", children=[fetch]).result


# ------------------------------------------------------------------ objects that are rebuilt from a dump
class Row(pydantic.BaseModel):
    """Holds something unstorable, as an ORM's row does."""

    id: int | None = None
    tags: list[str] = []
    totals: dict[str, float] = {}
    rate: float = 0.0
    _lock: object = pydantic.PrivateAttr(default_factory=threading.Lock)


@pytest.mark.parametrize(
    "filled", [{"id": 1}, {"tags": ["a"]}, {"totals": {"a": 1.0}}, {"rate": 0.5}]
)
@pytest.mark.parametrize("rules", [CURRENT, RELEASE_0_4])
def test_a_field_that_was_filled_in_later_survives_a_dump(filled, rules):
    """Pydantic counts such a field as unset."""
    row = Row()
    vars(row).update(filled)
    restored = rules.values.read(rules.values.encode_result(row, Row), Row)
    assert restored.model_dump() == row.model_dump()


@dataclass
class Forgetful:
    """Its constructor discards part of its input."""

    owner: str | None
    items: list[int] = field(default_factory=list)

    def __post_init__(self):
        self.lock, self.owner, self.items = threading.Lock(), None, []


@pytest.mark.parametrize("change", [{"owner": "bo"}, {"items": [1]}])
def test_an_object_that_its_constructor_would_change_is_refused(change):
    """No dump restores it."""
    value = Forgetful(None)
    assert EXACT_VALUES.encode_as(value, Forgetful)
    vars(value).update(change)
    with pytest.raises(InvalidInput):
        EXACT_VALUES.encode_as(value, Forgetful)


def scale_in_place(data):
    """Convert the validator's own input."""
    data["amount"] *= 100
    return data


ScaledInPlace = Annotated[dict, pydantic.BeforeValidator(scale_in_place)]


class Payment(pydantic.BaseModel):
    """Where such a validator belongs."""

    price: ScaledInPlace


def test_a_validator_that_converts_in_place_is_not_applied_twice():
    """Outside of a class it is refused, unless a second call leaves its output as it is. Runs of 1.2 skip it."""
    for kind, raw in (ScaledInPlace, {"amount": 1}), (list[ScaledInPlace], [{"amount": 1}]):
        with pytest.raises(InvalidInput, match=UNSTABLE):
            received(kind, raw)
        assert received(kind, raw, RELEASE_1_2) in ({"amount": 1}, [{"amount": 1}])
    assert received(Payment, {"price": {"amount": 1}}).price == {"amount": 100}
    rename = pydantic.BeforeValidator(lambda data: data.update(new=data.pop("old")) or data)
    assert received(Annotated[dict, rename], {"old": 1}) == {"new": 1}


def test_a_run_of_0_5_replays_with_the_input_that_it_converted_twice():
    """A replay validates an unchecked input, and that of the next generation."""
    flow, given = taking(ScaledInPlace), {"value": {"amount": 1}}
    for validate in (
        lambda rules: python_arguments(flow, EXACT_VALUES.mark_unchecked(given), rules),
        lambda rules: PythonBody(flow.function(None), flow, True, rules).new_input(given),
    ):
        assert validate(RELEASE_0_5) == {"value": {"amount": 10_000}}
        assert validate(RELEASE_1_2) == {"value": {"amount": 1}}
        with pytest.raises(InvalidInput, match=UNSTABLE):
            validate(CURRENT)


@pytest.mark.parametrize("rules", [CURRENT, RELEASE_0_4, EARLIER], ids=lambda each: each.number)
@pytest.mark.parametrize("kind", [Payment, Payment | None, dict[str, ScaledInPlace]])
def test_application_code_cannot_change_the_input_of_a_guarded_call(kind, rules):
    """The guard may abort such a call and repeat it with the same input."""
    values = rules.values
    for call in (
        lambda given: python_input(taking(kind), [given], rules),
        lambda given: fast.encode_payload(given, [kind], "signal", values),
        lambda given: values.read_message(given, kind),
        lambda given: scale_in_place(result_as(given)["price"]),
    ):
        raw = {"price": {"unit": "EUR", "amount": 1}}
        for given in raw, EXACT_VALUES.encode(raw), EXACT_VALUES.encode({"z": 0, **raw}):
            before = pack(given)
            with suppress(InvalidInput):
                call(given)
            assert pack(given) == before
