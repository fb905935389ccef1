"""The `timeout` of an activity is the default of its steps."""

import pytest

from raftoral import Activity, Compute, Saga, UsageError, WorkflowFailed, activity, durable
from raftoral.advice import slips
from raftoral.testing import InTurn, Takes, run


@activity(idempotent=True, task=True, timeout="10s")
def fetch() -> str:
    """Is mocked."""


@activity
def book() -> None:
    """Is mocked."""


def _booked():
    yield from Compute("book", book).compensate(fetch)
    raise WorkflowFailed("Changed")


@durable
def trip(how: str):
    """Call `fetch` in one of several ways."""
    if how == "compensation":
        yield from Saga(_booked())
    step = Compute("fetch", "fetch") if how == "name" else Compute("fetch", fetch)
    return (yield from step.timeout("1h") if how == "own" else step)


def attempts_of(workflow, *args):
    """Return how often `fetch` is attempted if its first attempt takes a minute."""
    mocks = {fetch: InTurn(Takes("1m", "slow"), "fast"), book: None}
    return [name for name, _ in run(workflow, *args, mocks=mocks).calls].count("fetch")


@pytest.mark.parametrize(
    ("how", "attempts"), [("step", 2), ("compensation", 2), ("own", 1), ("name", 1)]
)
def test_it_limits_each_attempt(how, attempts):
    """A step's own timeout replaces it, and a call by name does not get it."""
    assert attempts_of(trip, how) == attempts


def test_it_limits_a_task():
    """A task has no step on which to state one."""
    assert attempts_of(fetch.task) == 2


def test_a_shorter_deadline_is_no_slip():
    """Only the step's own timeout can have been swapped with it."""
    with slips.capture() as found:
        Compute("fetch", fetch).deadline("1s")
    assert not found


@pytest.mark.parametrize("limit", [30, "0s"])
def test_it_is_a_positive_duration(limit):
    """A number has no unit."""
    with pytest.raises(UsageError):
        activity(timeout=limit)(print)


def test_an_attribute_of_a_subclass_is_no_limit():
    """A program may have used that name before `@activity` took the option."""
    fetch = Activity("fetch", str)
    fetch.timeout = 30
    assert Compute("page", fetch).options.within is None
