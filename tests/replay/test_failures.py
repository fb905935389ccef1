"""Failures as data: their fields, and which lines of the application's code they name."""

from __future__ import annotations

from datetime import date, datetime
from functools import partial
from types import SimpleNamespace
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

from raftoral import Compute, WorkflowFailed, activity, durable
from raftoral.codec import pack_value
from raftoral.replay.errors.failures import (
    as_error,
    attempt_failure,
    run_failure,
    to_stored_failure,
)
from raftoral.replay.errors.retry_delay import RETRY_AFTER
from raftoral.replay.rules import EARLIER
from raftoral.testing import crash_at_every_event

SITE = "/home/ann/venv/lib/python3.11/site-packages"


def function(name: str, file: str, inner: Any = None, spec: str | None = None) -> Any:
    """Return a function of a module in a file, which calls ``inner`` or raises."""
    module, _, own = name.rpartition(".")
    code = compile(f"def {own}(inner):\n    return inner() if inner else 1 // 0", file, "exec")
    names: dict[str, Any] = {"__name__": module, "__spec__": spec and SimpleNamespace(name=spec)}
    exec(code, names)
    return partial(names[own], inner)


def failure_of_call(act: Any) -> Any:
    """Return what a node keeps of a call; the line of this test is not on the way there."""
    with pytest.raises(ZeroDivisionError) as caught:
        act()
    trace = caught.value.__traceback__
    assert trace is not None
    return attempt_failure(caught.value.with_traceback(trace.tb_next))


@pytest.mark.parametrize(
    ("outer", "inner", "line"),
    [
        (("shop.pay.charge", "/home/ann/shop/pay.py"), None, "shop/pay.py:2 in charge"),
        (("shop.charge", "/home/ann/shop/__init__.py"), None, "shop/__init__.py:2 in charge"),
        (("__main__.charge", "/home/ann/shop.py"), None, "shop.py:2 in charge"),
        (
            ("shop.pay.charge", f"{SITE}/shop/pay.py"),
            ("httpx.get", f"{SITE}/httpx/__init__.py"),
            "shop/pay.py:2 in charge",
        ),
        (
            ("pay.charge", "/srv/pay.py"),
            ("money.rounded", "/srv/money.py"),
            "money.py:2 in rounded",
        ),
        (("pay.charge", "/srv/pay.py"), ("json.loads", "/usr/lib/json.py"), "pay.py:2 in charge"),
    ],
)
def test_the_last_line_of_the_users_own_code_is_kept(
    outer: tuple[str, str], inner: tuple[str, str] | None, line: str
) -> None:
    """Not a line of a library that it calls, and no folder above its package."""
    failure = failure_of_call(function(*outer, inner and function(*inner)))
    assert (failure[0], *failure[2:4]) == ("ZeroDivisionError", {}, line)


def test_what_only_the_librarys_own_code_raised_names_no_line() -> None:
    """A node that runs a worker as its main module has no line of the user's either."""
    failure = failure_of_call(
        function(
            "__main__.run", "/x/w.py", spec="raftoral.runtime.execution.activities.process_main"
        )
    )
    assert as_error(failure).where == as_error(failure).traceback == ""


def test_a_line_survives_the_workflow_and_is_none_of_its_fields() -> None:
    """What a workflow catches and raises again is recorded as it was."""
    failure: Any = ["KeyError", "'id'", {"n": 1}, "shop.py:41 in charge"]
    error = as_error(failure)
    assert (str(error), error.details) == ("KeyError: 'id'", {"n": 1})
    assert to_stored_failure(error) == failure
    assert to_stored_failure(WorkflowFailed("Declined")) == ["Declined", "", {}]


class Throttled(Exception):
    """Declares fields of all kinds."""

    code: int
    retry_after: float
    response: object
    body: bytes
    unset: int


def test_each_declared_field_that_can_be_stored_is_kept() -> None:
    """The message names the others, and nothing undeclared is kept."""
    error = Throttled("slow down")
    vars(error).update(code=429, retry_after=1.5, response=object(), body=bytes(300_000), pin="1")
    failure = as_error(attempt_failure(error))
    assert failure.details == {
        "code": 429,
        "retry_after": 1.5,
        RETRY_AFTER: 1500,
        "outcome": "unreached",
    }  # The owner removes the last two.
    assert failure.message.startswith("slow down (field `response` is left out")
    assert "field `body` is left out" in failure.message


@pytest.mark.long
def test_a_field_that_only_a_library_declares_is_left_out_silently():
    """Users cannot change an SDK's error. They learn of the fields that they declare themselves."""
    openai, httpx2 = pytest.importorskip("openai"), pytest.importorskip("httpx2")

    class TooLong(openai.BadRequestError):
        response: Any

    def failure(kind, declared=None):
        response = httpx2.Response(400, request=httpx2.Request("POST", "http://model.test"))
        error = kind("too long", response=response, body={"code": "context_length"})
        return as_error(attempt_failure(error, declared))

    plain = failure(openai.BadRequestError)
    assert (plain.message, plain.details["code"]) == ("too long", "context_length")
    for named in (
        failure(TooLong),
        failure(openai.BadRequestError, {"BadRequestError": ["response"]}),
    ):
        assert named.message.startswith("too long (field `response` is left out")
        assert "`request`" not in named.message


def descend(depth: int, cause: BaseException | None = None) -> None:
    """Raise so many calls further down."""
    if depth:
        descend(depth - 1, cause)
    secret = "hunter2"
    raise KeyError(len(secret)) from cause


def thrown(depth: int, cause: BaseException | None = None) -> BaseException:
    """Return what `descend` raises."""
    with pytest.raises(KeyError) as caught:
        descend(depth, cause)
    return caught.value


def test_a_traceback_has_causes_members_and_frames_but_no_source() -> None:
    """It reads as Python's does, first cause first."""
    group = ExceptionGroup("both", [PermissionError("read only"), thrown(0)])
    text = as_error(attempt_failure(thrown(1, group))).traceback
    lines = [line.rpartition(", in ")[2] for line in text.splitlines() if line]
    start, member = "Traceback (most recent call last):", lines[1]
    assert lines == [
        *("PermissionError: read only", member),
        *(start, "thrown", "descend", "KeyError: 7", member),
        "ExceptionGroup: both (2 sub-exceptions)",
        "The above exception was the direct cause of the following exception:",
        *(start, "thrown", "descend", "descend", "KeyError: 7"),
    ]
    assert "hunter2" not in text


def test_a_traceback_is_bounded_and_keeps_the_first_cause() -> None:
    """Deep calls, a long chain and a cycle."""
    error = first = PermissionError("read only")
    for _ in range(50):
        error = thrown(100, error)
    first.__cause__ = error
    failure = attempt_failure(error)
    text = as_error(failure).traceback
    assert (text.count('  File "'), text.splitlines()[0]) == (20, "PermissionError: read only")
    assert len(pack_value(failure)) < 5_000


def test_earlier_runs_record_what_earlier_releases_can_read() -> None:
    """Name, message, fields and line."""
    error = as_error(attempt_failure(thrown(0)))
    assert to_stored_failure(error, explained=False) == ["KeyError", "7", {}, error.where]
    assert run_failure(thrown(0), EARLIER) == ["KeyError", "7", {}]


def test_a_workflows_own_error_keeps_the_activitys_as_its_cause() -> None:
    """Tracebacks may differ after a crash, as that of a shared exception does, and nothing diverges."""
    shared = Throttled("slow down")
    fields = {
        "code": UUID(int=1),
        "response": {2: (0.1, date(2026, 1, 1)), 1: {"b"}},
        "body": datetime(2026, 1, 1, 0, 30, 0, 123456, ZoneInfo("Asia/Tokyo")),
    }
    vars(shared).update(fields)

    @activity("call")
    def call() -> None:
        raise shared

    @durable
    def job():
        try:
            yield from Compute("call", call).raises(type(shared)).retry(2)
        except WorkflowFailed as failure:
            raise WorkflowFailed("GaveUp", "", failure.details) from failure

    with pytest.raises(WorkflowFailed, match="GaveUp") as ended:
        crash_at_every_event(job, real=True).result  # noqa: B018
    text = ended.value.traceback
    assert {key: repr(each) for key, each in ended.value.details.items()} == {
        key: repr(each) for key, each in fields.items()
    }
    assert text.index("in call") < text.index("direct cause") < text.rindex("in job")
