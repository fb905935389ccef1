"""What the check passes without a warning arrives, for activities and children."""

import enum
from collections import ChainMap, Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Generic, Literal, NotRequired, TypedDict, TypeVar
from uuid import UUID

import pydantic
import pytest

from raftoral import Flow, Money, Registry, WorkflowFailed, activity, durable
from raftoral.errors import RaftoralError
from raftoral.lang.read import parse_and_check
from raftoral.lang.source import Source
from raftoral.registry.contracts import breach_diagnostics
from raftoral.registry.local_calls import call_diagnostics
from raftoral.testing import run, rwf
from tests.registry import signatures

T = TypeVar("T")
PRICE = Money(Decimal("9.99"), "EUR")
PARTS = {"amount": Decimal("9.99"), "currency": "EUR"}
NOON = datetime(2027, 1, 1, 12, tzinfo=UTC)


@pytest.mark.sampled
@pytest.mark.parametrize("first", range(0, 300, 20))
def test_every_value_of_a_signature_without_a_warning_arrives(first, tmp_path):
    """A check that always warns would obey that too, so signatures must pass."""
    outcomes = Counter(signatures.check(seed, tmp_path) for seed in range(first, first + 20))
    assert outcomes["without a slip, passed"] > outcomes["without a slip, reported"]


class Bill(pydantic.BaseModel):
    """Pydantic dumps its money as a map."""

    total: Money


@dataclass
class PlainBill:
    """Its money stays money."""

    total: Money


class Hidden(pydantic.BaseModel):
    """Keeps its field to itself."""

    n: int = pydantic.Field(exclude=True)


class Computed(pydantic.BaseModel):
    """Only its dump has the field."""

    @pydantic.computed_field
    @property
    def n(self) -> int:
        """A constant."""
        return 1


class Camel(pydantic.BaseModel):
    """Is dumped under its alias."""

    model_config = pydantic.ConfigDict(serialize_by_alias=True)
    count: int = pydantic.Field(serialization_alias="n")


class Timed(pydantic.BaseModel):
    """Has a marker for its class."""

    n: pydantic.AwareDatetime


class Partial(TypedDict):
    """May lack its key."""

    n: NotRequired[int]


@dataclass
class Box(Generic[T]):
    """Is generic."""

    n: T


@dataclass
class Tree:
    """Contains itself."""

    n: int
    below: "list[Tree]" = field(default_factory=list)


class Grade(enum.StrEnum):
    """Its values are in lower case."""

    GOOD = enum.auto()


@dataclass
class Card:
    """One class of a union."""

    n: Literal["Good"]


@dataclass
class Cash:
    """The other one."""

    n: Literal["Fair"]


TYPES = """
record Bill { total: money }
record Parts { amount: decimal  currency: string }
record BillInParts { total: Parts }
record Count { n: int }
record Outer { n: Count }
record Timed { n: timestamp }
record Graded { n: Grade }
enum Grade { Good Fair }
enum Fate { Kept Lost(n: int) }
error Refused { code: int }
error Refusd { code: int }
error Closed
error Clossed
error Other
error Mute { coda: int? }
"""


def check_and_run(folder, text, registry, *arguments):
    """Return the messages of the check, and the result of the run or its error."""
    (path := folder / "caller.rwf").write_text(text := TYPES + text)
    read = parse_and_check(source := Source("caller.rwf", text), None)
    assert read.units, read.diagnostics.all()
    found = [
        *breach_diagnostics(read, source, registry),
        *call_diagnostics(read, lambda _: [], registry),
    ]
    try:
        result = run(rwf(path), *arguments, registry=registry, real=True).result
    except (RaftoralError, AssertionError) as error:
        result = error
    return "; ".join(each.message for each in found), result


def exchange(folder, target, kind, hint, value, is_sent=False):
    """Send a value to an activity or a child, or else read it from one. The result is what has arrived."""
    seen = []

    def function(x):
        seen.append(x)
        return 0 if is_sent else value

    def child(x):
        yield from ()
        return function(x)

    given, result = (kind, "int") if is_sent else ("int", kind)
    hints = {"x": hint, "return": int} if is_sent else {"x": int, "return": hint}
    function.__annotations__, child.__annotations__ = (
        hints,
        hints | {"return": Flow[hints["return"]]},
    )
    if target == "activity":
        registry, verb = Registry.of(activity("f")(function)), "compute"
        head = f"activity f(x: {given}) -> {result} timeout 5s idempotent"
    else:
        registry, verb = Registry(workflows=[durable("f")(child)], lint=False), "call"
        head = f"workflow f version 1 (x: {given}) -> {result}"
    text = f"{head}\nworkflow w version 1 (x: {given}) -> {result} {{ {verb} y = f(x) return y }}\n"
    messages, outcome = check_and_run(folder, text, registry, value if is_sent else 0)
    return messages, seen[0] if is_sent and outcome == 0 else outcome


BOTH = ("activity", "child")
LOST = object()


@pytest.mark.long
@pytest.mark.parametrize(
    ("targets", "kind", "hint", "value", "expected"),
    [
        (BOTH, "Bill", Bill, Bill(total=PRICE), {"total": PRICE}),
        (BOTH, "list<Bill?>", list[Bill | None], [Bill(total=PRICE)], [{"total": PRICE}]),
        (["activity"], "BillInParts", Bill, Bill(total=PRICE), {"total": PARTS}),
        (["activity"], "json", Bill, Bill(total=PRICE), {"total": PARTS}),
        (["activity"], "BillInParts", PlainBill, PlainBill(PRICE), {"total": PARTS}),
        (["child"], "BillInParts", PlainBill, PlainBill(PRICE), LOST),
        (BOTH, "list<string>", list[UUID], [UUID(int=0)], [str(UUID(int=0))]),
        (BOTH, "list<string>", set[str], {"b", "a"}, ["a", "b"]),
        (BOTH, "list<list<int>>", deque[frozenset[int]], deque([frozenset([1])]), [[1]]),
        (BOTH, "map<string, int>", dict[int, int], {1: 2}, {"1": 2}),
        (BOTH, "map<string, int>", dict[UUID, int], {UUID(int=0): 2}, {str(UUID(int=0)): 2}),
        (BOTH, "timestamp", pydantic.AwareDatetime, NOON, NOON),
        (BOTH, "Timed", Timed, Timed(n=NOON), {"n": NOON}),
        (BOTH, "string?", None, None, None),
        (BOTH, "Grade", str, "Good", "Good"),
        (BOTH, "Grade", Literal["Good", "Poor"], "Poor", LOST),
        (BOTH, "Grade", Grade, Grade.GOOD, LOST),
        (BOTH, "Count", Card | Box[int], Card("Good"), LOST),
        (BOTH, "int", int | str, "x", LOST),
        (BOTH, "decimal", int | float, 1.5, Decimal("1.5")),
        (BOTH, "list<int>", tuple[int, str], (1, "x"), LOST),
        (BOTH, "Count", Box[int], Box(1), {"n": 1}),
        (BOTH, "Count", Box[str], Box("x"), LOST),
        (BOTH, "Count", Tree, Tree(1, [Tree(2)]), {"n": 1}),
        (BOTH, "Count", dict[str, int | str], {"n": 1}, {"n": 1}),
        (BOTH, "Count", Partial, {}, LOST),
        (BOTH, "Count", Hidden, Hidden(n=1), LOST),
        (["child"], "Count", Computed, Computed(), LOST),
        (["child"], "Count", Camel, Camel(count=1), LOST),
        (["activity"], "Outer", Box[Computed], Box(Computed()), {"n": {"n": 1}}),
        (["activity"], "Outer", Box[Camel], Box(Camel(count=1)), {"n": {"n": 1}}),
        (BOTH, "Fate", tuple[str, dict[str, int]], ("Lost", {"n": 1}), ["Lost", {"n": 1}]),
    ],
)
def test_a_result_arrives_or_is_reported(tmp_path, targets, kind, hint, value, expected):
    """Money that a file declares as a record, or as json, stays a map."""
    for target in targets:
        messages, result = exchange(tmp_path, target, kind, hint, value)
        if expected is LOST:
            assert messages, target
            assert isinstance(result, Exception), target
        else:
            assert (messages, result) == ("", expected), target


@pytest.mark.long
@pytest.mark.parametrize("target", BOTH)
@pytest.mark.parametrize(
    ("kind", "hint", "value", "expected"),
    [
        ("Graded", Card | Cash, {"n": "Fair"}, Cash("Fair")),
        ("map<string, Count>", dict[int, Box[int]], {"1": {"n": 2}}, {1: Box(2)}),
        ("Graded", Card, {"n": "Fair"}, LOST),
        ("Fate", tuple[str, dict[str, Any]] | str, ["Lost", {"n": 1}], ("Lost", {"n": 1})),
        ("list<Count>", list[Box[int]], [{"n": 1}], [Box(1)]),
        ("Timed", Timed, {"n": NOON}, Timed(n=NOON)),
        ("timestamp", pydantic.AwareDatetime, NOON, NOON),
        ("Count", Box[Decimal], {"n": 1}, Box(Decimal(1))),
        ("Count", Box[str], {"n": 1}, LOST),
    ],
)
def test_an_argument_arrives_or_is_reported(tmp_path, target, kind, hint, value, expected):
    """A field may select the class of a union."""
    messages, result = exchange(tmp_path, target, kind, hint, value, is_sent=True)
    if expected is LOST:
        assert messages
        assert isinstance(result, Exception)
    else:
        assert (messages, result) == ("", expected)


@pytest.mark.parametrize("outer", [OrderedDict, defaultdict, ChainMap])
def test_a_child_s_mapping_arrives_or_is_reported(tmp_path, outer):
    """Only some classes can be built from a map."""
    hint, value = outer[str, int], {"a": 1}
    messages, result = exchange(tmp_path, "child", "map<string, int>", hint, value, is_sent=True)
    assert bool(messages) == isinstance(result, Exception) == (outer is not OrderedDict)


class Refused(Exception):
    """Sets its field without an annotation."""

    def __init__(self, code: int) -> None:
        self.code = code


class Mute(Exception):
    """Annotates its field."""

    code: int = 7


class SoldOut(Refused):
    """Is caught as its base."""


def raising(target, declares):
    """Return a registry whose function mentions the errors above, and ``declares`` some."""

    def function() -> int:
        raise SoldOut(7) if Mute else WorkflowFailed("Closed")

    def child() -> Flow[int]:
        yield from ()
        raise SoldOut(7) if Mute else WorkflowFailed("Closed")

    if target == "activity":
        return Registry.of(activity("f", raises=declares)(function))
    return Registry(workflows=[durable("f", raises=declares)(child)], lint=False)


@pytest.mark.long
@pytest.mark.parametrize(
    ("target", "declares", "listed", "text"),
    [
        ("activity", (SoldOut,), "Refused", ""),
        ("activity", (), "Refused", ""),
        ("activity", (), "Closed, Other", ""),
        ("activity", (), "Refusd", "did you mean `Refused`?"),
        ("activity", (), "Clossed", "did you mean `Closed`?"),
        (
            "activity",
            (SoldOut,),
            "",
            "the error `SoldOut` is in the function, and not in the contract",
        ),
        ("activity", (), "Mute", "`Mute.code` is ignored, and `Mute.coda` gets its default"),
        ("child", (SoldOut,), "", ""),
        ("child", (SoldOut,), "Other", "the error `SoldOut` is in the workflow"),
        ("child", (SoldOut,), "Refused", "the class `SoldOut` does not annotate it"),
    ],
)
def test_the_errors_of_a_function_are_compared(tmp_path, target, declares, listed, text):
    """A function may raise more than it declares, and a caller need not list the errors of a child."""
    raises = f"raises {listed}" if listed else ""
    head, step = (
        (f"activity f() -> int {raises} timeout 5s idempotent", "compute y = f()")
        if target == "activity"
        else (f"workflow f version 1 () -> int {raises}", "call y = f()")
    )
    source = f"{head}\nworkflow w version 1 () -> int {{ {step} return y }}\n"
    messages, _ = check_and_run(tmp_path, source, raising(target, declares))
    assert text in messages
    assert bool(text) == bool(messages)


@pytest.mark.parametrize(
    ("child", "contract", "text"),
    [
        ("(x: Grade) { }", "(x: string)", ""),
        ("() { fail Refused(code: 1) }", "() raises Refused", ""),
        ("() { fail Refused(code: 1) }", "() raises Mute", "`Mute` is in the contract"),
        ("() { fail Refused(code: 1) }", "() raises Timeout", ""),
        ("() { call other() }", "() raises Mute", ""),
        (
            "() -> Fate { return Fate.Lost(n: 1) }",
            "() -> Short",
            "`result.Lost.n` is in the workflow",
        ),
    ],
)
def test_a_child_in_rwf_is_compared(child, contract, text):
    """It may pass on the errors of its own children."""
    head = f"{TYPES}enum Short {{ Kept Lost }}\nworkflow other version 1 ()\nworkflow f version 1 "
    units = parse_and_check(Source("", f"{head}{child}\n"), None).units
    argument = '"Good"' if "x:" in contract else ""
    read = parse_and_check(
        Source("", f"{head}{contract}\nworkflow w version 1 () {{ call f({argument}) }}\n"), None
    )
    assert units
    assert read.units
    found = "".join(each.message for each in call_diagnostics(read, lambda _: units))
    assert text in found
    assert bool(text) == bool(found)
