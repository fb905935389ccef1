"""With one failing step, the translations on the "coming from" pages do what their pages say."""

import runpy

import pytest

from raftoral import RunHeld, WorkflowFailed
from raftoral.cli import main
from raftoral.testing import Signal, run
from tests.docs.check import ROOT, blocks_of


def _translation(engine):
    """Return the second block of a page. The first is the original."""
    return blocks_of(ROOT / f"docs/start/from-{engine}.md")[1].text


def _python(engine, folder):
    (path := folder / "translation.py").write_text(_translation(engine))
    return runpy.run_path(str(path))


def test_all_parts_of_a_chord_run_and_its_callback_does_not(tmp_path):
    """The failing part has its three attempts, and its error fails the run."""
    page, calls = _python("celery", tmp_path), []

    def shrink(picture):
        calls.append(picture)
        if picture == "a":
            raise OSError("unreadable")
        return picture

    mocks = {page["shrink"]: shrink, page["publish"]: calls.append}
    played = run(page["album"], ["a", "b", "c"], mocks=mocks)
    with pytest.raises(WorkflowFailed, match="unreadable"):
        _ = played.result
    assert sorted(calls) == ["a", "a", "a", "b", "c"]


@pytest.mark.parametrize("engine", ["dbos", "temporal"])
def test_a_failing_refund_has_five_attempts_and_is_then_held(engine, tmp_path):
    """The originals make as many attempts."""
    page, calls = _python(engine, tmp_path), []

    def pay(order):
        calls.append(order)
        raise ValueError("no such order")

    with pytest.raises(RunHeld):
        run(page["refund"], "o-1", signals=[Signal("decided", True)], mocks={page["pay"]: pay})
    assert calls == ["o-1"] * 5


def test_a_failing_charge_is_held_and_ships_nothing(tmp_path):
    """A timeout is not the error that the state machine catches."""
    test = """
test "timeouts" for order {
  given (id: "o-1")
  mock charge fails Timeout()
  expect held == ["compute#0"]
}
"""
    (path := tmp_path / "order.rwf").write_text(_translation("step-functions") + test)
    assert not main(["test", str(path)])
