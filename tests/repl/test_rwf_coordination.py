"""The debugger on `.rwf` workflows that respond later or act on other runs."""

import shutil

import pytest

from tests.repl.hints import hinted
from tests.repl.workbench import PATTERNS, ROOT, opened, typed

SAMPLE = ROOT / "tests" / "lang" / "coordination.rwf"

pytestmark = pytest.mark.long


def test_each_hint_for_a_send_works():
    """The sample is a value of the declared record."""
    session = opened(shutil.copy(PATTERNS / "27_pool.rwf", "."))
    start = 'new patterns.pool_holder("s", "lab")'
    returns, fails, mocks = hinted(typed(session, start))
    assert "RunEnded failed" in typed(session, start, fails)
    assert "-> Grant(seat: " in typed(session, start, returns, "history")
    assert mocks.startswith("mock patterns.pool.acquire returns Grant(")
    assert "lab.measure" in typed(session, start, mocks)


@pytest.mark.in_ci(1)
@pytest.mark.parametrize(
    ("commands", "line"),
    [
        (
            [
                "new undone()",
                "answer result = 4",
                "answer result = 1",
                "answer result = none",
                "answer result = 0",
                "answer result = 9",
            ],
            "expect calls(counter.add(n: -4)) == 1",
        ),
        (["new parent()"], "expect result == [7, 12, 7]"),
        (["new caller()", "advance"], "expect failure Timeout"),
        (["new caller()", "answer fails UnknownRun"], "mock remote.echo fails UnknownRun()"),
        (
            ["new careless()", "update ask(1)", "answer fails Full(size: 2)", "cancel"],
            "update ask(n: 1)",
        ),
    ],
)
def test_a_session_is_recorded_as_a_passing_test(commands, line):
    """It mocks the other runs, and counts the messages to them."""
    session = opened(shutil.copy(SAMPLE, "."), *commands)
    assert line in typed(session, 'record-test "t"')
