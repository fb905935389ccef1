"""Waits and handlers that do not do what they appear to do are warnings, also at registration."""

import logging

import pytest

from raftoral import TIMED_OUT, Flow, ReceiveSignal, Registry, durable
from raftoral.lint.check import check_paths
from raftoral.testing import Signal, crash_at_every_event, run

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
    ("statement", "warns"),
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
        ('x = yield from ReceiveSignal("s")', False),
    ],
)
def test_a_timed_wait_for_a_payload_that_may_be_none(statement, warns, tmp_path):
    """A result that is discarded cannot be mistaken."""
    assert codes(f"    {statement}", tmp_path) == [("RPY27", "warning")] * warns


STEP = 'yield from Compute("c", charge, card).retry(3, never=Declined)'


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "caught", "warns"),
    [
        (STEP, "Declined", True),
        (STEP, "(WorkflowFailed, httpx.HTTPError)", True),
        (STEP, "ValueError", True),
        (f"{STEP}; other.append(len(card))", "Declined", True),
        (f"{STEP}; other.refresh()", "TimeoutError", True),
        ("yield from pay(card)", "Declined", True),
        ('yield from ForEach("all", card, pay)', "Declined", True),
        ('yield from CallWorkflow("c", child)', "Refusal", True),
        (STEP, "WorkflowFailed", False),
        (STEP, "(Exception, Cancelled)", False),
        (f"{STEP}; raise Declined(card)", "Declined", False),
        (f"{STEP}; check(card)", "Declined", False),
        (f"{STEP}; other.refresh()", "Declined", False),
        (f"{STEP}; int(card)", "ValueError", False),
        (f"{STEP}; other[card]", "KeyError", False),
        (f"{STEP}; yield from other", "Declined", False),
        ('yield from Sleep("1s")', "Declined", False),
    ],
)
def test_a_handler_for_a_class_that_only_a_step_could_raise(body, caught, warns, tmp_path):
    """It is not reported if the workflow's own code may raise that class."""
    found = codes(f"    try:\n        {body}\n    except {caught}:\n        pass", tmp_path)
    assert [each for each in found if each[0] == "RPY28"] == [("RPY28", "warning")] * warns


@pytest.mark.warns("RPY27")
def test_a_trap_is_logged_at_registration_and_the_workflow_runs(caplog):
    """Each workflow is reported once."""

    @durable
    def old() -> Flow[bool]:
        return (yield from ReceiveSignal("cancel").timeout("14d")) is None

    with caplog.at_level(logging.WARNING, "raftoral.registry"):
        Registry(workflows=[old])
        assert run(old).result is True
    (record,) = caplog.records
    assert "RPY27" in record.message
    assert "test_traps.py" in record.message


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
