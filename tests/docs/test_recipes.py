"""The table in the guide to errors, and what the reference says of time limits and outcomes, hold on the product."""

import httpx
import pytest

from raftoral import Compute, Flow, Registry, RunHeld, WorkflowFailed, activity, durable
from raftoral.testing import InTurn, Takes, World, run
from tests.docs.check import ROOT

REQUEST = httpx.Request("POST", "http://provider.invalid")


class Declined(Exception):
    """An error that a step declares."""


@activity
def plain() -> str:
    """Stand for a call that is not safe to repeat."""
    return "ok"


@activity(idempotent=True)
def safe() -> str:
    """Stand for one that is."""
    return "ok"


@activity(retry=True)
def single() -> str:
    """Stand for one that makes a single request."""
    return "ok"


def step_of(form):
    """Return a step, by the words of the guide or of a test."""
    return {
        "nothing": lambda: Compute("step", plain),
        "`idempotent=True`": lambda: Compute("step", safe),
        "`retry=True`": lambda: Compute("step", single),
        "`.best_effort()`": lambda: Compute("step", plain).best_effort(),
        "`.at_most_once()`": lambda: Compute("step", plain).at_most_once(),
        "declared": lambda: Compute("step", plain).raises(Declined),
        "timeout": lambda: Compute("step", plain).timeout("1s").raises("Timeout"),
        "timeout, best effort": lambda: Compute("step", plain).timeout("1s").best_effort(),
        "deadline": lambda: Compute("step", plain).deadline("1s"),
        "deadline, idempotent": lambda: Compute("step", safe).deadline("1s"),
        "three attempts": lambda: Compute("step", plain).retry(3),
    }[form]()


@durable
def flow(form: str) -> Flow[str]:
    """Return the step's result, or the name of the error that the code gets."""
    try:
        return (yield from step_of(form))
    except WorkflowFailed as failure:
        return failure.name


def ending(form, *attempts):
    """Return how a step ends whose first attempts have these outcomes."""
    mock = InTurn(*attempts, "retried")
    try:
        return run(flow, form, mocks={plain: mock, safe: mock, single: mock}).result
    except RunHeld:
        return "held"


def _status(code):
    response = httpx.Response(code, request=REQUEST, headers={"Retry-After": "600"})
    return httpx.HTTPStatusError(str(code), request=REQUEST, response=response)


ERRORS = {
    "Refused connection": lambda: httpx.ConnectError("refused", request=REQUEST),
    "HTTP 429": lambda: _status(429),
    "Timeout": lambda: httpx.ReadTimeout("no response", request=REQUEST),
    "HTTP 503": lambda: _status(503),
    "HTTP 400": lambda: _status(400),
    "a bug": KeyError,
}


def _cells():
    page = (ROOT / "docs/write/errors.md").read_text()
    header, _, *rows = (
        page.partition("| The step is | Declare |")[2].partition("\n\n")[0].splitlines()
    )
    for row in rows:
        _, form, *outcomes = row.strip(" |").split(" | ")
        for troubles, outcome in zip(header.strip(" |").split(" | "), outcomes, strict=True):
            yield from ((form, each, outcome) for each in troubles.split(", "))


@pytest.mark.sampled
@pytest.mark.parametrize(("form", "trouble", "expected"), [*_cells()])
def test_a_step_meets_trouble(form, trouble, expected):
    """Its first attempt fails, or its node is killed during that attempt."""
    if trouble in ERRORS:
        error = ERRORS[trouble]()
        assert ending(form, error) == (type(error).__name__ if expected == "raised" else expected)
        return
    mock = Takes("10s", "retried")
    world = World(Registry.of(flow), mocks={plain: mock, safe: mock, single: mock}, real=True)
    world.start("flow", [form])
    world.at("5s", world.crash)
    world.run()
    assert ("held" if world.holds() else world.result()) == expected
    assert len(world.attempts_made) == (2 if expected == "retried" else 1)
    world.close()


@pytest.mark.parametrize(
    ("form", "expected"),
    [
        ("nothing", "late"),
        ("timeout", "held"),
        ("timeout, best effort", "Timeout"),
        ("deadline", "held"),
        ("deadline, idempotent", "retried"),
    ],
)
def test_a_slow_attempt(form, expected):
    """There is no default timeout, and an attempt that a limit stops is in doubt."""
    assert ending(form, Takes("40d", "late")) == expected


def test_a_used_up_policy_holds_the_step():
    """The workflow does not get the error."""
    assert ending("three attempts", *[ConnectionRefusedError()] * 3) == "held"


def test_the_header_retry_after_is_not_read():
    """Only the exception's attribute delays a retry."""
    at_once = run(flow, "`retry=True`", mocks={single: "ok"}).clock
    after_429 = run(flow, "`retry=True`", mocks={single: InTurn(_status(429), "ok")}).clock
    assert (after_429 - at_once).total_seconds() < 5


@pytest.mark.parametrize(
    ("outcome", "expected"),
    [("unknown", "held"), ("lost", "held"), ("won", "Declined"), ("unsent", "Declined")],
)
def test_an_outcome_may_name_a_kind(outcome, expected):
    """Any other word has no effect."""
    error = Declined()
    error.outcome = outcome
    assert ending("declared", error) == expected
