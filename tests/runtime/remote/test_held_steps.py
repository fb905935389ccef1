"""Held steps on workers."""

import pytest

from raftoral import Compute, activity, current_attempt, durable
from tests.runtime.control.hold_flows import state
from tests.runtime.remote.rig import app, cluster, in_virtual_time


@durable
def pay(once: bool):
    """Take one remote step."""
    step = Compute("s", "work", 20).raises(LookupError)
    return (yield from step.at_most_once() if once else step)


class Response(Exception):
    """An SDK's error."""

    def __init__(self, status_code):
        self.status_code = status_code


@pytest.mark.long
@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (Response(429), "paid"),
        (Response(503), "in doubt"),
        (Response(401), "held"),
        (KeyError(), "failed"),
    ],
)
@in_virtual_time
async def test_a_workers_error_has_the_same_effect(tmp_path, error, expected):
    """Its kind is sent with it."""

    @activity("work", retry=True)
    async def work(_seconds: int) -> str:
        if current_attempt().attempt == 1:
            raise error
        return "paid"

    async with cluster(tmp_path, registry=lambda *_: app(workflows=[pay])) as site:
        await site.worker(work)
        await site.client.start(pay, False, id="r")
        assert await state(site.client, after=3) == expected


@in_virtual_time
async def test_a_lost_worker_holds_an_at_most_once_step(tmp_path):
    """A verdict needs no worker."""
    async with cluster(tmp_path, registry=lambda *_: app(workflows=[pay])) as site:
        worker = await site.worker(site.work("w"))
        await site.client.start(pay, True, id="r")
        assert await state(site.client) == "running"
        worker.kill()
        assert await state(site.client, after=20) == "in doubt"
        await site.client.resolve("r", "s", "done", result="by hand")
        assert (await state(site.client), len(site.started)) == ("by hand", 1)


@in_virtual_time
async def test_a_built_in_without_a_signature_is_executed(tmp_path):
    """Its arguments are readable, although no annotation says how."""
    async with cluster(tmp_path, registry=lambda *_: app(workflows=[pay])) as site:
        await site.worker(activity("work")(int))
        await site.client.start(pay, False, id="r")
        assert await state(site.client, after=3) == 20
