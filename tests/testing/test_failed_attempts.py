"""The caller of a run sees the attempts of the activity that failed it."""

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    Flow,
    Parallel,
    Registry,
    Saga,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.testing import run


@activity("ship", raises=ConnectionRefusedError)
def ship() -> None:
    """Fail in the same way each time."""
    raise ConnectionRefusedError("the carrier is down")


@activity("book")
def book() -> None:
    """Succeed."""


def plain() -> Flow[None]:
    """End with the step's failure."""
    yield from Compute("last", ship).retry(3)


def after_a_caught_one() -> Flow[None]:
    """Recover from an equal failure with more attempts."""
    try:
        yield from Compute("first", ship).retry(5)
    except WorkflowFailed:
        yield from Compute("other", book)
    yield from plain()


def concurrent() -> Flow[None]:
    """Cancel a branch that has made fewer attempts."""
    slow = Compute("slow", ship).retry(9, first="1h", longest="1h")
    yield from Parallel("both", slow, Compute("fast", ship).retry(3))


def bookings() -> Flow[None]:
    """Book several times, then fail."""
    for number in range(3):
        yield from Compute(f"book-{number}", book).compensate(book)
    yield from plain()


def compensated() -> Flow[None]:
    """Record compensations after the failure."""
    yield from Saga(bookings())


def replaced() -> Flow[None]:
    """Raise another failure of the same name."""
    try:
        yield from plain()
    except WorkflowFailed as failure:
        raise WorkflowFailed(failure.name, "try tomorrow") from None


@durable
def child() -> Flow[None]:
    """Fail by a step."""
    yield from plain()


def of_a_child() -> Flow[None]:
    """End with a child's failure."""
    yield from CallWorkflow("child", child)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "attempts"),
    [
        (plain, 3),
        (after_a_caught_one, 3),
        (concurrent, 3),
        (compensated, 3),
        (replaced, 0),
        (of_a_child, 0),
    ],
)
def test_the_caller_sees_the_attempts_that_the_workflow_saw(body, attempts):
    """Only the step whose failure ended the run counts."""
    seen = []

    @durable
    def order() -> Flow[None]:
        try:
            yield from body()
        except WorkflowFailed as failure:
            seen.append(failure.attempts)
            raise

    with pytest.raises(WorkflowFailed, match="ConnectionRefusedError") as raised:
        _ = run(order, real=True, registry=Registry(workflows=[child])).result
    assert {raised.value.attempts, *seen} == {attempts}
