"""The debugger computes the result of `HistoryIsLong`, and can change it."""

from pathlib import Path

import pytest

from raftoral.errors import RaftoralError
from raftoral.replay import history as h
from tests.repl.workbench import opened, typed

PYTHON = """
from raftoral import Checkpoint, HistoryIsLong, durable


@durable
def w(pages: int):
    cell = yield from Checkpoint("page", "")
    for _ in range(pages):
        yield from cell.set("x" * 250_000)
    return (yield from HistoryIsLong("long"))
"""
RWF = """
workflow w version 1 (pages: int) -> bool {
  compute long = history_is_long()
  return long
}
"""

pytestmark = pytest.mark.usefixtures("_folder")


def result_of(session):
    """Return the result of the run or fork that is shown."""
    last = session.run.root.trace.events[-1]
    assert isinstance(last, h.RunEnded)
    return last.value


@pytest.mark.long
@pytest.mark.parametrize(("pages", "expected"), [(8, False), (9, True)])
def test_a_local_run_measures_its_history(pages, expected):
    """The bound is that of a node."""
    Path("w.py").write_text(PYTHON)
    assert result_of(opened("w.py", f"new w({pages})")) is expected


@pytest.mark.parametrize(
    ("file", "text", "true"), [("w.py", PYTHON, "True"), ("w.rwf", RWF, "true")]
)
def test_the_result_can_be_edited_to_a_boolean(file, text, true):
    """A value of another type is refused."""
    Path(file).write_text(text)
    session = opened(file, "new w(0)")
    with pytest.raises(RaftoralError, match="bool"):
        typed(session, 'edit long result = "yes"')
    assert result_of(session) is False
    typed(session, f"edit long result = {true}")
    assert result_of(session) is True
