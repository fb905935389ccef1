"""A test enforces the limits that a node enforces: those of time on real activities, and those of queues."""

from __future__ import annotations

import asyncio
import time

import pytest

from raftoral import (
    Compute,
    Flow,
    ForEach,
    Now,
    Queue,
    Race,
    Sleep,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from raftoral.errors import RunHeld
from raftoral.testing import Takes, run


@activity("hang")
async def hang() -> str:
    """Never end."""
    await asyncio.Event().wait()
    return "never"


@activity("poll")
def poll() -> str:
    """Send heartbeats for a moment, then none, until it is cancelled."""
    current_attempt().heartbeat()
    while not current_attempt().cancelled:
        time.sleep(0.005)
    return "late"


@activity("beat")
def beat() -> str:
    """Send heartbeats until it is cancelled."""
    while not current_attempt().cancelled:
        current_attempt().heartbeat()
        time.sleep(0.005)
    return "late"


@activity("quick")
async def quick() -> str:
    """Return at once."""
    return "done"


def outcome(step):
    """Return the result of a real step or the name of its failure, and how long it took in the world."""

    @durable
    def limited() -> Flow[tuple[str, float]]:
        start = yield from Now()
        try:
            result = yield from step
        except WorkflowFailed as failure:
            result = failure.name
        return result, ((yield from Now()) - start).total_seconds()

    return run(limited, real=True).result


@pytest.mark.sampled
@pytest.mark.parametrize("function", [hang, poll])
@pytest.mark.parametrize(
    ("limit", "failure"),
    [("timeout", "Timeout"), ("heartbeat", "HeartbeatTimeout"), ("deadline", "DeadlineExceeded")],
)
def test_a_real_activity_is_cancelled_at_its_limit(function, limit, failure):
    """Its work may be done, so it is held as on a node."""
    with pytest.raises(RunHeld, match=f"held after 1 attempt: {failure}:"):
        outcome(getattr(Compute("step", function), limit)("30ms"))


@pytest.mark.long
def test_heartbeats_keep_a_real_activity_alive():
    """Then its timeout is what ends it."""
    with pytest.raises(RunHeld, match="1 attempt: Timeout: no result within 1s200ms"):
        outcome(Compute("step", beat).heartbeat("1s").timeout("1200ms"))


def test_a_real_activity_within_its_limits_takes_no_time():
    """So tests stay deterministic."""
    assert outcome(Compute("step", quick).timeout("1m").heartbeat("1m")) == ("done", 0)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("queue", "seconds"),
    [
        pytest.param(
            Queue("q", concurrency=2), 30, marks=pytest.mark.warns("has no effect in queue")
        ),
        (Queue("q", per_key=1), 30),
        pytest.param(
            Queue("q", rate=2, per="1m"), 130, marks=pytest.mark.warns("has no effect in queue")
        ),
        ("unknown", 10),
    ],
)
def test_calls_wait_in_their_queue(queue, seconds):
    """Six calls of ten seconds, with two keys that are no step names."""

    def send(number):
        key = ("shop/web", "x" * 500)[number % 2]
        return Compute("send", quick).queue(queue, key=key).timeout("11s").idempotency_key(key)

    @durable
    def queued() -> Flow[float]:
        start = yield from Now()
        yield from ForEach("each", range(6), send)
        return ((yield from Now()) - start).total_seconds()

    assert run(queued, mocks={quick: Takes("10s", "done")}).result == seconds


def test_a_call_that_waits_can_be_cancelled():
    """It is never attempted."""
    step = Compute("send", quick).queue(Queue("closed", concurrency=0)).compensate(quick)

    def racing():
        return (yield from Race("race", step=step, timer=Sleep("1m"))).name

    assert outcome(racing()) == ("timer", 60)
