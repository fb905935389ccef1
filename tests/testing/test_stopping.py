"""A test may end before its run does: at a time, or at continue-as-new."""

from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

from raftoral import Compute, ContinueAsNew, Sleep, UsageError, durable
from raftoral.lang.compile import Source, compile_source
from raftoral.testing import Call, run, run_trial


@durable
def daily(day: int):
    """Report once a day, forever."""
    yield from Sleep("1d")
    yield from Compute("report", "mail.send", day)
    yield from ContinueAsNew(day + 1)


def test_a_test_stops_after_all_that_happens_at_its_time():
    """An activity without a mock stays in flight."""
    tested = run(daily, 0, stop_after="1d", clock=datetime(2026, 1, 1, tzinfo=UTC))
    assert tested.waits == ("compute report = mail.send(0)",)
    assert tested.clock == datetime(2026, 1, 2, tzinfo=UTC)
    assert run(daily, 0, stop_after="23h").activities == []


def test_a_test_stops_after_its_generations():
    """The next one makes no call."""
    tested = run(daily, 0, mocks={"mail.send": None}, generations=2)
    assert tested.continued == [Call("daily", day=1), Call("daily", day=2)]
    assert tested.activities == [Call("mail.send", 0), Call("mail.send", 1)]
    with pytest.raises(UsageError, match="from 1, not 0"):
        run(daily, 0, generations=0)


@dataclass(frozen=True)
class Seat:
    """A key of a map."""

    row: int


def test_a_run_continues_with_an_input_that_only_its_type_can_read():
    """Objects are the keys of a map, and the members of a set."""

    @durable
    def seats(taken: frozenset[Seat] = frozenset(), prices: dict[Seat, int] | None = None):
        if not taken:
            yield from ContinueAsNew(frozenset({Seat(1)}), {Seat(1): 2})
        return prices[Seat(1)]

    tested = run(seats)
    assert (tested.result, len(tested.continued)) == (2, 1)


DAILY = """
activity mail.send(day: int) -> int timeout 1h idempotent
workflow daily version 1 (day: int) {
  sleep 1d
  compute sent = mail.send(day)
  restart with (day: day + 1 // sent)
}
"""


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        ('at 1d expect waiting == ["sent"]', ""),
        ('at 1h expect waiting == ["sent"]', "left is"),
        ('mock mail.send returns 1 times 1 at 2d expect waiting == ["sent"]', ""),
        ("mock mail.send returns 1 at 9d expect not parked", ""),
        ("mock mail.send returns 0 at 9d expect not parked", "parked by a bug"),
        ("mock mail.send returns 1 expect continued(day: 1) expect continued(day: 2)", ""),
        ("mock mail.send returns 1 expect continued(day: 2)", "is false"),
        ("at 1h expect not parked at 2h expect calls(mail.send) == 0", "ends before this line"),
    ],
)
def test_a_test_block_stops(lines, problem):
    """A line that it does not reach fails."""
    compiled = compile_source(Source("", f'{DAILY}test "t" for daily {{ given (day: 0) {lines} }}'))
    wrong = [text for _, text in run_trial(compiled.tests[0], compiled).wrong]
    assert [problem in each for each in wrong] == ([True] if problem else [])
