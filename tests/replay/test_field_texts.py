"""The debugger shows each field of an event in full, and a refusal names the largest argument."""

from types import SimpleNamespace

import pytest

from raftoral import Compute, LimitExceeded
from raftoral.codec import pack
from raftoral.replay import history as h
from raftoral.replay.calls.oversized_calls import explain
from raftoral.replay.display.describe import field_text
from raftoral.replay.display.notation import PythonNotation

LONG = "x" * 500
FAILED = h.AttemptFailed("pay", 1, ["Down", "no", {}], 86_400_000)
ENDED = h.ActivityEnded("pay", pack(["charge", [5], {}]), True, LONG, 1)


@pytest.mark.parametrize(
    ("event", "field", "text"),
    [
        (ENDED, "call", "charge(5)"),
        (ENDED, "attempts", "1"),
        (FAILED, "next_at", "1970-01-02T00:00:00Z"),
        (FAILED._replace(held="charge"), "next_at", "after a verdict"),
        (FAILED, "failing_since", "0"),
        (h.ValueRecorded("t", "now", 1_000), "value", "1970-01-01T00:00:01Z"),
        (h.RunStarted("w", 1, "", {"name": "Ann"}, 0, "", 0), "input", "(name='Ann')"),
    ],
)
def test_a_field_is_shown_by_its_meaning(event, field, text):
    """A time that is not set is no date."""
    assert field_text(event, field, getattr(event, field), PythonNotation()) == text


@pytest.mark.parametrize(
    "event",
    [
        ENDED,
        h.ChildEnded("child", True, LONG),
        h.Remembered("pay", "part", 1, LONG),
        h.CellSet("state", LONG),
        h.SignalReceived("go#0", "id", LONG),
        h.RunEnded("completed", LONG),
    ],
)
def test_a_value_is_not_shortened(event):
    """A line of a history has only its start."""
    assert field_text(event, "value", LONG, PythonNotation()) == repr(LONG)


@pytest.mark.parametrize(
    "large", [LONG.encode(), [[LONG]], {"key": LONG}, {*range(99)}, SimpleNamespace(text=LONG)]
)
def test_the_largest_argument_is_found_inside_containers(large):
    """An activity that is called by name has numbered arguments."""
    error = LimitExceeded("why")
    assert "number 2: why" in str(explain(Compute("s", "a", "x" * 100, large), error))
    assert "`page`: why" in str(explain(Compute("s", "a", "x" * 100, page=large), error))
