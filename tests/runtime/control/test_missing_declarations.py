"""A held step names the declaration that it lacks, and continues by itself once a release adds that."""

import asyncio
import logging

import pytest

from raftoral import Compute, activity, current_attempt, durable
from raftoral.replay.history import StepResolved
from tests.runtime.control.hold_flows import state
from tests.runtime.remote.rig import app, cluster, in_virtual_time

CASES = pytest.mark.parametrize(
    ("error", "declared", "lacks", "after"),
    [
        (ConnectionRefusedError, {"retry": True}, "`retry=True`", "paid"),
        (ConnectionRefusedError, {"idempotent": True}, "`retry=True`", "paid"),
        (TimeoutError, {"idempotent": True}, "`idempotent=True`", "paid"),
        (TimeoutError, {"retry": True}, "`idempotent=True`", "in doubt"),
        (ConnectionRefusedError, {}, "`retry=True`", "in doubt"),
    ],
)


def flaky(error, *, reads_key=True, **declared):
    """Return an activity whose first three attempts fail."""

    @activity("work", **declared)
    async def work() -> str:
        assert not reads_key or current_attempt().idempotency_key
        if current_attempt().attempt <= 3:
            raise error
        return "paid"

    return work


async def hold_cause(site):
    """Start a run, and return why its step is held."""
    await site.client.start("one", "work", [], id="r")
    assert await state(site.client, after=3) == "in doubt"
    [attempt] = (await site.client.show("r")).attempts
    assert not attempt.repeatable
    return attempt.hold_cause


@CASES
@in_virtual_time
async def test_a_release_of_the_node_continues_the_step(tmp_path, error, declared, lacks, after):
    """Only a declaration that covers the error does."""
    async with cluster(tmp_path, registry=lambda *_: app(flaky(error))) as site:
        assert lacks in await hold_cause(site)
        await asyncio.sleep(120)  # The run is evicted, and marked as idle.
        await site.stop(0)
        await site.add(0, registry=app(flaky(error, **declared)))
        assert await state(site.client, after=10) == after
        verdicts = [each.by for each in await site.events("r") if isinstance(each, StepResolved)]
        assert verdicts == ["raftoral"] * (after == "paid")


@CASES
@in_virtual_time
async def test_so_does_one_of_all_workers(tmp_path, error, declared, lacks, after):
    """A worker without the declaration could get the next attempt."""
    async with cluster(tmp_path, registry=lambda *_: app()) as site:
        old = await site.worker(flaky(error))
        assert lacks in await hold_cause(site)
        await site.worker(flaky(error, **declared))
        assert await state(site.client, after=120) == "in doubt"
        await old.stop()
        assert await state(site.client, after=10) == after


@in_virtual_time
async def test_a_release_that_begins_to_read_the_key_leaves_the_step_held(tmp_path):
    """The service has never seen that key, so it would do the work again."""
    keyless = app(flaky(TimeoutError, reads_key=False))
    async with cluster(tmp_path, registry=lambda *_: keyless) as site:
        assert "helps only later steps" in await hold_cause(site)
        await site.stop(0)
        await site.add(0, registry=app(flaky(TimeoutError, idempotent=True)))
        assert await state(site.client, after=10) == "in doubt"


@durable
def patient():
    """Wait a minute between attempts."""
    return (yield from Compute("s", "work").retry(9, first="1m"))


@in_virtual_time
async def test_a_step_that_is_cancelled_between_attempts_is_not_called_held(tmp_path, caplog):
    """Its run ends, and lists it."""
    work = flaky(TimeoutError, idempotent=True)
    async with cluster(tmp_path, registry=lambda *_: app(work, workflows=[patient])) as site:
        await site.client.start(patient, id="r")
        await asyncio.sleep(1)
        await site.client.cancel("r")
        await asyncio.sleep(1)
        view = await site.client.show("r")
    assert (view.status, view.held, [each.ended for each in view.holds]) == (
        "cancelled",
        "",
        [True],
    )
    [message] = [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]
    assert "step `s` ends in doubt after TimeoutError" in message
