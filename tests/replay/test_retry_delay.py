"""An exception's ``retry_after`` lengthens the pause before the next attempt."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest

from raftoral import Compute, Registry, Saga, WorkflowFailed, activity, current_attempt, durable
from raftoral.replay.errors.outcomes import outcome_of
from raftoral.replay.history import ActivityEnded, AttemptFailed
from raftoral.testing import InTurn
from raftoral.testing.world import World


class BusyError(Exception):
    """States a delay."""

    def __init__(self, retry_after):
        super().__init__("busy")
        self.retry_after = retry_after


def play(delay, step, failures=1):
    """Return the world after a step that fails at first, and the second at which each attempt started."""
    starts = []

    @activity("work", raises=BusyError)
    def work() -> str:
        starts.append(world.clock)
        if current_attempt().attempt <= failures:
            raise BusyError(delay)
        return "done"

    @durable
    def w():
        return (yield from step(Compute("work", work)))

    world = World(Registry(workflows=[w], activities=[work]), real=True)
    world.start("w")
    world.run()
    return world, [(each - starts[0]) / 1000 for each in starts]


def twice(call):
    """Allow a second attempt after two seconds."""
    return call.retry(2, first="2s")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("delay", "seconds"),
    [
        *[(30, 30), (2.5, 2.5), (Decimal(7), 7), ("120", 120), ("5m", 300)],
        *[(timedelta(hours=1), 3600), (10**400, 86_400), (float("inf"), 86_400), ("30d", 86_400)],
        *[(each, 2) for each in (1, 0, -5, None, True, "", "soon", float("nan"), print)],
        (datetime(2030, 1, 1, tzinfo=UTC), 2),
    ],
    ids=lambda each: f"{each!s:.12}",
)
def test_the_pause_is_the_longer_of_the_request_and_the_policy(delay, seconds):
    """A request counts up to a day, and a value that is no duration is no request."""
    world, starts = play(delay, twice)
    assert (world.result(), starts) == ("done", [0, seconds])


def test_a_delay_adds_no_attempt_and_is_not_stored_in_the_failure():
    """The workflow sees the failure that it would see without a delay."""
    world, starts = play(60, twice, failures=5)
    assert starts == [0, 60]
    first, last = (
        each for each in world.events() if isinstance(each, AttemptFailed | ActivityEnded)
    )
    assert first.error[:3] == last.value[:3] == ["BusyError", "busy", {}]


def test_an_error_that_is_excluded_is_not_retried():
    """The error keeps its class, so the policy's filters apply."""
    _, starts = play(60, lambda call: call.retry(3, never=[BusyError]))
    assert starts == [0]


def test_a_delay_beyond_the_deadline_fails_the_step_at_once():
    """It fails with its own error, as after a backoff that is too long."""
    world, starts = play(3600, lambda call: twice(call).deadline("10m"))
    assert starts == [0]
    with pytest.raises(WorkflowFailed, match="BusyError"):
        world.result()


@pytest.mark.parametrize(("delay", "last"), [(9, "free"), (0, "free"), (None, "hold")])
def test_a_request_to_wait_keeps_the_doubt_about_an_earlier_attempt(delay, last):
    """So the step is held. Once cancelled, the saga asks until the service responds, and then compensates."""

    @durable
    def w():
        yield from Saga(twice(Compute("seat", seat)).raises(BusyError).compensate("free"))

    seat = activity("hold", idempotent=True)(lambda: None)
    hold = InTurn(TimeoutError(), BusyError(delay), BusyError(delay), "12A")
    world = World(Registry.of(w), mocks={"hold": hold, "free": None}, real=True)
    world.start(w)
    world.run()
    assert bool(world.holds()) == (last == "free")
    if world.holds():
        world.cancel("run")
        world.run()
    assert world.attempts_made[-1][0] == last


def test_a_request_to_wait_yields_to_a_lost_response_and_to_a_declared_outcome():
    """Both say more about the attempt."""
    error = BusyError(9)
    error.__cause__ = TimeoutError()
    assert outcome_of(error) == "unknown"
    error.outcome = "failed"
    assert outcome_of(error) == "failed"
