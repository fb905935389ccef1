"""An operation costs what it touches, and runs of earlier releases pay what they did."""

from decimal import Decimal
from random import Random

import pytest

from raftoral import WorkflowFailed
from raftoral.lang.evaluate.frames import Meter, Shared
from raftoral.lang.evaluate.fuel import by_touched_parts, by_whole_values
from raftoral.lang.evaluate.program import load
from raftoral.lang.evaluate.run import Evaluation
from raftoral.lang.primitives import PRIMITIVES
from raftoral.replay.display.rewording import reword
from raftoral.replay.rules import CURRENT, RELEASE_0_5
from tests.lang.amounts import definition_of

PARCELS = [{"code": f"p{number}", "sizes": [number, 2]} for number in range(2_000)]


def result_of(body, rules=CURRENT):
    """Return the result of some statements over `PARCELS`."""
    text = f"""
    record Parcel {{ code: string  sizes: list<int> }}
    workflow w version 1 (ps: list<Parcel>) -> json {{ {body} }}
    """
    with pytest.raises(StopIteration) as returned:
        next(Evaluation(load(definition_of(text).ir), {"ps": PARCELS}, rules=rules).generator)
    return returned.value.value


def metered(primitive, values):
    """Return the result of a metered primitive, and its cost."""
    meter = Meter(10**6, Shared({}))
    return primitive(meter, *values), meter.limit - meter.left


def touched(name, *values):
    """Like `metered`, under the current rules."""
    return metered(by_touched_parts(name, PRIMITIVES[name][1]), values)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("start", "change", "length"),
    [
        (": list<Parcel> = []", "x = x + [p]", 2_000),
        (": list<Parcel> = []", "x = reverse([p] + x)", 2_000),
        (": map<string, Parcel> = {}", 'x = {...x, "{p.code}": p}', 2_000),
        (": map<string, Parcel> = {}", 'x = merge({"{p.code}": p}, x)', 2_000),
        (": map<string, list<Parcel>> = {}", 'x = {...x, "{1}": (x["1"] ?? []) + [p]}', 1),
        (": list<string> = []", "if not (p.code in x) { x = x + [p.code] }", 2_000),
        (": list<Parcel> = []", "if not (p in x) { x = x + [p] }", 2_000),
        ("= ps", "if x != [] { x = x[1:] }", 0),
        ('= ""', 'x = "{x}' + "-" * 50 + '"', 100_000),
    ],
)
def test_a_loop_builds_or_consumes_thousands_of_items(start, change, length):
    """Without a step in it."""
    assert result_of(f"var x {start} for p in ps {{ {change} }} return len(x)") == length


@pytest.mark.parametrize(
    ("name", "values", "cost"),
    [
        ("concat.list", (PARCELS[:600], PARCELS[:40]), 10),
        ("slice", (PARCELS, -128, None), 2),
        ("slice", ("x" * 9_000, 0, 1_024), 2),
        ("values", ({"a": PARCELS},), 1),
        ("keys", ({"a": PARCELS},), 1),
        ("sort.by", (PARCELS, "code", False), 2_000),
        ("eq", (PARCELS, PARCELS[1:]), 0),
        ("eq", (PARCELS, PARCELS[::-1]), 3),
        ("eq", (PARCELS, PARCELS), 10_000),
        ("eq", ({"b": PARCELS, "a": 1}, {"b": PARCELS, "a": 2}), 2),
        ("in.list", (160, [*range(1_000)]), 10),
        ("starts", ("x" * 9_000, "x"), 0),
    ],
)
def test_the_costs_are_those_of_the_reference(name, values, cost):
    """Neither a value's identity nor the order of its keys matters."""
    assert touched(name, *values)[1] == cost


def random_value(random, depth):
    """Return one of so few values that equal and nearly equal ones are common."""
    if not depth or random.random() < 0.3:
        return random.choice([1, True, Decimal(1), None, "a", "a" * 200, "a" * 2_000])
    parts = [random_value(random, depth - 1) for _ in range(random.randrange(3))]
    return random.choice([parts, dict(zip(random.sample("abc", 2), parts, strict=False))])


def test_comparisons_give_the_same_results_as_before_and_never_cost_more():
    """Python takes 1, true and 1.0 for equal, and the language does not."""
    random, results = Random(5), set()
    for _ in range(1_000):
        item, *items = (random_value(random, 2) for _ in range(8))
        for name, other in (("eq", items[0]), ("ne", items[1]), ("eq", item), ("in.list", items)):
            expected, limit = metered(by_whole_values(PRIMITIVES[name][1]), (item, other))
            result, cost = touched(name, item, other)
            assert (result, cost <= limit) == (expected, True), (name, item, other)
            results.add((name, result))
    assert len(results) == 6


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("change", "use"),
    [
        ("x + x", "return len(x)"),
        ("x + [x]", "return x"),
        ("x + [x]", "checkpoint c = x return 0"),
        ("x + [x]", "return x == x"),
        ("x + [x]", "return hash(x)"),
        ("x[:0] + [x]", "return x"),
    ],
)
def test_cheap_copies_do_not_evade_the_limits(change, use):
    """On items, parts and depth."""
    with pytest.raises(WorkflowFailed, match="TooLarge"):
        result_of(f"var x: list<json> = [1] for _n in range(70) {{ x = {change} }} {use}")


def test_a_run_of_an_earlier_release_catches_the_failure_that_it_caught():
    """It measured the whole result of a copy."""
    body = """
      let row = range(1_000)
      try { return len([row for _n in range(300)] + [row]) } catch as e { return e.name }
    """
    assert (result_of(body, RELEASE_0_5), result_of(body)) == ("TooLarge", 301)


def test_running_out_of_fuel_says_what_to_do(monkeypatch):
    """The stored text of an earlier release stays, and is shown in the same words."""
    monkeypatch.setattr("raftoral.lang.check.units.FUEL", 100)
    with pytest.raises(WorkflowFailed, match=r"ran 100 operations.*into an activity") as current:
        result_of("return [p.code for p in ps]")
    with pytest.raises(WorkflowFailed, match="100 pure steps without an effect") as earlier:
        result_of("return [p.code for p in ps]", RELEASE_0_5)
    assert reword(str(earlier.value)) == str(current.value)
