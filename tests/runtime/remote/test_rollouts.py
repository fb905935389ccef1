"""Pools whose workers are replaced, differ in their code, or have scaled to zero."""

import asyncio
import re
from collections import Counter

import pytest

from raftoral import activity, current_attempt, remember
from tests.runtime.execution import computing
from tests.runtime.remote.losses import always
from tests.runtime.remote.placement import WRITE_AND_READ, beside, importing, on_disk
from tests.runtime.remote.rig import app, cluster, in_virtual_time, now
from tests.runtime.remote.unreadable_arguments import Parcel
from tests.runtime.remote.visibility import clients


async def demand(site):
    """Return the metric for autoscaling, summed over the nodes."""
    found = Counter()
    for client in clients(site):
        page = await client.metrics()
        for name, value in re.findall(r'remote_steps\{activity="(.*)"\} (.*)', page):
            found[name] += float(value)
    return +found


@pytest.mark.long
@in_virtual_time
async def test_a_draining_worker_delivers_its_result_after_an_outage(tmp_path, caplog):
    """Then it stops at once."""
    async with cluster(tmp_path) as site:
        worker = await site.worker(site.work("w"))
        await site.start_work("r", 1, "once")
        worker.loses, stopping = always, asyncio.create_task(worker.stop(60))
        await asyncio.sleep(7)
        worker.loses = lambda *_: False
        await asyncio.wait_for(stopping, 1)
        assert (await site.client.wait("r")).result == "w"
    assert "acknowledged" not in caplog.text


@pytest.mark.sampled
@pytest.mark.parametrize(("grace_s", "limit_s"), [(2, 6), (60, 13)])
@in_virtual_time
async def test_a_result_that_cannot_be_delivered_is_logged(tmp_path, caplog, grace_s, limit_s):
    """The grace and the lease each bound the wait."""
    async with cluster(tmp_path) as site:
        worker = await site.worker(site.work("w"))
        await site.client.run("one", "work", [], id="delivered")
        await site.start_work("r", 1)
        worker.loses, started = always, now()
        await worker.stop(grace_s)
        assert now() - started < limit_s
    assert re.findall(r"run (\w+), step s: its attempt has finished", caplog.text) == ["r"]


def reading(kind, calls):
    """Return an activity that reads a part as ``kind``. Its first attempt hangs, and its second adds a part."""

    def part() -> kind:
        return "text"

    async def work() -> object:
        calls.append(kind)
        if is_later := current_attempt().attempt > 1:
            await remember("added", lambda: calls.append("added"))
        found = await remember("part", part)
        await asyncio.sleep(0 if is_later else 100)
        return found

    return activity("work", idempotent=True)(work)


@pytest.mark.parametrize("has_reader", [True, False])
@in_virtual_time
async def test_each_worker_is_tried_once_for_an_unreadable_part(tmp_path, has_reader):
    """The step waits for a busy one. Only the last refusal parks the run, and no part is repeated."""
    async with cluster(tmp_path) as site:
        calls = []
        first = await site.worker(reading(str, []))
        await site.client.start("one", "work", [], id="r")
        await asyncio.sleep(0.1)
        for _ in range(6):
            await site.worker(reading(Parcel, calls))
        if has_reader:
            await site.worker(reading(str, calls), site.work("w", "other"), slots=1)
            await site.client.start("one", "other", [5])
            await asyncio.sleep(0.1)
        await first.stop(0)
        view = await site.client.reaches("r", "completed" if has_reader else "parked", 10)
        assert calls == [Parcel, "added", *[Parcel] * 5, *[str] * has_reader]
        if not has_reader:
            assert re.search(r"stored part.* on worker u\d+; .* worker starts", view.reason)
            assert await demand(site) == {"work": 1}


@in_virtual_time
async def test_a_worker_that_cannot_import_an_activity_passes_the_attempt_on(tmp_path):
    """Even with `at_most_once`, and nothing is recorded."""
    refused, name = [], computing.part.name

    def refuse(job):
        refused.append(job)
        job.refused("cannot be imported")
        job.on_exit()

    async with cluster(tmp_path) as site:
        pool = (await site.worker(computing.part)).taker.attempts.processes.pool
        pool.run, pool.cancel = refuse, lambda _job: None
        await site.worker(site.work("w", name), slots=1)
        runs = [site.client.run("one", name, [], "once", id=each) for each in "abcd"]
        assert await asyncio.gather(*runs) == ["w"] * 4
        assert [len(await site.events(each)) for each in "abcd"] == [3] * 4
        assert refused


@pytest.mark.long
@in_virtual_time
async def test_runs_that_are_parked_for_a_new_worker_count_as_demand(tmp_path):
    """For a new parameter, and for a new activity: by name, imported, and in `.rwf`."""

    async def newer(seconds: int, note: str = "") -> str:
        return note

    async with cluster(tmp_path, 2, lambda *_: app(workflows=[importing])) as site:
        await site.offer(site.work("old"))
        await site.client.deploy(WRITE_AND_READ)
        calls = *[("one", "work", [0, "new"])] * 2, ("one", "named", []), ("importing",), ("both",)
        ids = [(await site.client.start(*each)).id for each in calls]
        views = [await site.client.reaches(each, "parked") for each in ids]
        assert "resumes when a worker" in views[0].reason
        assert await demand(site) == {"work": 2, "named": 1, "imported": 1, "write": 1, "read": 1}
        added = site.work("w", "named"), site.work("w", "imported"), *on_disk("w")
        await site.worker(activity("work")(newer), *added)
        for each in ids:
            await site.client.reaches(each, "completed")
        assert await demand(site) == {}


@in_virtual_time
async def test_an_offer_that_arrives_before_the_run_has_parked_continues_it(tmp_path):
    """A run parks only when its other steps have ended."""

    async def slow() -> str:
        return await asyncio.sleep(3, "slow")

    async def older(required: int) -> None:
        raise AssertionError

    registry = app(activity("work")(slow), workflows=[beside])
    async with cluster(tmp_path, 1, lambda *_: registry) as site:
        await site.worker(activity("absent")(older))
        await site.client.start("beside", id="r")
        await asyncio.sleep(1)
        await site.worker(site.work("w", "absent"))
        assert [*(await site.client.reaches("r", "completed", 5)).result] == ["w", "slow"]


@in_virtual_time
async def test_the_error_for_large_details_names_the_heartbeat(tmp_path):
    """Their limit is lower than that of other values."""

    async def work() -> None:
        current_attempt().heartbeat(bytes(17_000))

    async with cluster(tmp_path, 1, lambda *_: app(activity("work")(work))) as site:
        await site.client.start("one", "work", [], id="r")
        assert re.match(r"LimitExceeded: a heartbeat's .* 16,384", ": ".join(await site.held("r")))
