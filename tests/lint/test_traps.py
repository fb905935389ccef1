"""Waits and handlers that do not do what they appear to do are errors, also at registration."""

import pytest

from raftoral import TIMED_OUT, DefinitionRefused, Flow, ReceiveSignal, Registry, durable
from raftoral.lint.check import check_paths
from raftoral.testing import Signal, crash_at_every_event

CODE = """
import httpx
from typing import Any, Optional
from raftoral import *

class Declined(Exception): ...
class Expired(Declined): ...
class Refusal(WorkflowFailed): ...

@activity("charge")
def charge(card):
    raise Declined(card)

def check(card):
    raise Expired(card)

def pay(card) -> Flow[str]:
    return (yield from Compute("pay", charge, card))

@durable
def child():
    yield from ()
    raise Refusal("Refusal")

@durable
def w(card, other):
{}
"""


def codes(body, tmp_path):
    """Return the code and severity of each diagnostic for a workflow's body."""
    (tmp_path / "app.py").write_text(CODE.format(body))
    reports = check_paths([tmp_path]).reports
    return [(one.code, one.severity) for report in reports for one in report.diagnostics]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("statement", "is_reported"),
    [
        ('x = yield from ReceiveSignal("s").timeout("1d")', True),
        ('return (yield ReceiveSignal("s", Any).timeout("1d"))', True),
        ('x = yield from ReceiveSignal("s", kind=str | None).timeout("1d")', True),
        ('x = yield from ReceiveSignal("s", Optional[str]).timeout("1d")', True),
        ('x = yield from Race(None, a=ReceiveSignal("s").timeout("1d"), b=Sleep("2d"))', True),
        ('x = yield from ReceiveSignal("s", str).timeout("1d")', False),
        ('x = yield from ReceiveSignal("s", dict[str, Any]).timeout("1d")', False),
        ('x = yield from ReceiveSignal("s").timeout("1d", default=TIMED_OUT)', False),
        ('yield from ReceiveSignal("s").timeout("1d")', False),
        ('x = (yield from ReceiveSignal("s").timeout("1d"))["by"]', False),
        ('with suppress(TypeError): (yield from ReceiveSignal("s").timeout("1d"))["by"]', True),
        ('x = yield from ReceiveSignal("s")', False),
    ],
)
def test_a_timed_wait_for_a_payload_that_may_be_none(statement, is_reported, tmp_path):
    """A result that is discarded cannot be mistaken."""
    assert codes(f"    {statement}", tmp_path) == [("RPY27", "error")] * is_reported


STEP = 'yield from Compute("c", charge, card).retry(3, never=Declined)'


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "caught", "is_reported"),
    [
        (STEP, "Declined", True),
        (STEP, "ValueError", True),
        (f"{STEP}; other.append(len(card))", "Declined", True),
        (f"{STEP}; other.refresh()", "TimeoutError", True),
        ("yield from pay(card)", "Declined", True),
        ('yield from ForEach("all", card, pay)', "Declined", True),
        ('yield from CallWorkflow("c", child)', "Refusal", True),
        (f"{STEP}.raises(Expired)", "Declined", True),
        (f"{STEP}.raises(KeyError)", "LookupError", True),
        (f"{STEP}.raises(ConnectionResetError)", "ConnectionResetError", True),
        (f"{STEP}.raises(TimeoutError).timeout('1s').best_effort()", "TimeoutError", True),
        (f"{STEP}.raises(ExceptionGroup)", "ExceptionGroup", True),
        (f"{STEP}.raises(Declined)", "Declined", False),
        (f"{STEP}.raises(Declined)", "Expired", False),
        (f"{STEP}.raises('Declined')", "Expired", False),
        (f"{STEP}.raises(*other)", "Declined", False),
        (f"{STEP}.raises(LookupError)", "KeyError", False),
        (f"{STEP}.raises(ConnectionResetError).best_effort()", "ConnectionResetError", False),
        (STEP, "WorkflowFailed", False),
        (STEP, "(Exception, Cancelled)", False),
        (f"{STEP}; raise Declined(card)", "Declined", False),
        (f"{STEP}; check(card)", "Declined", False),
        (f"{STEP}; other.refresh()", "Declined", False),
        (f"{STEP}; int(card)", "ValueError", False),
        (f"{STEP}; [only] = other", "ValueError", False),
        (f"{STEP}; text = f'{{card:d}}'", "ValueError", False),
        (f"{STEP}; other[card]", "KeyError", False),
        (f"{STEP}; yield from other", "Declined", False),
        ('yield from Sleep("1s")', "Declined", False),
    ],
)
def test_a_handler_for_a_class_that_only_a_step_could_raise(body, caught, is_reported, tmp_path):
    """It is not reported if the workflow's own code may raise that class."""
    found = codes(f"    try:\n        {body}\n    except {caught}:\n        pass", tmp_path)
    assert [each for each in found if each[0] == "RPY28"] == [("RPY28", "error")] * is_reported


@pytest.mark.parametrize(("test", "is_reported"), [("Expired", False), ("ValueError", True)])
def test_a_caught_failure_is_an_instance_of_its_declared_classes(test, is_reported, tmp_path):
    """And of no others."""
    handler = f"except WorkflowFailed as error:\n        return isinstance(error, {test})"
    found = codes(f"    try:\n        {STEP}.raises(Declined)\n    {handler}", tmp_path)
    assert bool(found) == is_reported


def test_a_needless_class_beside_the_right_one_is_only_a_warning(tmp_path):
    """The handler does catch the step's failure."""
    handler = f"    try:\n        {STEP}\n    except (WorkflowFailed, Declined):\n        pass"
    assert [each for each in codes(handler, tmp_path) if each[0] == "RPY28"] == [
        ("RPY28", "warning")
    ]


def test_registration_refuses_a_trap():
    """The refusal has the line, and the comment that accepts it."""

    @durable
    def old() -> Flow[bool]:
        return (yield from ReceiveSignal("cancel").timeout("14d")) is None

    with pytest.raises(DefinitionRefused, match=r"(?s)RPY27.*test_traps.py.*raftoral: allow"):
        Registry(workflows=[old])


@durable
def trial() -> Flow[str]:
    """Wait for a signal that has no payload."""
    cancel = yield from ReceiveSignal("cancel").timeout("14d", default=TIMED_OUT)
    return "expired" if cancel is TIMED_OUT else f"cancelled with {cancel}"


@pytest.mark.parametrize(
    ("signals", "result"),
    [([], "expired"), ([Signal("cancel", after="1d")], "cancelled with None")],
)
def test_a_default_tells_the_timeout_from_a_signal(signals, result):
    """It does so in every replay."""
    assert crash_at_every_event(trial, signals=signals).result == result
