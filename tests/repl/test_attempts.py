"""A pending activity is an attempt in flight. `tests/harness/runs/failing_drafts.py` has the general law."""

from contextlib import closing

import pytest

from raftoral.replay.history import ActivityEnded
from raftoral_repl.app import BAD_SCRIPT, run_script
from raftoral_repl.forks.builder import ForkBuilder
from tests.repl.workbench import opened, typed

SOURCE = """
activity charge() -> int timeout 1h
activity refund() timeout 1h
activity release() timeout 1h

workflow limited version 1 () -> string {
  try { compute charge() deadline 4s } catch DeadlineExceeded { return "invoice" }
  return "paid"
}
workflow patient version 1 () { compute charge() retry 12 }
workflow undone version 1 () { saga { compute charge() compensate refund() } }
workflow buggy version 1 (n: int) {
  saga {
    compute charge() compensate refund()
    try { log 1 / n } finally { compute release() }
  }
}
workflow beside version 1 (n: int) {
  parallel {
    branch a { sleep 1s log 1 / n }
    branch b { compute charge() compute refund() }
    branch c { sleep 1m log "late" }
  }
}
"""


@pytest.fixture
def session(tmp_path):
    """A session on those workflows."""
    (file := tmp_path / "w.rwf").write_text(SOURCE)
    return opened(str(file))


def test_an_attempt_is_in_doubt_at_its_deadline(session):
    """In a script too."""
    *_, last = run_script(session, ["new limited()", "advance 5s"])
    assert "is held" in str(last)


def test_the_header_of_a_script_that_release_1_2_saved_is_skipped(session):
    """Other uses of those switches are mistakes."""
    header = ["auto-deliver on", "in-flight on", "whole-run on", "whole-program on"]
    assert [each.code for each in run_script(session, [*header, "new limited()"])] == [0]
    assert [each.code for each in run_script(session, ["in-flight off"])] == [BAD_SCRIPT]


def test_a_cancelled_attempt_is_compensated(session):
    """Once it has its result."""
    assert "refund()" in typed(session, "new undone()", "cancel", "answer result = 1")


@pytest.mark.long
def test_failures_after_the_tenth_are_counted(session):
    """A node stores them beside the history."""
    typed(session, "new patient()", *['answer fails "no"'] * 11)
    assert "is held after 12 attempts" in typed(session, 'answer fails "no"')
    assert "RunEnded failed" in typed(session, "resolve compute#0 fails")


def test_repeated_crashes_say_that_a_node_would_park(session):
    """Only from the crash at which it would."""
    typed(session, "new patient()")
    said = [typed(session, "advance 1s", "crash") for _ in range(5)]
    assert ["would park" in each for each in said] == [False] * 4 + [True]


def steps(session):
    """Return the paths of the activities that have ended, and the kinds of the other events."""
    events = session.run.root.trace.events[1:]
    return [
        each.path if isinstance(each, ActivityEnded) else type(each).__name__ for each in events
    ]


def test_a_bug_parks_before_its_clean_up(session):
    """One cancellation then cleans up and compensates, with the events that a node writes."""
    said = typed(session, "new buggy(n: 0)", "mock release returns none", "answer result = 1")
    assert ("parked by a bug" in said, "waits for" in said) == (True, False)
    typed(session, "advance 1d", "cancel", "answer result = none")
    expected = [
        "compute#0",
        "CancelRequested",
        "compute#1",
        "CancelRequested",
        "undo/compute#0",
        "RunEnded",
    ]
    assert steps(session) == expected
    with closing(ForkBuilder(session.run.root, 1)) as builder:
        assert builder.finish("", "").trace.history == session.run.root.trace.history


def test_a_parked_run_starts_nothing(session):
    """Its attempt in flight still ends."""
    typed(session, "new beside(n: 0)", "mock refund returns none", "advance 2s")
    before = steps(session)
    typed(session, "answer result = 1", "advance 1d")
    assert [each.rpartition("/")[2] for each in steps(session)[len(before) :]] == ["compute#0"]
