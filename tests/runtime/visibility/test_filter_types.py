"""Every type of literal in a filter, against every field and every type of stored value."""

from __future__ import annotations

import operator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from types import SimpleNamespace

import pytest

from raftoral import Money
from raftoral.errors import InvalidInput
from raftoral.machines.runs.listing import Filter
from raftoral.runtime.visibility.filters import Where
from raftoral.runtime.visibility.planning import sources
from raftoral.values import millis_since_epoch
from raftoral.values.tagged import MOMENT, tagged

NOON = datetime(2026, 5, 1, 12, tzinfo=UTC)
OPERATORS = {
    "==": operator.eq, "!=": operator.ne, "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge,
}  # fmt: skip
LITERALS = {
    "2": "number",
    "2.0": "number",
    '"b"': "string",
    "true": "bool",
    "2h": "duration",
    "2EUR": "money",
    "2026-05-01T14:00+02:00": "timestamp",
}
STORED = [
    *(("number", kind(2 + order), order) for kind in (int, float, Decimal) for order in (-1, 0, 1)),
    *(("number", text, float(text)) for text in ("inf", "-inf", "nan")),
    *(("string", "abc"[1 + order], order) for order in (-1, 0, 1)),
    *(("duration", timedelta(hours=2 + order), order) for order in (-1, 0, 1)),
    *(("money", Money(Decimal(2 + order), "EUR"), order) for order in (-1, 0, 1)),
    *(("timestamp", NOON + timedelta(milliseconds=order), order) for order in (-1, 0, 1)),
    ("timestamp", tagged(MOMENT, "2026-05-01T13:00:00.000007+01:00"), 0),
    ("bool", False, -1),
    ("bool", True, 0),
    *(("other", each, 0) for each in (b"b", [2], {"b": 2})),
]
"""The type of a value, the value, and whether it is below, at or above the literals of that type."""


def selects(where, *value):
    """Return whether a filter matches a run whose checkpoint ``x`` has the value, or that has no checkpoint."""
    run = SimpleNamespace(attributes=dict(zip("x", value, strict=False)))
    return Where(where).matches(run, 0)


@pytest.mark.long
@pytest.mark.parametrize("literal", LITERALS)
def test_a_checkpoint_is_compared_only_with_a_literal_of_its_type(literal):
    """Otherwise neither the comparison nor its negation matches."""
    forms = {f"{sign} {literal}": holds for sign, holds in OPERATORS.items()}
    forms |= {f"in [{literal}]": operator.eq, f"not in [{literal}]": operator.ne}
    for form, holds in forms.items():
        where = f"checkpoints.x {form}"
        assert not selects(where)
        assert not selects(f"not ({where})")
        for kind, value, order in STORED:
            if kind == "number" and type(value) is str and LITERALS[literal] == "string":
                continue  # The index has these floats as strings, so they compare as those too.
            is_defined = kind == LITERALS[literal]
            assert selects(where, value) == (is_defined and holds(order, 0)), (where, value)
            assert selects(f"not ({where})", value) == (is_defined and not holds(order, 0))


@pytest.mark.parametrize(
    ("form", "value", "expected"),
    [
        ("== none", [], False),
        ("== none", [None], True),
        ("!= none", [2], True),
        ("!= 2", [None], True),
        ("<= 2", [None], False),
        ("not in []", [], False),
        ('not in [1, "2"]', [2], False),
        ("== -2EUR", [Money(Decimal(-2), "EUR")], True),
        ("> -2h", [timedelta(0)], True),
        (f"== -0.{'1' * 34}", [Decimal(f"-0.{'1' * 34}")], True),
        ("!= 2USD", [Money(Decimal(2), "EUR")], True),
        ("> 1USD or not checkpoints.x > 1USD", [Money(Decimal(2), "EUR")], False),
        ('!= "Open"', [["Lost", {"why": "rain"}]], True),
        ('!= "Lost"', [["Lost", {"why": "rain"}]], False),
        ('== "2026-05-01T12:00Z"', [NOON], True),
        ('!= "2026-05-01T12:00+02:75"', [NOON], False),
        ("!= 2026-05-01T12:00Z", [tagged(MOMENT, "2026-05-01T12:00:00")], False),
        ('== "2026-05-01T12:00:00"', [tagged(MOMENT, "2026-05-01T12:00:00")], True),
    ],
)
def test_none_signs_currencies_enum_cases_and_quoted_times(form, value, expected):
    """A negation matches only a run whose value is known to differ."""
    assert selects(f"checkpoints.x {form}", *value) == expected


@pytest.mark.sampled
@pytest.mark.parametrize("literal", [*LITERALS, "none"])
def test_a_field_accepts_only_literals_of_its_type(literal):
    """Those that it accepts can be planned and evaluated."""
    accepted = {
        '"b"': {"id", "workflow", "error", "step", "parent"},
        "2": {"version", "events"},
        "2h": {"age"},
        "2026-05-01T14:00+02:00": {"started", "ended"},
    }
    at = millis_since_epoch(NOON)
    run = SimpleNamespace(
        id="b", name="b", error=SimpleNamespace(name="b"), standing=[], parent="b", version=2, events=2,
        started_at=at, ended_at=at,
    )  # fmt: skip
    for field in {"status"}.union(*accepted.values()):
        for sign, holds in OPERATORS.items():
            text = f"{field} {sign} {literal}"
            if field not in accepted.get(literal, ()):
                with pytest.raises(InvalidInput, match=f"{field} must be"):
                    Where(text)
                continue
            where, now, expected = Where(text), at + 7_200_000, holds(-(field == "step"), 0)
            assert where.matches(run, now) == expected, text
            assert sources(Filter(), where, now, None) or not expected, text


@pytest.mark.parametrize(
    ("where", "problem"),
    [
        ("checkpoints.x < none", "only with == or !="),
        ("checkpoints.x != -true", "must be a literal"),
        ("checkpoints.x != 2026-05-01", "a date needs double quotes"),
        ("checkpoints.x != 2026-05-01T12:00", "zone"),
        ('started != "2026-05-01T12:00+02:75"', "must be compared with a timestamp"),
        ("arrival not in []", "the fields are"),
    ],
)
def test_a_comparison_without_a_meaning_is_refused(where, problem):
    """The error names the cause."""
    with pytest.raises(InvalidInput, match=problem):
        Where(where)
