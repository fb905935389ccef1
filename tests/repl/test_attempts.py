"""A pending activity is an attempt in flight. `tests/harness/runs/failing_drafts.py` has the general law."""

from contextlib import closing

import pytest

from raftoral.replay.history import ActivityEnded
from raftoral_repl.app import run_script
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


@pytest.mark.parametrize(("switch", "says"), [("", '"invoice"'), ("in-flight on", "is held")])
def test_a_script_keeps_its_results_until_it_opts_in(session, switch, says):
    """Before, an attempt had not started at its deadline."""
    results = [*run_script(session, [switch, "new limited()", "advance 5s"])]
    assert says in str(results[-1])


def test_a_saved_script_opts_in(session, tmp_path):
    """So it repeats the session."""
    typed(session, "new limited()", f"script {tmp_path / 'steps.rdb'}")
    assert "in-flight on\n" in (tmp_path / "steps.rdb").read_text()


def test_a_cancelled_attempt_is_compensated(session):
    """Once it has its result."""
    assert "refund()" in typed(session, "new undone()", "cancel", "answer result = 1")


@pytest.mark.long
def test_failures_after_the_tenth_are_counted(session):
    """A node stores them beside the history."""
    typed(session, "new patient()", *['answer fails "no"'] * 11)
    assert "RunEnded failed" in typed(session, 'answer fails "no"')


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
