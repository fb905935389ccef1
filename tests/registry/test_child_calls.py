"""The comparison of a call with its target agrees with what the target accepts."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache
from itertools import product
from typing import Annotated, Any, TypedDict

import pydantic
import pytest

from raftoral import Flow, Money, ReceiveSignal, Registry, durable
from raftoral.errors import InvalidInput
from raftoral.lang.boundary import Decoder, TypeMismatch, decode_input
from raftoral.lang.calls import Call, checked_calls
from raftoral.lang.read import parse_and_check
from raftoral.lang.source import Source
from raftoral.registry.app import unchecked
from raftoral.registry.child_calls import differences
from raftoral.registry.child_types import LostValue
from raftoral.registry.local_calls import call_diagnostics
from raftoral.registry.python import python_input
from tests.harness.runs.generator import generate
from tests.harness.runs.rwf_printer import UNSAYABLE, printed

TYPES = """
record Count { n: int }
record Text { n: string }
record Wide { n: int, more: string }
record Loose { n: int, more: string = "" }
record Tree { n: int, below: list<Count> }
enum Two { A B }
enum One { A }
enum Sized { A(n: int) }
"""
VALUES = {
    "string": ["", "x"],
    "bool": [True],
    "int": [0, -7],
    "decimal": [Decimal("1.5")],
    "bytes": [b"\xff"],
    "duration": [timedelta(hours=1)],
    "timestamp": [datetime(2027, 1, 1, tzinfo=UTC)],
    "money": [Money(Decimal(1), "EUR"), Money(Decimal(1), "USD")],
    "money<EUR>": [Money(Decimal(1), "EUR")],
    "Count": [{"n": 1}],
    "Text": [{"n": "x"}],
    "Wide": [{"n": 1, "more": "x"}],
    "Loose": [{"n": 1, "more": "x"}],
    "Tree": [{"n": 1, "below": [{"n": 2}]}],
    "Two": ["A", "B"],
    "One": ["A"],
    "Sized": [["A", {"n": 1}]],
}
WRAPPERS = {
    "%s": (lambda values: values, lambda hint: hint),
    "%s?": (lambda values: [None, *values], lambda hint: hint | None),
    "list<%s>": (lambda values: [[], values], lambda hint: list[hint]),
    "map<string, %s>": (
        lambda values: [{"k": each} for each in values],
        lambda hint: dict[str, hint],
    ),
}
"""How a type is wrapped in `.rwf`, in values and in an annotation."""


@dataclass
class Count:
    """As the record."""

    n: int


class Text(pydantic.BaseModel):
    """As the record."""

    n: str


class Wide(TypedDict):
    """As the record."""

    n: int
    more: str


class Two(Enum):
    """As the enum."""

    A = "A"
    B = "B"


HINTS = [str, bool, int, float, Decimal, bytes, timedelta, datetime, Money, Count, Text, Wide, Two]


@cache
def unit_taking(kind):
    """Return a workflow with one parameter of a type."""
    read = parse_and_check(
        Source("t.rwf", f"{TYPES}workflow child version 1 (x: {kind}) -> {kind} {{ return x }}"),
        None,
    )
    assert read.units, read.diagnostics.all()
    return read.units[0]


def call_with(kind, *, is_result=False):
    """Return a call that passes, or else reads, a value of a type."""
    unit = unit_taking(kind)
    params, result = ([], unit.output) if is_result else (unit.inputs, [])
    return Call(
        "child", 1, "result" if is_result else "start", params, result, unit.records, unit.enums
    )


@cache
def registry_taking(hint):
    """Return a registry with a function that takes and returns an annotation."""

    def child(x):
        yield x

    child.__annotations__ = {"x": hint, "return": Flow[hint]}
    with unchecked():
        return Registry(workflows=[durable("child")(child)])


def accepts(function, *arguments):
    """Return whether a validation passes."""
    try:
        function(*arguments)
    except InvalidInput, TypeMismatch:
        return False
    return True


def wrapped(wrappers):
    """Yield each type under each wrapper, with its values."""
    for wrapper, (kind, values) in product(wrappers, VALUES.items()):
        yield wrapper % kind, WRAPPERS[wrapper][0](values)


@pytest.mark.long
def test_a_workflow_accepts_every_value_of_a_call_without_differences():
    """Its caller likewise reads every result. Every other pair has a value that is refused."""
    for (given, values), (wanted, _) in product(wrapped(WRAPPERS), repeat=2):
        has_text = (
            "string" in given.removeprefix("map<string") or "Text" in given or "Wide" in given
        )
        if has_text and ("Two" in wanted or "One" in wanted):
            continue  # Only a value can tell whether a string is a case.
        target = unit_taking(wanted)
        is_accepted = all(accepts(decode_input, target, {"x": each}) for each in values)
        assert is_accepted == (not differences(call_with(given), target)), (given, wanted)
        reader = Decoder(dict(target.records), dict(target.enums), strict=False)
        is_read = all(accepts(reader.value, each, target.output, "") for each in values)
        if "Sized" in given and ("Two" in wanted or "One" in wanted):
            is_read = False  # The case would keep an empty map of fields, and so equal no case.
        found = differences(call_with(wanted, is_result=True), unit_taking(given))
        if not any(isinstance(each, LostValue) for each in found):  # Such a result is read.
            assert is_read == (not found), (given, wanted)


@pytest.mark.long
def test_a_function_accepts_every_value_of_a_call_without_differences():
    """Only a value can tell whether a string is a member of an enum."""
    hints = [wrap(each) for (_, wrap), each in product(WRAPPERS.values(), HINTS)]
    for (given, values), hint in product(wrapped(WRAPPERS), hints):
        registry = registry_taking(hint)
        function = registry.workflows["child", 1]
        is_accepted = all(accepts(python_input, function, {"x": each}) for each in values)
        is_undecided = "Two" in str(hint) and (
            "string" in given.removeprefix("map<string") or "Text" in given
        )
        if not is_undecided:
            assert is_accepted == (not differences(call_with(given), registry)), (given, hint)


class Converted(pydantic.BaseModel):
    """Takes a number for its text."""

    n: Annotated[str, pydantic.BeforeValidator(str)]


@pytest.mark.parametrize(
    ("kind", "hint", "is_result", "text"),
    [
        ("Count", Any, False, ""),
        ("json", int, False, ""),
        ("Count", Converted, False, ""),
        ("string", pydantic.AnyUrl, False, ""),
        ("int", int | str, False, ""),
        ("Two", int | str, False, ""),
        ("Count", Text, False, "`input.x.n` is `int` in the contract, and `str` in the workflow"),
        ("Count", Count, True, ""),
        ("Two", Two, True, ""),
        ("Two", int, True, "`result` is `Two` in the contract, and `int` in the workflow"),
        (
            "list<Count>",
            list[Text],
            True,
            "`result[].n` is `int` in the contract, and `str` in the workflow",
        ),
        ("Wide", Count, True, "has no field `more`"),
        ("int", int | None, True, "may be None"),
    ],
)
def test_an_annotation_is_compared_as_far_as_it_decides(kind, hint, is_result, text):
    """The difference names the part of the value."""
    found = "".join(differences(call_with(kind, is_result=is_result), registry_taking(hint)))
    assert text in found
    assert bool(text) == bool(found)


@durable
def cart(owner: str, limit: int = 3) -> Flow[int]:
    """Take three kinds of payload."""
    yield from ReceiveSignal("add", Count)
    yield from ReceiveSignal("tip", int)
    yield from ReceiveSignal("close")
    return limit


CART = "workflow cart version 1 (owner: string)"


@pytest.mark.parametrize(
    ("contract", "step", "text"),
    [
        (f"{CART} -> int", 'call cart("a")', ""),
        (CART, 'start cart("a")', ""),
        (CART, 'await cart("id")', ""),
        (CART, 'call cart("a")', "`result` is `none` in the contract"),
        (f"{CART} -> string", 'await cart("id")', "`result` is `string` in the contract"),
        (
            f"{CART} takes {{ signal add(n: int) signal tip: int signal close() }}",
            'send cart("id").close()',
            "",
        ),
        (
            f"{CART} takes {{ signal add(n: string) }}",
            'send cart("id").add("")',
            "`signal add.n` is `string` in the contract, and `int` in the workflow",
        ),
        (
            f"{CART} takes {{ signal tip(n: int) }}",
            'send cart("id").tip(1)',
            "`signal tip` is `(n)`",
        ),
        (f"{CART} takes {{ signal tip() }}", 'send cart("id").tip()', "`signal tip` is `none`"),
        (
            f"{CART} takes {{ update add(n: int) }}",
            'send cart("id").add(1)',
            "takes no update `add`",
        ),
        (f"{CART} takes {{ signal shut() }}", 'start cart("a")', "takes no signal `shut`"),
        ("workflow cart version 7 () takes { signal close() }", 'send cart("id").close()', ""),
        (
            "workflow cart version 1 () takes { signal close() }",
            'send cart("id").close() with start()',
            "'owner'",
        ),
    ],
)
def test_only_what_a_caller_uses_or_lists_is_compared(contract, step, text):
    """A sender that starts no run may name any version, and a caller that reads no result may omit it."""
    read = parse_and_check(
        Source("t.rwf", f"{contract}\nworkflow w version 1 () {{ {step} }}"), None
    )
    assert read.units, read.diagnostics.all()
    found = "".join(
        each.message for each in call_diagnostics(read, lambda _: [], Registry(workflows=[cart]))
    )
    assert text in found
    assert bool(text) == bool(found)


@pytest.mark.long
def test_generated_programs_draw_no_warning():
    """The versions of a story's workflow call each other through contracts, and send each other messages."""
    compared = 0
    for seed in range(12):
        story = generate(seed, without=UNSAYABLE)
        files = [parse_and_check(Source("t.rwf", printed(story, each)), None) for each in (1, 2)]
        units = [unit for each in files for unit in each.units]
        for file in files:
            assert call_diagnostics(file, lambda _, units=units: units, Registry()) == []
            for call in checked_calls(file.units[0], file.workflows[0]):
                compared += 1
                assert differences(call, units[call.version - 1]) == []
    assert compared
