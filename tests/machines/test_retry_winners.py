"""A retry lets no loser overtake a winner that has done its work."""

import pytest

from raftoral import CallWorkflow, Parallel, Race, Saga, Sleep, WorkflowFailed
from tests.machines.retry_safety import (
    Shipping,
    booking,
    bookings,
    either,
    errand,
    errors_of,
    racing,
    step,
)


def in_order(*flows):
    """Execute one flow after the other."""
    for flow in flows:
        yield from flow


def fly():
    """Fail after three seconds, and wait."""
    yield from either(in_order(Sleep("2s"), booking("air")), Sleep("1d"))


GROUPS = {
    "race": lambda other: Race("any", fly(), other),
    "named": lambda other: Race("any", slow=other, fast=fly()),
    "enough": lambda other: Saga(Parallel("any", fly(), other).enough(1)),
    "nested": lambda other: Race("any", Parallel("a", fly()), Parallel("b", other)),
}
WINNERS = {
    "works after the failure": lambda: in_order(Sleep("5s"), booking("road")),
    "works before the failure": lambda: in_order(booking("road"), Sleep("5s")),
    "has a failed child": lambda: either(
        CallWorkflow("kid", errand, ["road", "toll"]).best_effort(), Sleep("5s")
    ),
}


def labelled(flow):
    """Follow a flow with optional steps. If a retry attempts them again, the loser has time to win."""
    yield from flow
    yield from errors_of(bookings("label", "stamp"))


@pytest.mark.sampled
@pytest.mark.parametrize("winner", WINNERS)
@pytest.mark.parametrize("group", GROUPS)
def test_the_failure_of_a_loser_stays(group, winner):
    """The parcel would be shipped twice."""

    def body():
        yield from in_order(GROUPS[group](labelled(WINNERS[winner]())), step("bill"))

    assert Shipping(body, "air toll label bill").retry() == ("completed", "bill")


def test_the_failure_of_a_winner_stays():
    """The loser would start its work meanwhile."""

    def body():
        late = in_order(booking("quote"), Sleep("1500ms"), booking("air"))
        yield from in_order(Race("any", late, labelled(booking("road"))), step("bill"))

    assert Shipping(body, "label bill").retry() == ("completed", "bill")


@pytest.mark.parametrize("has_cause", [True, False])
def test_a_time_limit_around_the_failures_that_ended_the_run_keeps_none(has_cause):
    """One retry is enough, as it is without the race."""

    def deliver():
        if errors := (yield from errors_of(*map(racing, ["road", "label", "bill"]))):
            raise errors[-1] if has_cause else WorkflowFailed("Incomplete")

    def body():
        yield from Race("limit", deliver(), Sleep("1h"))

    assert Shipping(body, "label bill").retry() == ("completed", "label bill")


@pytest.mark.parametrize(
    ("down", "work"),
    [
        ("air label", "label"),
        pytest.param("air road", "air", marks=pytest.mark.warns("was never yielded")),
    ],
)
def test_a_winner_that_failed_continues_if_it_has_done_work(down, work):
    """Otherwise the loser gets another attempt."""

    def body():
        yield from Race("any", fly(), in_order(Sleep("5s"), racing("road", "label")))

    status, done = Shipping(body, down).retry()
    assert (status, done.split()[0]) == ("completed", work)


def test_the_work_of_a_loser_keeps_no_failure():
    """Reminders are no fallback for the payment."""

    def pay():
        yield from Sleep("1500ms")
        try:
            return (yield from booking("pay"))
        except WorkflowFailed:
            return None

    def body():
        if not (yield from Race("any", pay(), in_order(racing("remind"), Sleep("1d")))).value:
            raise WorkflowFailed("Unpaid")

    assert Shipping(body, "pay").retry() == ("completed", "pay")
