"""With one failing step, the translations on the "coming from" pages do what their pages say."""

import re
import runpy

import pytest

from raftoral import Registry, RunHeld, WorkflowFailed
from raftoral.cli import main
from raftoral.testing import InTurn, Signal, replay, run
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


def _ported(file, body):
    """Return the names of the page on Temporal, with a workflow ``ported`` that has this body."""
    workflow = f"@durable\ndef ported(name: str = '', order: str = '', total: int = 0):\n    {body}"
    file.write_text(f"{_translation('temporal')}\n{workflow}\n")
    return runpy.run_path(str(file))


def _code_in_row(subject):
    page = (ROOT / "docs/start/from-temporal.md").read_text()
    return re.search(rf"(?m)^\| {subject} \|.*?`(.*?)`", page)[1]


@pytest.mark.long
def test_a_loop_replaces_wait_condition(tmp_path):
    """It ends with the signal that makes the condition true."""
    ported = _ported(tmp_path / "loop.py", _code_in_row("`wait_condition`"))["ported"]
    assert run(ported, signals=[Signal("paid", 60)]).status == "running"
    assert run(ported, signals=[Signal("paid", 60), Signal("paid", 40)]).status == "completed"


@pytest.mark.long
def test_an_activity_is_called_by_a_name_from_the_input(tmp_path):
    """The step gets `idempotent` from the activity, so it is retried after a lost response."""
    body = f"return (yield from {_code_in_row('a dynamic activity')})"
    page = _ported(tmp_path / "dynamic.py", body)
    ported, registry = page["ported"], Registry.of(page["ported"], page["pay"])
    assert run(ported, "pay", "o-1", registry=registry, real=True).result == "refunded o-1"
    lost = {"pay": InTurn(ConnectionResetError(), "paid")}
    assert run(ported, "pay", "o-1", registry=registry, mocks=lost).result == "paid"


@pytest.mark.long
def test_a_reworded_argument_replays_only_if_that_is_allowed(tmp_path):
    """The history has the old text."""
    step = "yield from Compute('ask', pay, '{}')"
    old = _ported(tmp_path / "old.py", step.format("Be brief"))
    run(old["ported"], real=True).save(history := tmp_path / "run.rhx")
    reworded = step.format("Be short")
    with pytest.raises(AssertionError, match="different arguments"):
        replay(history, _ported(tmp_path / "new.py", reworded)["ported"])
    allowed = _ported(tmp_path / "allowed.py", f"{reworded}.allow_changed_arguments()")
    replay(history, allowed["ported"])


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
