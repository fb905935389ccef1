"""An error that enters a `.rwf` program is checked against its declaration."""

from decimal import Decimal

import pytest

from raftoral import Registry, WorkflowFailed, activity
from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source
from raftoral.registry.definition import rwf_definition
from raftoral.replay.rules import EARLIER
from raftoral.testing import world
from raftoral.testing.blocks import run_trial

PAY = """
error Declined { bank_code: string, wait: decimal = 1.0, hint: string? }
error Frozen
activity card.charge() -> string raises Declined, Frozen timeout 20s idempotent
workflow pay version 1 (looks: bool) -> string {
  try {
    compute paid = card.charge()
    return paid
  } catch Declined as e {
    if not looks { return e.name }
    return "{e.bank_code} {e.wait * 2} {e.hint is none}"
  } catch Frozen {
    return "frozen"
  }
}
"""


class Declined(Exception):
    """An ordinary exception, without annotations."""

    def __init__(self, **fields):
        vars(self).update(fields)


class Stolen(Declined):
    """Not declared."""


class Frozen(Declined):
    """Declared, and caught after its base."""


def paid(error, looks=True):
    """Return the world in which the activity has raised ``error``."""

    @activity("card.charge")
    def charge() -> str:
        raise error

    one = world.World(
        Registry(activities=[charge]),
        definitions=map(rwf_definition, compile_source(Source("pay.rwf", PAY)).units),
        real=True,
    )
    one.start("pay", {"looks": looks})
    one.run()
    return one


@pytest.mark.parametrize(
    ("error", "result"),
    [
        (Declined(bank_code="51"), "51 2.0 true"),
        (Declined(bank_code="51", wait=1.5, hint="x"), "51 3.0 false"),
        (WorkflowFailed("Declined", "", {"bank_code": "51", "wait": Decimal(2)}), "51 4 true"),
        (Stolen(bank_code="43"), "43 2.0 true"),
        (Frozen(), "frozen"),
    ],
)
def test_declared_fields_come_from_attributes_with_their_types_and_defaults(error, result):
    """A subclass is caught by its base, unless it has a `catch` of its own."""
    assert paid(error).result() == result


def test_attributes_that_are_not_declared_stay_out():
    """They may be secrets."""
    history = repr(paid(Declined(bank_code="51", pin="hunter2")).events())
    assert "bank_code" in history
    assert "hunter2" not in history


@pytest.mark.parametrize(
    ("error", "reason"),
    [(Declined(), " is missing: expected string"), (Declined(bank_code=51), ": expected string")],
)
def test_a_field_that_does_not_fit_is_reported_where_it_is_read(error, reason):
    """A handler that does not read it runs."""
    with pytest.raises(WorkflowFailed, match=f"BadValue: .*Declined.bank_code{reason}"):
        paid(error).result()
    assert paid(error, looks=False).result() == "Declined"


def test_earlier_runs_read_fields_unchecked(monkeypatch):
    """Their histories were recorded that way."""
    monkeypatch.setattr(world, "CURRENT", EARLIER)
    assert paid(Declined(bank_code="51", wait=Decimal(2), hint=7)).result() == "51 4 false"


ORDER = """
error OutOfStock { sku: string, left: int }
workflow order version 1 () -> int { fail OutOfStock(sku: "lamp", left: 0) }
test "sold out" for order {
  expect failure OutOfStock%s
}
"""


@pytest.mark.parametrize(
    ("fields", "holds"),
    [("", True), ('(sku: "lamp")', True), ('("lamp", 0)', True), ("(left: 1)", False)],
)
def test_a_test_can_expect_fields(fields, holds):
    """Its report shows all of them."""
    compiled = compile_source(Source("order.rwf", ORDER % fields))
    wrong = run_trial(compiled.tests[0], compiled).wrong
    assert ['sku: "lamp"' in words for _, words in wrong] == ([] if holds else [True])


@pytest.mark.parametrize("fields", ["(skew: 1)", "(sku: 1)"])
def test_expected_fields_are_checked(fields):
    """By name and by type."""
    assert compile_source(Source("order.rwf", ORDER % fields)).has_errors
