"""An orderly restart puts only the steps in doubt whose attempts it interrupts."""

import asyncio

import pytest

from raftoral import (
    Compute,
    Parallel,
    Queue,
    Registry,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from raftoral.machines.runs import owners
from tests.harness.runs.virtual_stage import VirtualStage

pytestmark = [pytest.mark.long]


@activity("charge", retry=True)
async def charge(hangs: bool) -> None:
    """Never reach the service, or else never get its first response."""
    if hangs and current_attempt().attempt == 1:
        await asyncio.sleep(3600)
    raise ConnectionRefusedError


def pay_or_fall_back(name, *, hangs=False, queued=False):
    """Return the name of the error that reaches the code."""
    step = Compute(name, charge, hangs).deadline("90s")
    try:
        yield from step.queue("slow") if queued else step
    except WorkflowFailed as failure:
        return failure.name


@durable
def pay(how: str):
    """Make one charge, or two at once."""
    if how == "both":
        yield from Parallel(None, pay_or_fall_back("refused"), pay_or_fall_back("lost", hangs=True))
    return (yield from pay_or_fall_back("charge", hangs=how == "hangs", queued=how == "queued"))


def restarted(*runs, after_s=15.0, crash=False):
    """Restart a node during these runs. Return the result of each, or else its steps that are held in doubt."""
    stage, seen = VirtualStage(), {}
    registry = Registry(
        workflows=[pay], activities=[charge], queues=[Queue("slow", rate=1, per="1m")]
    )

    async def main():
        await stage.start(registry, data="a disk in memory", stop_grace=1)
        for run in runs:
            await stage.node.start(pay, run, id=run)
        await asyncio.sleep(after_s)
        if "paused" in runs:
            await stage.node.pause("paused")
            await asyncio.sleep(15)
        await stage.stop(crash=crash)
        await asyncio.sleep(25)
        await stage.start(registry, data="a disk in memory", stop_grace=1)
        if "paused" in runs:
            await stage.node.resume("paused")
        await asyncio.sleep(75)
        for run in runs:
            view = await stage.node.show(run)
            seen[run] = view.result or [
                each.path.rpartition("/")[2] for each in view.holds if each.in_doubt
            ]

    assert stage.run(main()) == []
    return seen


@pytest.mark.parametrize("after_s", [0.1, 15])
def test_a_step_between_two_attempts_is_not_in_doubt(after_s):
    """Its next attempt may be about to start, or be overdue in a queue or a pause."""
    for runs in ("refused", "queued"), ("paused",):
        assert restarted(*runs, after_s=after_s) == dict.fromkeys(runs, "DeadlineExceeded")


def test_an_interrupted_attempt_stays_in_doubt():
    """That does not spread to another run, or to a branch whose next attempt was far off."""
    assert restarted("hangs", "refused", "both") == {
        "hangs": ["charge"],
        "refused": "DeadlineExceeded",
        "both": ["lost"],
    }


def test_a_crash_proves_nothing():
    """The next attempt was due before the node came back."""
    assert restarted("refused", crash=True) == {"refused": ["charge"]}


def test_a_stop_with_too_many_interruptions_records_none(monkeypatch):
    """All of the group's runs then count as interrupted."""
    monkeypatch.setattr(owners, "INTERRUPTED_MAX", -1)
    assert sorted(restarted("both")["both"]) == ["lost", "refused"]
