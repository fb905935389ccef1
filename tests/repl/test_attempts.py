"""A pending activity is an attempt in flight. `tests/harness/runs/failing_drafts.py` has the general law."""

import pytest

from raftoral_repl.app import run_script
from tests.repl.workbench import opened, typed

SOURCE = """
activity charge() -> int timeout 1h
activity refund() timeout 1h

workflow limited version 1 edition 2 () -> string {
  try { compute charge() deadline 4s } catch DeadlineExceeded { return "invoice" }
  return "paid"
}
workflow patient version 1 () { compute charge() retry 12 }
workflow undone version 1 edition 2 () { saga { compute charge() compensate refund() } }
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


def test_failures_after_the_tenth_are_counted(session):
    """A node stores them beside the history."""
    typed(session, "new patient()", *['answer fails "no"'] * 11)
    assert "RunEnded failed" in typed(session, 'answer fails "no"')


def test_repeated_crashes_say_that_a_node_would_park(session):
    """Only from the crash at which it would."""
    typed(session, "new patient()")
    said = [typed(session, "advance 1s", "crash") for _ in range(5)]
    assert ["would park" in each for each in said] == [False] * 4 + [True]
