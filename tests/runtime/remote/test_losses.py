"""What becomes of a remote step when its worker, its owner or the link between them fails or stops."""

import asyncio
from collections import Counter
from datetime import timedelta
from random import Random

import pytest

from raftoral import Queue, UsageError, activity, current_attempt, remember
from raftoral.owner import interruptions
from raftoral.replay.history import ActivityEnded, AttemptClaimed
from tests.harness.runs.virtual_stage import LockstepThreads
from tests.runtime.pods import eventually
from tests.runtime.remote.losses import always
from tests.runtime.remote.rig import app, cluster, in_virtual_time, now

ONE = Queue("one", concurrency=1)


@pytest.mark.long
@in_virtual_time
async def test_a_silent_worker_stops_its_steps_before_they_start_elsewhere(tmp_path):
    """That takes at most 16 s and uses no retry. An `at_most_once` step is held instead."""
    async with cluster(tmp_path) as site:
        first = await site.worker(site.work("v"))
        await site.start_work("r", 20)
        await site.start_work("once", 20, "once")
        await site.worker(site.work("w"))
        first.loses, lost_at = always, now()
        await eventually(lambda: "w" in site.running, 16)
        assert site.running == ["w"]
        assert now() - lost_at > 10
        name, message = await site.held("once")
        assert (name, interruptions.WORKER_LOST in message) == ("Interrupted", True)
        assert (await site.client.wait("r")).result == "w"
        assert len(site.started) == 3


@in_virtual_time
async def test_an_interruption_does_not_hide_the_loss_of_an_owner(tmp_path):
    """Each attempt has its own number."""
    numbers = []

    @activity("work", idempotent=True)
    async def work() -> None:
        numbers.append(current_attempt().attempt)
        await asyncio.sleep(100)

    async with cluster(tmp_path, stop_grace=timedelta(0)) as site:
        first = await site.worker(work)
        await site.client.start("one", "work", [], id="r")
        await eventually(lambda: numbers)
        await first.stop(0)
        await site.worker(work)
        await eventually(lambda: len(numbers) == 2)
        await site.stop(0)
        await site.add(0, registry=app())
        await eventually(lambda: len(numbers) == 3)
    assert numbers == [1, 2, 3]


@pytest.mark.long
@in_virtual_time
async def test_five_lost_workers_in_a_row_park_a_run(tmp_path):
    """Workers that stop between them neither count nor reset the count."""
    async with cluster(tmp_path, takeover_after=timedelta(0)) as site:
        await site.offer(site.work("w"))
        await site.client.start("one", "work", [100], id="r")
        for is_killed in [True] * 4 + [False] * 6 + [True]:
            worker = await site.worker(site.work("w", idempotent=True))
            await eventually(lambda: site.running, 16)
            worker.kill() if is_killed else await worker.stop(0)
            await eventually(lambda: not site.running, 1)
        view = await site.client.reaches("r", "parked", 16)
        assert "interrupted 5 times in a row: its worker was lost" in view.reason


@pytest.mark.long
@in_virtual_time
async def test_lost_messages_repeat_nothing(tmp_path):
    """Nor does an outage that is shorter than the lease."""
    async with cluster(tmp_path) as site:
        random = Random(1)
        workers = [await site.worker(site.work(name), slots=3) for name in "vw"]
        runs = [await site.client.start("one", "work", [n % 2], "once") for n in range(30)]
        for loses, seconds in (always, 6), (lambda *_: random.random() < 0.2, 0):
            for each in workers:
                each.loses = loses
            await asyncio.sleep(seconds)
        assert {await each.result() for each in runs} == {"v", "w"}
        assert Counter(each[0] for each in site.started) == {each.id: 1 for each in runs}
        assert site.most <= 6


@in_virtual_time
async def test_a_job_that_arrives_after_its_lease_does_not_start(tmp_path):
    """The worker is frozen between the owner's response and its own timer."""
    async with cluster(tmp_path) as site:
        worker = await site.worker(site.work("w"))
        (link,) = worker.taker.links.values()

        def freeze(kind, is_response):
            if kind == "exchange" and is_response:
                link._until = now()

        worker.loses = freeze
        await site.client.start("one", "work", [], "once", id="r")
        assert (await site.held("r"))[0] == "Interrupted"
        assert site.started == []


@pytest.mark.long
@in_virtual_time
async def test_a_killed_owners_port_ends_its_session(tmp_path):
    """The worker does not wait for the lease."""
    async with cluster(tmp_path, 3) as site:
        await site.worker(site.work("w"))
        await site.start_work("r", 100, "once")
        await site.stop(await site.owner("r"))
        await eventually(lambda: not site.running, 1)
        assert (await site.held("r"))[0] == "Interrupted"


@in_virtual_time
async def test_a_step_that_waits_for_its_turn_survives_a_crash(tmp_path):
    """It is claimed only after its turn."""
    async with cluster(tmp_path) as site:
        await site.worker(site.work("w"), slots=1)
        await site.start_work("running", 100, "once")
        await site.client.start("one", "work", [], "once", id="waiting")
        await asyncio.sleep(1)
        assert await site.events("waiting") == []
        await site.stop(0)
        await site.add(0, registry=app())
        assert (await site.held("running"))[0] == "Interrupted"
        assert (await site.client.wait("waiting")).result == "w"
        assert [*map(type, await site.events("waiting"))][:2] == [AttemptClaimed, ActivityEnded]


@pytest.mark.long
@in_virtual_time
async def test_a_thread_outlives_its_owner_and_keeps_its_slot(tmp_path):
    """It sees `cancelled`, and its result is discarded."""
    threads, seen = LockstepThreads(asyncio.get_running_loop()), []

    def block() -> int:
        me = current_attempt()
        seen.append(me.attempt)
        threads.sleep(10)
        seen.append((me.attempt, me.cancelled))
        return me.attempt

    async with cluster(tmp_path) as site:
        worker = await site.worker(activity("block")(block), site.work("w"), slots=2)
        worker.taker.attempts.threads.pools = threads
        await site.client.start("one", "block", [], id="r")
        await eventually(lambda: seen)
        await site.stop(0)
        await site.add(0, registry=app())
        await site.client.run("one", "work", [])
        assert seen == [1, 2, (1, True)]
        assert (await site.client.wait("r")).result == 2


def in_parts(done, seconds, **options):
    """Return an activity with four parts, which it records in ``done``."""

    async def page(number):
        await asyncio.sleep(seconds)
        done.append(number)

    async def work() -> list:
        for number in range(4):
            current_attempt().heartbeat(number)
            await remember(f"page-{number}", page, number)
        return [current_attempt().attempt, current_attempt().last_heartbeat]

    return activity("parts", **options)(work)


@in_virtual_time
async def test_a_stopping_owner_ends_a_step_after_its_part_and_cuts_others_at_its_grace(tmp_path):
    """Both resume after the restart."""
    async with cluster(tmp_path, stop_grace=timedelta(seconds=8)) as site:
        done = []
        await site.worker(in_parts(done, 2, retry=True), site.work("w", idempotent=True))
        await site.start_work("long", 12)
        await site.client.start("one", "parts", [], id="r")
        await asyncio.sleep(3)
        stopping = asyncio.create_task(site.engines[0].wind_down())
        await asyncio.sleep(3)
        assert (done, site.demand()) == ([0, 1], 1)
        await stopping
        assert site.running == []
        await site.stop(0)
        await site.add(0, registry=app())
        assert (await site.client.wait("r")).result == [2, 1]
        assert done == [0, 1, 2, 3]
        assert (await site.client.wait("long")).result == "w"


@pytest.mark.long
@in_virtual_time
async def test_a_draining_worker_takes_nothing_and_finishes_what_fits_its_grace(tmp_path):
    """The rest restarts at once, from its parts and its last heartbeat."""
    async with cluster(tmp_path) as site:
        done = []
        first = await site.worker(site.work("v"), in_parts(done, 1.45, idempotent=True))
        await site.start_work("short", 2)
        await site.client.start("one", "parts", [], id="long")
        await asyncio.sleep(0.05)
        stopping = asyncio.create_task(first.stop(3))
        await site.client.start("one", "work", [], id="new")
        await stopping
        assert site.sessions() == []
        await site.worker(site.work("w"), in_parts(done, 0, idempotent=True))
        views = [
            await site.client.reaches(each, "completed", 1) for each in ("short", "new", "long")
        ]
        assert [each.result for each in views] == ["v", "w", [2, 2]]
        assert done == [0, 1, 2, 3]


@in_virtual_time
async def test_the_steps_of_a_draining_worker_occupy_no_slot_of_its_successor(tmp_path):
    """So a rolling deploy does not pause the work."""
    async with cluster(tmp_path) as site:
        first = await site.worker(site.work("v"), slots=1)
        await site.start_work("old", 5)
        first.taker.stop_taking()
        await site.worker(site.work("w"), slots=1)
        await site.start_work("new", 5)
        assert site.running == ["v", "w"]


@pytest.mark.long
@in_virtual_time
async def test_a_stopping_node_finishes_the_steps_that_it_has_taken(tmp_path):
    """Although it does not own their runs."""

    def registry(site, pod):
        return app(site.work("c", remote=True)) if pod == 2 else app()

    async with cluster(tmp_path, 3, registry) as site:
        await site.start_work("r", 3, "once")
        assert await site.owner("r") != 2
        await site.engines[2].wind_down()
        await site.stop(2)
        assert (await site.client.wait("r")).result == "c"


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True])
@in_virtual_time
async def test_a_permit_outlasts_the_lease_of_a_silent_worker(tmp_path, restarts):
    """Also if its owner restarts meanwhile."""
    async with cluster(tmp_path) as site:
        first = await site.worker(site.work("v", queue=ONE))
        await site.start_work("r", 100, "once")
        await site.worker(site.work("w", queue=ONE))
        await site.client.start("one", "work", [], id="next")
        first.loses = always
        if restarts:
            await site.stop(0)
            await site.add(0, registry=app())
        assert (await site.client.wait("next")).result == "w"
        assert site.most == 1


@pytest.mark.long
@in_virtual_time
async def test_a_lease_never_outlasts_its_permit(tmp_path):
    """The owner is cut off from its group, and later from its worker. The next owner gets the permit."""
    async with cluster(tmp_path, 3) as site:
        first = await site.worker(site.work("v", queue=ONE))
        await site.start_work("r", 100)
        first.entry = owner = await site.owner("r")
        second = await site.worker(site.work("w", queue=ONE))
        second.entry = (owner + 1) % 3
        for other in {0, 1, 2} - {owner}:
            site.network.cut(owner + 1, other + 1)
        await asyncio.sleep(9)
        assert site.running == ["v"]
        first.loses = always
        await eventually(lambda: "v" not in site.running, 3.1)
        await eventually(lambda: "w" in site.running, 10)
        assert site.most == 1


@in_virtual_time
async def test_one_request_that_is_always_refused_does_not_stop_a_worker(tmp_path, caplog):
    """Its session ends with the cause in the log, although the waits succeed."""

    @activity("large")
    async def large() -> str:
        return "x" * 10_000

    async def firewall(owner, kind, data, wait_s):
        if len(data) > 8192:
            raise UsageError("HTTP 403")
        return await worker._call(owner, kind, data, wait_s)

    async with cluster(tmp_path) as site:
        worker = await site.worker(site.work("w"), large)
        worker.taker.call = firewall
        await site.client.start("one", "large", [])
        await asyncio.sleep(1)
        assert await site.client.run("one", "work", [], timeout=20) == "w"
    assert "Check the limits of proxies and firewalls. The last error: HTTP 403" in caplog.text
