"""The helpers of `test_group_times.py` that other tests use too."""

import asyncio
from datetime import timedelta

from raftoral import (
    Callback,
    Compute,
    Flow,
    Now,
    Queue,
    ReceiveSignal,
    Sleep,
    SleepUntil,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from raftoral.values import millis_since_epoch

ATTEMPTS = []


@activity("times.slow")
async def slow(seconds: int) -> None:
    """Take some time."""
    ATTEMPTS.append(current_attempt().run_id)
    await asyncio.sleep(seconds)


@activity("times.flaky")
async def flaky() -> None:
    """Fail at the first attempt."""
    if current_attempt().attempt == 1:
        raise ConnectionError


@activity("times.limited", queue=Queue("limited", rate=1, per="30s"))
async def limited() -> None:
    """Do nothing, once in 30 s."""


@durable
def waits(kind: str) -> Flow[int]:
    """Wait for 30 s in some way, and return the date."""
    try:
        if kind == "sleep":
            yield from Sleep("30s")
        elif kind == "until":
            yield from SleepUntil((yield from Now()) + timedelta(seconds=30))
        elif kind == "signal":
            yield from ReceiveSignal("never").timeout("30s")
        elif kind == "deadline":
            yield from Compute("slow", slow, 1_000).deadline("30s").best_effort()
        elif kind == "once":
            yield from Compute("slow", slow, 30).at_most_once()
        elif kind == "retry":
            yield from Compute("flaky", flaky).retry(2, first="30s")
        elif kind == "rate":
            yield from Compute("first", limited)
            yield from Compute("second", limited)
        elif kind == "callback":
            yield from (yield from Callback("reply").timeout("30s")).wait()
        elif kind == "beat":
            yield from (yield from Callback("reply").heartbeat("30s")).wait()
    except WorkflowFailed:
        pass
    return millis_since_epoch((yield from Now()))


async def codes(node):
    """Return the codes of the warnings and errors of `doctor`."""
    return [each.code for each in (await node.status()).warnings if each.severity != "note"]
