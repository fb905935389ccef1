"""The bound on the exponent of a caller's decimals."""

from dataclasses import dataclass
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import pytest

from raftoral import Flow, Money, ReceiveSignal, Registry, durable
from raftoral.errors import InvalidInput
from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source
from raftoral.owner.updates import read_message
from raftoral.registry.definition import python_definition, rwf_definition
from raftoral.registry.loader import Loader
from raftoral.registry.python import python_arguments
from raftoral.replay.rules import CURRENT, RELEASE_0_5
from raftoral.values.tagged import JsonNumber


@dataclass
class Line:
    """Its validator must not get a huge number."""

    price: Decimal

    def __post_init__(self):
        assert self.price.adjusted() < 7_000


@durable
def pay(
    amount: Decimal | None = None,
    lines: list[Line] | None = None,
    fee: Money | None = None,
    rates: dict[Decimal, int] | None = None,
    count: int = 0,
    note: Any = "",
) -> Flow[None]:
    """Takes decimals in many places."""
    yield from ReceiveSignal("add", Line)


LOADER, PAY = Loader(Registry(workflows=[pay])), python_definition(pay)


@pytest.mark.parametrize(
    "given",
    [
        {"amount": "1e100000"},
        {"amount": " -1_0E-170_000 "},
        {"amount": "1" * 40 + "e170000"},
        {"amount": "1" + "0" * 100_000},
        {"amount": Decimal("1e170000")},
        {"lines": [{"price": "1"}, {"price": "1e170000"}]},
        {"fee": "1e170000EUR"},
        {"rates": {"1e170000": 1}},
        {"count": JsonNumber("1e170000")},
        {"note": [JsonNumber("1e170000")]},
    ],
)
def test_a_huge_exponent_is_refused_wherever_it_is(given):
    """The error names the parameter."""
    with pytest.raises(InvalidInput, match=rf"input\.{next(iter(given))}.*exponent"):
        LOADER.checked_input(PAY, given, for_caller=True)


def test_messages_and_rwf_workflows_have_the_same_bound():
    """Both languages check inputs and signals."""
    source = "workflow w version 1 (price: decimal) {\n signal add(price: decimal)\n await add\n}"
    rwf = rwf_definition(compile_source(Source("w.rwf", source)).units[0])
    huge = {"price": JsonNumber("1e170000")}
    with pytest.raises(InvalidInput, match="exponent"):
        LOADER.checked_input(rwf, huge, for_caller=True)
    for definition in (PAY, rwf):
        with pytest.raises(InvalidInput, match="exponent"):
            LOADER.checked_mail(definition, "signal", "add", huge)


def test_text_and_stored_numbers_are_not_bounded():
    """A hash may look like a number, and a live run may pass its input to a child."""
    stored = LOADER.checked_input(PAY, {"amount": "9e99999", "note": "12e45678"}, for_caller=True)
    assert (stored["amount"], stored["note"]) == (Decimal("9e99999"), "12e45678")
    of_child = LOADER.checked_input(PAY, {"amount": Decimal("1e170000")})
    assert python_arguments(pay, of_child)["amount"] == Decimal("1e170000")


def test_raw_data_that_no_node_could_check_is_refused_by_the_run():
    """Runs of release 0.5 read it as they always did."""
    unchecked = Loader(Registry()).checked_input(PAY, {"amount": "1e170000"}, for_caller=True)
    effect = ReceiveSignal("add", Decimal)
    for read in (
        lambda rules: python_arguments(pay, unchecked, rules)["amount"],
        lambda rules: read_message(SimpleNamespace(rules=rules, effect=effect), "1e170000"),
    ):
        assert read(RELEASE_0_5) == Decimal("1e170000")
        with pytest.raises(InvalidInput, match="exponent"):
            read(CURRENT)


def test_only_the_raw_result_of_an_activity_is_bounded():
    """It may come from another service, while a `Decimal` is the application's own."""
    assert CURRENT.values.encode_result(Decimal("1e170000"), Decimal) == Decimal("1e170000")
    with pytest.raises(InvalidInput, match=r"result\.price: the exponent"):
        CURRENT.values.encode_result({"price": "1e170000"}, Line)


@pytest.mark.parametrize("amount", [Decimal("0.25") ** 12_000, Decimal(2) ** 100_000])
def test_a_computed_number_is_a_valid_input(amount):
    """Only costly exponents are refused, not all beyond decimal128."""
    for given in (amount, str(amount)):
        assert LOADER.checked_input(PAY, {"amount": given}, for_caller=True)["amount"] == amount
