"""Equal amounts give equal results, and runs of earlier releases keep the results that they had."""

from decimal import Decimal

import pytest

from raftoral import Money, Registry
from raftoral.lang.evaluate.program import load
from raftoral.lang.evaluate.run import Evaluation
from raftoral.registry.loader import Loader
from raftoral.replay.rules import CURRENT, EARLIER, RELEASE_0_4
from tests.lang.amounts import definition_of


def result_of(expression, rules, head=""):
    """Return the text of an expression's value in a run with these rules."""
    text = f"{head} workflow w version 1 () -> string {{ return text({expression}) }}"
    with pytest.raises(StopIteration) as returned:
        next(Evaluation(load(definition_of(text).ir), {}, rules=rules).generator)
    return returned.value.value


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("expression", "current", "earlier"),
    [
        ("split(100.00EUR * 1.10, 3)[2]", "36.66EUR", "36.6666EUR"),
        ("split(-100.00JPY, 3)", "[-34JPY, -33JPY, -33JPY]", "[-33.34JPY, -33.33JPY, -33.33JPY]"),
        ("split(1.0050EUR, 2)", "[0.503EUR, 0.502EUR]", "[0.5025EUR, 0.5025EUR]"),
        ("split(100EUR, 3)[0]", "33.34EUR", "33.34EUR"),
        ("split(0.000EUR, 1)", "[0.00EUR]", "[0.000EUR]"),
        ("split(1UYW, 3)[0]", "0.3334UYW", "0.34UYW"),
        ("round(1.23456CLF)", "1.2346CLF", "1.23CLF"),
        ("round(-0.001EUR)", "0.00EUR", "-0.00EUR"),
        ("round(-0.001, 2)", "0.00", "-0.00"),
        ("round(-0.019, 2)", "-0.02", "-0.02"),
        ("hash(0.00EUR * -1) == hash(0EUR)", "true", "false"),
        ("len(distinct([[0.0 * -1], [0.00]]))", "1", "2"),
    ],
)
def test_results_follow_the_rules_of_the_run(expression, current, earlier):
    """A recorded history replays with its own results."""
    assert result_of(expression, CURRENT) == current
    assert result_of(expression, RELEASE_0_4) == result_of(expression, EARLIER) == earlier


def test_other_hashes_are_unchanged():
    """Hashes serve as idempotency keys."""
    expression = "[hash(1), hash([1.0, 0.00]), hash({d: -2.50EUR, e: 0EUR})]"
    assert result_of(expression, CURRENT) == result_of(expression, RELEASE_0_4)


def test_a_constant_compiles_as_it_did():
    """Otherwise an unchanged file could not be deployed again."""
    assert result_of("FEE", CURRENT, "const FEE = round(1.23456CLF)") == "1.23CLF"


def test_a_query_agrees_with_its_run():
    """It uses the rules of the run."""
    definition = definition_of(
        "workflow w version 1 () { checkpoint m = 1CLF query due -> money = round(m) sleep 1s }"
    )
    loader, cells = Loader(Registry()), {"m": Money(Decimal("1.23456"), "CLF")}
    assert str(loader.evaluate_query(definition, "due", cells, CURRENT)) == "1.2346CLF"
    assert str(loader.evaluate_query(definition, "due", cells, RELEASE_0_4)) == "1.23CLF"


@pytest.mark.parametrize("amount", [0, 9.99, "9.99", None])
def test_money_names_the_type_of_its_amount(amount):
    """Nothing is converted."""
    with pytest.raises(TypeError, match="amount of Money is a Decimal"):
        Money(amount, "EUR")
