"""The REPL takes decisions and events as a node does, and records a run with its dates."""

import pytest

from raftoral.errors import UsageError
from tests.repl.workbench import opened, typed

SOURCE = """
activity mail.send() timeout 1h idempotent
workflow w version 1 () -> string {
  signal paid(cents: int)
  subscribe paid("k")
  approval fire: bool about "plans"
  compute mail.send()
  race { on fire as yes { return "{yes}" } on paid as p { return "{p.cents}" } }
}
test "t" for w {
  clock 2027-03-22T09:00:00Z
  at 1d callback fire returns true
}
"""


@pytest.fixture
def session(tmp_path):
    (file := tmp_path / "w.rwf").write_text(SOURCE)
    return opened(str(file), "new w()")


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("answer fire result = 3", "must be bool"),
        ('answer fire fails "no"', "cannot fail"),
        ('publish paid("other") with (cents: 1)', "subscribes to paid 'k'"),
    ],
)
def test_what_a_node_would_not_deliver_is_refused(session, line, why):
    with pytest.raises(UsageError, match=why):
        typed(session, line)


def test_an_event_precedes_a_later_decision(session):
    typed(session, 'publish paid("k") with (cents: 900)')
    with pytest.raises(UsageError, match="earlier signal `paid`"):
        typed(session, "answer fire result = true")
    assert '"900"' in typed(session, "answer compute#0 result = none")


def test_a_withdrawn_approval_is_not_pending(tmp_path):
    (file := tmp_path / "w.rwf").write_text(
        "workflow w version 1 () { approval ok: bool about 1 race { on ok {} after 1s {} } sleep 9d }"
    )
    session = opened(str(file), "new w()")
    assert "waits for approval" not in typed(session, "advance 2s")
    with pytest.raises(UsageError, match="no such step"):
        typed(session, "answer result = true")


def test_a_past_decision_is_edited_by_its_name(tmp_path):
    (file := tmp_path / "w.rwf").write_text(SOURCE)
    session = opened(str(file))
    assert '"false"' in typed(session, "edit fire result = false")
    assert "not delivered" not in typed(session, "new w()")


def test_a_recorded_test_has_the_decision_and_the_clock(tmp_path):
    (file := tmp_path / "w.rwf").write_text(SOURCE.replace('about "plans"', "about self.started"))
    said = typed(opened(str(file)), 'record-test "again"')
    assert "clock 2027-03-22T09:00:00Z" in said
    assert "callback fire returns true" in said
