"""A stop continues while finished outcomes are being stored, and is not an activity's failure."""

import asyncio
import subprocess
import time
from datetime import timedelta

import pytest

from raftoral import RunParked, activity, remember
from raftoral.replay.history import AttemptFailed
from raftoral.runtime.base import hard_exit
from raftoral.runtime.base.storing import STALLED_S, Storing
from raftoral.runtime.execution.remote.service import FIRST_OFFERS_S
from tests.runtime.pods import eventually
from tests.runtime.remote.rig import app, cluster, in_virtual_time, now

GRACE = timedelta(seconds=2)
COUNT = 8


def fetching(calls, *, as_part=False, idempotent=False):
    """Return an activity whose result fills an exchange. All calls finish 1.5 s after the last one has started."""

    async def page(number: int) -> bytes:
        calls.append(number)
        await eventually(lambda: len(calls) >= COUNT)
        await asyncio.sleep(1.5)
        return bytes(200_000)

    async def fetch(number: int) -> bytes:
        return await (remember("page", page, number) if as_part else page(number))

    return activity("fetch", idempotent=idempotent)(fetch)


def slow_down(worker):
    """Let each large request of a worker take a second."""
    call = worker.taker.call

    async def slowly(owner, kind, data, wait_s):
        await asyncio.sleep(len(data) > 100_000)
        return await call(owner, kind, data, wait_s)

    worker.taker.call = slowly


async def start_burst(site, calls):
    for number in range(COUNT):
        await site.client.start("one", "fetch", [number], id=f"r{number}")
    await eventually(lambda: len(calls) == COUNT)


async def assert_nothing_repeats(site, calls):
    for number in range(COUNT):
        await site.client.reaches(f"r{number}", "completed")
    assert len(calls) == COUNT


async def seconds_of(work):
    started_at = now()
    await work
    return now() - started_at


@pytest.mark.long
@pytest.mark.parametrize("as_part", [False, True])
@pytest.mark.parametrize("stops", ["worker", "owner", "node", "one of three"])
@in_virtual_time
async def test_a_burst_is_stored_after_the_grace(tmp_path, caplog, stops, as_part):
    calls = []
    # The grace ends while the activity waits for its part, and only a declaration lets it continue from there.
    fetch = fetching(calls, as_part=as_part, idempotent=as_part)
    is_remote = stops in ("worker", "owner")
    registry = app() if is_remote else app(fetch)
    nodes = 3 if stops == "one of three" else 1
    async with cluster(tmp_path, nodes, lambda *_: registry, stop_grace=GRACE) as site:
        if is_remote:
            slow_down(worker := await site.worker(fetch, slots=COUNT))
        else:
            for each in site.engines.values():
                each.host._pacer._is_disk_behind = lambda: True
        await start_burst(site, calls)
        if stops == "worker":
            assert await seconds_of(worker.stop(2)) > 4
            await site.worker(fetch)
        else:
            pod = await site.owner("r0")
            assert await seconds_of(site.engines[pod].wind_down()) > 2.5
            await site.stop(pod)
            await site.add(pod, registry=registry)
        await assert_nothing_repeats(site, calls)
    assert ("is finished but not stored" in caplog.text) == (stops != "owner")
    assert "stops before" not in caplog.text


@pytest.mark.long
@in_virtual_time
async def test_a_stop_does_not_wait_without_a_majority(tmp_path, caplog):
    """It names what it drops."""
    async with cluster(tmp_path, 3, lambda site, _: app(site.work("n")), stop_grace=GRACE) as site:
        await site.start_work("r", 1)
        pod = await site.owner("r")
        await site.stop(*({*site.engines} - {pod}))
        assert await seconds_of(site.engines[pod].wind_down()) < 2.7
    assert "run r, step s has finished, but this node stops before" in caplog.text


@in_virtual_time
async def test_a_worker_does_not_wait_for_an_unreachable_owner(tmp_path, caplog):
    """It only tries its last reports, for three seconds."""
    async with cluster(tmp_path) as site:
        worker = await site.worker(site.work("w"))
        await site.start_work("r", 1)
        worker.loses = lambda *_: True
        assert await seconds_of(worker.stop(2)) < 5.1
    assert "run r, step s: its attempt has finished" in caplog.text


@in_virtual_time
async def test_running_code_does_not_prolong_a_stop(tmp_path):
    async with cluster(tmp_path, 1, lambda site, _: app(site.work("n")), stop_grace=GRACE) as site:
        await site.worker(site.work("w", "remote"))
        await site.client.start("one", "remote", [100])
        await site.start_work("r", 100)
        assert await seconds_of(site.engines[0].wind_down()) < 2.2
        assert site.running == []


@pytest.mark.parametrize("progress_s", [0, 12])
@in_virtual_time
async def test_storing_ends_once_it_stalls(progress_s, monkeypatch):
    """The pieces of one large outcome are progress. The process's exit is postponed meanwhile."""
    monkeypatch.setattr(hard_exit, "_not_before", {})
    started_at = now()
    storing = Storing(
        "owner", lambda: [("r", "s")], lambda: int(min(now() - started_at, progress_s))
    )
    assert hard_exit._not_before["owner"] > time.monotonic() + hard_exit.WAIT_S
    assert round(await seconds_of(storing.finish())) == progress_s + STALLED_S
    assert hard_exit._not_before["owner"] <= time.monotonic() + hard_exit.WAIT_S
    storing.close()


@in_virtual_time
async def test_the_exit_waits_while_it_is_postponed(monkeypatch):
    monkeypatch.setattr(hard_exit, "_not_before", {})
    exits = []
    hard_exit.schedule(1, lambda: exits.append(1))
    hard_exit.postpone("owner", 3_600)
    await asyncio.sleep(3)
    assert exits == []
    hard_exit.postpone("owner", 0)
    await eventually(lambda: exits, 0.1)


def converting(calls, error, seconds=1.0):
    """Return an activity whose first call raises ``error`` after some time."""

    async def convert() -> str:
        calls.append(now())
        if len(calls) > 1:
            return "converted"
        await asyncio.sleep(seconds)
        raise error

    return activity("convert")(convert)


def program_error(code, *, is_cause=False):
    error = subprocess.CalledProcessError(code, "convert")
    if is_cause:
        error, cause = ValueError("it was not converted"), error
        error.__cause__ = cause
    return error


@pytest.mark.sampled
@pytest.mark.parametrize("on_worker", [False, True])
@pytest.mark.parametrize(
    ("error", "stop_after_s", "option", "status"),
    [
        (program_error(-15), 1.5, "", "interrupted"),
        (program_error(143, is_cause=True), 0.5, "", "interrupted"),
        (program_error(-15), 0.5, "once", "held"),
        (program_error(-15), 2.2, "", "held"),
        (program_error(1), 0.5, "", "held"),
        (program_error(-9), 0.5, "", "held"),
    ],
)
@in_virtual_time
async def test_only_sigterm_near_a_stop_is_an_interruption(
    tmp_path, error, stop_after_s, option, status, on_worker
):
    convert = converting(calls := [], error)
    registry = app() if on_worker else app(convert)
    async with cluster(tmp_path, 1, lambda *_: registry) as site:
        worker = await site.worker(convert) if on_worker else None
        await site.client.start("one", "convert", [], option, id="r")
        await eventually(lambda: calls)
        await asyncio.sleep(stop_after_s)
        if worker is not None:
            await worker.stop()
            await site.worker(convert)
        else:
            await site.engines[0].wind_down()
            await site.stop(0)
            await site.add(0, registry=registry)
        name = "CalledProcessError" if status == "held" else "Interrupted"
        assert ((await site.held("r"))[0], len(calls)) == (name, 1)


@pytest.mark.sampled
@pytest.mark.parametrize("limit", ["timeout", "deadline"])
@pytest.mark.parametrize("on_worker", [False, True])
@in_virtual_time
async def test_no_limit_replaces_a_failure_that_waits_for_a_stop(tmp_path, limit, on_worker):
    convert = converting(calls := [], program_error(-15), 2.5)
    registry = app() if on_worker else app(convert)
    async with cluster(tmp_path, 1, lambda *_: registry) as site:
        if on_worker:
            await site.worker(convert)
        await site.client.start("one", "convert", [], limit, id="r")
        await eventually(lambda: calls)
        await asyncio.sleep(3.6)
        failed = next(each for each in await site.events("r") if isinstance(each, AttemptFailed))
        assert (failed.error[0], len(calls)) == ("CalledProcessError", 1)


@pytest.mark.long
@pytest.mark.parametrize(
    ("worker_after_s", "timeout", "raises_after_s"),
    [(1, None, None), (60, None, FIRST_OFFERS_S), (60, 2, 2)],
)
@in_virtual_time
async def test_a_new_node_gives_a_waiting_worker_time(
    tmp_path, worker_after_s, timeout, raises_after_s
):
    """A timeout that ends first does not hide why the run is parked."""
    async with cluster(tmp_path, 0) as site:
        await site.add(0, registry=app())
        started_at = now()

        async def connect():
            await asyncio.sleep(worker_after_s)
            await site.worker(site.work("w"))

        connecting = asyncio.create_task(connect())
        run = await site.client.start("one", "work", [])
        if raises_after_s is None:
            assert await run.result(timeout) == "w"
        else:
            with pytest.raises(RunParked):
                await run.result(timeout)
            assert raises_after_s - 1 < now() - started_at < raises_after_s + 0.5
        connecting.cancel()


@pytest.mark.parametrize("is_idempotent", [False, True])
@pytest.mark.parametrize("stops", ["worker", "owner", "one of three"])
@in_virtual_time
async def test_a_stop_waits_for_a_step_that_is_not_safe_to_repeat(tmp_path, stops, is_idempotent):
    """An idempotent one is interrupted after the default grace period."""
    calls = []

    async def export() -> None:
        calls.append("begins")
        await asyncio.sleep(20)
        calls.append("ends")

    slow = activity("export", idempotent=is_idempotent)(export)
    nodes = 3 if stops == "one of three" else 1
    async with cluster(tmp_path, nodes, lambda *_: app(slow) if nodes == 3 else app()) as site:
        worker = None if nodes == 3 else await site.worker(slow)
        await site.client.start("one", "export", [], id="r")
        await eventually(lambda: calls)
        engine = site.engines[await site.owner("r")]
        took = await seconds_of(worker.stop(None) if stops == "worker" else engine.wind_down())
        assert (took > 19, "ends" in calls) == (not is_idempotent, not is_idempotent)
