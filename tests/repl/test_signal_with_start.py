"""`signal ... with start` follows the rules of a node."""

from pathlib import Path

import pytest

from raftoral import UsageError
from raftoral.replay import history as h
from raftoral_repl.history import NEXT
from tests.repl.workbench import opened, typed

pytestmark = pytest.mark.usefixtures("_folder")

PYTHON = """
from raftoral import ReceiveSignal, Sleep, durable


@durable
def take(base: int):
    value = yield from ReceiveSignal("item", int).timeout("1h", default=0)
    if value == 13:
        yield from ReceiveSignal("other")
    if value == 7:
        yield from ReceiveSignal("go")
    return base + value
"""
RWF = """
workflow take version 1 (base: int) -> int {
  signal item(n: int)
  await item as got
  return base + got.n
}
"""


def ends(session):
    """Return the last event of each generation."""
    history, found = session.run.root, []
    while history is not None:
        found.append(history.trace.events[-1])
        history = history.children.get(NEXT)
    return [each.value if isinstance(each, h.RunEnded) else None for each in found]


def started(*lines):
    """Return a session with a run of the Python workflow, after these commands."""
    Path("take.py").write_text(PYTHON)
    session = opened("take.py", "new take(100)")
    typed(session, *lines)
    return session


def test_a_completed_run_starts_again():
    """It has the same input, and the cursor follows it."""
    session = started("signal item(1)", "signal item(2) with start", "signal item(3) with start")
    assert ends(session) == [101, 102, 103]
    assert session.run.current.started.generation == 2


def test_so_does_a_run_of_the_language():
    """The payload is written as in the source."""
    Path("take.rwf").write_text(RWF)
    session = opened("take.rwf", "new take(base: 100)")
    typed(session, "signal item(n: 1) with start", "signal item(n: 2) with start")
    assert ends(session) == [101, 102]


@pytest.mark.parametrize(("suffix", "results"), [("", [107]), (" with start", [107, 101, 102])])
def test_unread_signals_restart_a_run_only_with_start(suffix, results):
    """Each generation takes one of them."""
    sent = [f"signal item({n}){suffix}" for n in (7, 1, 2)]
    assert ends(started(*sent, "signal go()")) == results


def test_a_run_that_takes_no_signal_does_not_spin():
    """The signal stays in the mailbox."""
    session = started("signal item(1)", "signal other() with start", "advance 1h")
    assert ends(session) == [101, 100]
    assert "never received: other" in typed(session, "mailbox")


def test_what_is_refused():
    """A cancelled run stays so."""
    session = started()
    with pytest.raises(UsageError, match="has already ended"):
        typed(session, "cancel", "signal item(1) with start")
    session = started("signal item(1)", "signal item(2) with start")
    with pytest.raises(UsageError, match="start=True"):
        typed(session, 'record-test "again"')
