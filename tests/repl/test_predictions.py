"""What a draft says of typed errors, messages, calls, queues and limits is what a node does."""

import sys
from pathlib import Path

import pytest

from raftoral import UsageError
from raftoral.replay import history as h
from raftoral_repl.app import BAD_SCRIPT, run_script
from tests.repl.workbench import opened, typed

pytestmark = pytest.mark.long

LAB = """
from raftoral import *
import lab_types

class Spoiled(Exception): ...
class Thawed(Spoiled):
    def __init__(self, degrees): ...
class Busy(Exception):
    def __init__(self, status_code):
        self.status_code = status_code

bench = Queue("bench", concurrency=1)

@activity("lab.assay", raises=Spoiled, retry=True)
def assay(sample: int) -> int: ...
@activity("lab.spin", queue=bench)
def spin() -> None: ...
@activity("lab.discard", idempotent=True)
def discard(tube: int) -> None: ...

@durable
def measure():
    try:
        value = yield from Compute("assay", assay, 1)
    except WorkflowFailed:
        value = -1
    yield from ReceiveSignal("release", int)
    return value

@durable
def careless():
    def body():
        yield from Compute("assay", assay, 1).compensate(discard)  # raftoral: allow RPY39 because it is the subject
        yield from Compute("named", "lab.assay", 1, 2)
    yield from Saga(body())

@durable
def crowded():
    yield from Compute("named", "lab.spin")
    yield from Compute("own", assay, 1).queue("fridge")
    yield from CallWorkflow("child", measure).queue("shift")

def prepare(tube):
    kinds, one, none = lab_types.kinds(), (tube,), set()
    yield from Compute("assay", assay, tube)

@durable
def branching():
    yield from Saga(prepare(0))
    yield from ForEach("tubes", [1, 2], prepare)

@durable
def looping(size: int):
    for number in range(40):
        yield from Checkpoint(f"c{number}", "x" * size)

@durable
def restarting():
    yield from Compute("assay", assay, 1)
    yield from ContinueAsNew()
"""
TYPES = """
from enum import Enum

class Dye(Enum):
    RED = 1
class Unused(Enum):
    ONE = 1

def kinds():
    from http import HTTPStatus
    return [Dye.RED, HTTPStatus.OK]  # raftoral: allow RPY14 because it is a constant
"""


@pytest.fixture
def lab(_folder):
    """A session on a draft."""
    Path("lab.py").write_text(LAB)
    Path("lab_types.py").write_text(TYPES)
    yield opened("lab.py")
    for name in ("lab", "lab_types"):
        sys.modules.pop(name, None)


def test_a_typed_exception_is_classified_as_a_raised_one(lab):
    """It keeps its bases and its status, as an object or as a class, in `answer`, `mock` and `edit`."""
    for line in ("answer fails Thawed(4)", "answer fails Thawed", "mock lab.assay fails Thawed(4)"):
        assert "waits for signal release" in typed(lab, "new measure()", line)
    typed(lab, "new measure()", "answer result = 1", "edit assay fails Thawed(4)")
    assert "completed -1" in typed(lab, "signal release(1)")
    output = typed(lab, "new measure()", "answer fails Busy(429)")
    assert "attempt 2" in output
    assert "is held" not in output
    assert "is held" in typed(lab, "answer fails Busy(404)")


def test_a_message_that_a_node_refuses_is_refused(lab):
    """That holds before the code waits for it too. A script fails there."""
    typed(lab, "new measure()")
    for line, words in [
        ("signal relaese(1)", "takes no signal relaese; did you mean release?"),
        ("update release(1)", "takes no update release"),
        ("signal release('one')", "takes int"),
    ]:
        with pytest.raises(UsageError, match=words):
            typed(lab, line)
    assert not lab.run.root.messages
    (result,) = run_script(lab, ["signal relaese(1)"])
    assert result.code == BAD_SCRIPT
    assert "workflow measure takes no signal relaese" in result.wrong


def test_a_cancellation_that_a_node_omits_is_refused(lab):
    """A script fails there."""
    late = ["new measure()", "answer result = 1", "signal release(1)", "back"]
    with pytest.raises(UsageError, match="run run has ended: it is completed"):
        typed(lab, *late, "cancel")
    assert len(lab.run.histories) == 1
    *_, result = run_script(lab, [*late, "cancel"])
    assert result.code == BAD_SCRIPT
    assert "run run has ended" in result.wrong


def test_a_cancellation_after_the_last_step_reaches_the_next_generation(lab):
    """No event follows `ContinuedAsNew`."""
    typed(lab, "new restarting()", "answer result = 1")
    lab.switch(lab.run.root, lab.run.root.trace.event_stops[2] - 1)
    typed(lab, "cancel", "answer result = 1")
    assert lab.run.root.has_continued
    assert lab.run.root.newest.trace.events[-1].status == "cancelled"


def test_a_call_that_does_not_fit_is_named(lab):
    """That includes a call by name, a compensation, and a mocked step."""
    assert "park" not in typed(lab, "new careless()")
    assert "lab.assay (step `named`) does not take" in typed(lab, "answer result = 1")
    typed(lab, "mock lab.discard returns None")
    output = typed(lab, "answer fails Spoiled()", "cancel")
    assert "lab.discard (step `undo/assay`) does not take" in output
    assert "missing a required argument: 'tube'" in output


def test_each_ignored_queue_is_named(lab):
    """It may be that of an activity, of a step or of a child, also in a `.rwf` file."""
    assert "the queue bench may be full" in typed(lab, "new crowded()")
    output = typed(lab, "answer result = None", "answer result = 1")
    assert all(f"the queue {name} may" in output for name in ("bench", "fridge", "shift"))
    Path("w.rwf").write_text(
        "activity lab.spin() timeout 1m\nworkflow w version 1 () { compute lab.spin() }\n"
    )
    lab.sources.app = "lab.py"
    assert "the queue bench may be full" in typed(lab, "open w.rwf", "new w()")


@pytest.mark.parametrize(
    ("name", "limit"), [("HISTORY_EVENTS_MAX", 30), ("LARGE_HISTORY_BYTES_MAX", 900)]
)
def test_a_draft_reaches_the_limits_of_a_history(lab, monkeypatch, name, limit):
    """It has the event once, also after a reload."""
    monkeypatch.setattr(h, name, limit)
    for line in ("new looping(20)", "reload"):
        assert "the history is near or at its limit" in typed(lab, line)
        assert sum(isinstance(each, h.HistoryFull) for each in lab.run.root.trace.events) == 1


def test_a_breakpoint_stops_in_the_function_of_a_branch(lab):
    """Each item of a `ForEach` is a hit, and so is the body of a saga."""
    typed(lab, "new branching()", "mock lab.assay returns 1")
    assert "3 hits" in typed(lab, "break prepare")
    assert "break 1, prepare\n" in typed(lab, "reverse-continue")
    assert typed(lab, "tube") == "2"


def test_a_printed_value_is_valid_input(lab):
    """Its class need not be imported by the workflow's module."""
    typed(lab, "new branching()")
    for name in ("kinds", "one", "none", "frozenset(kinds[:1])"):
        assert typed(lab, f"p {typed(lab, f'p {name}')} == {name}") == "True"
    assert typed(lab, "Unused.ONE.value") == "1"
    with pytest.raises(UsageError, match="NameError"):
        typed(lab, "Missing.ONE")
