"""Activities with large results cannot outrun a slow log, so a stop stores what has finished."""

import asyncio
import re
import threading
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from raftoral import (
    Callback,
    CallWorkflow,
    Compute,
    Flow,
    ForEach,
    Node,
    Now,
    Parallel,
    Queue,
    Race,
    ReceiveSignal,
    Registry,
    Sleep,
    SleepUntil,
    activity,
    durable,
)
from raftoral.groups.host import Host
from raftoral.interface import explanations
from raftoral.runtime.execution.activities import runners
from raftoral.runtime.execution.driver import urgency
from raftoral.runtime.execution.threads import Threads
from raftoral.storage.disk_space import MIB, DiskSpace
from tests.runtime.remote.rig import in_virtual_time
from tests.runtime.virtual_node import virtual_node

pytestmark = pytest.mark.long

SIZE = 300_000
WAITING = "waiting for a write of earlier results"
FINISHED = []
MAY_CONTINUE = threading.Event()
WIDE = Queue("wide", concurrency=100)


@activity("scan")
async def scan(page: int, seconds: float = 0.01) -> bytes:
    await asyncio.sleep(seconds)
    FINISHED.append(page)
    return bytes(SIZE)


@activity("queued_scan", queue=Queue("scanners", concurrency=3))
async def queued_scan(page: int) -> bytes:
    return await scan.function(page)


@activity("threaded_scan")
def threaded_scan(page: int) -> bytes:
    if page != 0:
        MAY_CONTINUE.wait()
    FINISHED.append(page)
    return bytes(2_000_000)


@activity("count")
async def count(seconds: float = 0) -> int:
    await asyncio.sleep(seconds)
    return 1


@durable
def single(page: int, seconds: float = 0.01) -> Flow[int]:
    return len((yield from Compute("scan", scan, page, seconds).timeout(f"{int(seconds) + 1}s")))


@durable
def urgent(page: int, deadline: str) -> Flow[int]:
    return len((yield from Compute("scan", scan, page, 0.5).deadline(deadline)))


@durable
def limited(page: int, limit: str = "") -> Flow[str]:
    step = Compute("scan", scan, page, 0.5).best_effort()
    if limit in ("sleep", "signal"):
        # raftoral: allow RPY27 because either outcome will do
        timer = Sleep("3s") if limit == "sleep" else ReceiveSignal("stop").timeout("3s")
        return (yield from Race("race", scanned=step, late=timer)).name
    yield from step.queue(WIDE, priority=1 if limit == "priority" else 5)
    return "scanned"


def await_callback(callback):
    return (yield from (yield from callback).wait())


def sleep_until_soon():
    yield from SleepUntil((yield from Now()) + timedelta(seconds=3))


def sleep_after_signal():
    yield from ReceiveSignal("go")
    yield from Sleep("3s")


RIVALS = {
    "callback": lambda: await_callback(Callback().timeout("3s")),
    "heartbeat": lambda: await_callback(Callback().heartbeat("3s")),
    "nested race": lambda: Race("inner", stop=ReceiveSignal("stop"), late=Sleep("3s")),
    "nested group": lambda: Parallel("inner", first=Sleep("3s"), second=Sleep("3s")),
    "deadline": lambda: Compute("count", count, 60).deadline("3s").best_effort(),
    "date": sleep_until_soon,
    "later sleep": sleep_after_signal,
}


@durable
def contested(page: int, limit: str = "") -> Flow[str]:
    step = Compute("scan", scan, page, 0.5).best_effort()
    if limit in RIVALS:
        return (yield from Race("race", scanned=step, late=RIVALS[limit]())).name
    if limit == "open callback":
        yield from Callback().timeout("3s")
    if limit == "enough":
        yield from ForEach("any", [0, 1], lambda n: Sleep("3s") if n else step).enough(1)
    else:
        yield from step
    return "scanned"


@durable
def crowd(pages: int) -> Flow[str]:
    steps = {f"p{page}": Compute("scan", scan, page, 60).best_effort() for page in range(pages)}
    return (yield from Race("race", **steps)).name


@durable
def parent(page: int, _limit: str) -> Flow[str]:
    return (yield from CallWorkflow("child", limited, page))


@durable
def queued(page: int) -> Flow[int]:
    return len((yield from Compute("scan", queued_scan, page)))


@durable
def book(pages: int, in_threads: bool = False) -> Flow[int]:
    def step(page):
        if in_threads:
            return Compute("scan", threaded_scan, page).at_most_once()
        return Compute("scan", queued_scan, page)

    return len((yield from ForEach("pages", [*range(pages)], step, limit=pages)))


@durable
def small() -> Flow[int]:
    return (yield from Compute("count", count))


REGISTRY = Registry(
    workflows=[single, urgent, limited, contested, crowd, parent, queued, book, small],
    activities=[scan, queued_scan, threaded_scan, count],
    queues=[WIDE],
)


@pytest.fixture(autouse=True)
def _reset():
    FINISHED.clear()
    MAY_CONTINUE.clear()
    yield
    MAY_CONTINUE.set()


@asynccontextmanager
async def slow_node(registry=REGISTRY):
    """Run a node whose disk is always behind, so that it stores one large result a second."""
    async with virtual_node(registry) as node:
        node.engine.host._pacer._is_disk_behind = lambda: True
        yield node


def stored(node):
    return sum(node.engine.counters.steps.values())


async def whereabouts(node, run_id):
    return [*map(explanations.whereabouts, (await node.show(run_id)).attempts)]


@pytest.mark.parametrize("shape", ["queue", "fan-out", "arrivals"])
@in_virtual_time
async def test_a_stop_stores_every_finished_result(shape, caplog):
    async with slow_node() as node:
        if shape == "fan-out":
            await node.start(book, 30)
        for page in range(0 if shape == "fan-out" else 30):
            await node.start(queued if shape == "queue" else single, page)
            await asyncio.sleep(0.02)
        await asyncio.sleep(4)
        await node.engine.wind_down()
        assert 4 <= stored(node) == len(FINISHED) < 15
        assert not any(each.interrupted_runs() for each in node.engine.executors.values())
    assert "stops before" not in caplog.text


@in_virtual_time
async def test_a_stop_outlasts_its_grace_for_a_burst(caplog):
    """All attempts have started before the first result shows their size."""
    async with slow_node() as node:
        for page in range(15):
            await node.start(single, page, 2, id=f"r{page}")
        await asyncio.sleep(2.5)
        stopping = asyncio.create_task(node.engine.wind_down())
        await asyncio.sleep(8)
        unstored = 15 - stored(node)
        await stopping
        assert stored(node) == 15
        assert not any(each.interrupted_runs() for each in node.engine.executors.values())
    named = re.findall(r"run r\d+, step scan is finished but not stored", caplog.text)
    assert len(named) == unstored > 0
    assert "stops before" not in caplog.text


@pytest.mark.parametrize("has_own_activity", [False, True])
@in_virtual_time
async def test_a_step_with_its_own_activity_passes_a_batch(has_own_activity):
    """It meets a deadline that the batch's queue would make it miss, and its parent's timer does not fire."""

    @durable
    def item(page: int) -> Flow[int]:
        if page < 0 and has_own_activity:
            return (yield from Compute("count", count).deadline("5s"))
        return len((yield from Compute("scan", queued_scan, page)))

    @durable
    def hurried() -> Flow[str]:
        return (
            yield from Race(
                "race", child=CallWorkflow("item", item, -1).best_effort(), late=Sleep("5s")
            )
        ).name

    registry = Registry(workflows=[item, hurried], activities=[queued_scan, count])
    async with slow_node(registry) as node:
        for page in range(15):
            await node.start(item, page)
        await asyncio.sleep(1)
        assert await node.run(hurried) == ("child" if has_own_activity else "late")


@in_virtual_time
async def test_waiting_attempts_run_once_or_are_cancelled_and_others_pass():
    """The wait counts towards no timeout, and attempts that take long still overlap."""
    async with slow_node() as node:
        runs = [await node.start(single, page, 0.5) for page in range(6)]
        await asyncio.sleep(1)
        runs += [await node.start(single, page, 0.5 if page < 8 else 20) for page in range(6, 12)]
        await node.start(single, 99, id="cancelled")
        async with asyncio.timeout(0.5):
            assert await node.run(small) == 1
        assert await whereabouts(node, "cancelled") == [WAITING]
        await node.cancel("cancelled")
        async with asyncio.timeout(40):
            assert [await each.result() for each in runs] == [SIZE] * 12
        assert sorted(FINISHED) == [*range(12)]
        await asyncio.sleep(3)
        assert not node.engine._attempts.throttle.producers


@in_virtual_time
async def test_a_near_deadline_and_another_workflow_pass_the_waiting_attempts():
    async with slow_node() as node:
        for page in range(8):
            await node.start(urgent, page, "1h")
        await asyncio.sleep(1)
        await node.start(urgent, 97, "1h", id="patient")
        run = await node.start(urgent, 98, "2s")
        await node.start(single, 99)
        await asyncio.sleep(1)
        assert FINISHED[8:] == [99, 98]
        assert await whereabouts(node, "patient") == [WAITING]
        assert await run.result() == SIZE
        assert FINISHED.count(98) == 1


@pytest.mark.parametrize(
    "limit", ["cancel_after", "sleep", "signal", "priority", "run's priority", "parent"]
)
@in_virtual_time
async def test_an_urgent_attempt_passes_the_waiting_ones(limit):
    options = {
        "cancel_after": {"cancel_after": "3s"},
        "parent": {"cancel_after": "1m"},
        "run's priority": {"queue": "wide", "priority": 1},
    }
    async with slow_node() as node:
        for page in range(6):
            await node.start(limited, page)
        await asyncio.sleep(1)
        for page in range(6, 20):
            await node.start(limited, page)
        await asyncio.sleep(0.2)
        flow = parent if limit == "parent" else limited
        run = await node.start_run(flow, [99, limit], **options.get(limit, {}))
        assert await run.result() == "scanned"
        assert FINISHED.index(99) < 9


@pytest.mark.parametrize("limit", [*RIVALS, "open callback", "enough"])
@in_virtual_time
async def test_any_timer_of_its_run_limits_the_wait_of_an_attempt(limit):
    async with slow_node() as node:
        for page in range(6):
            await node.start(contested, page)
        await asyncio.sleep(1)
        for page in range(6, 20):
            await node.start(contested, page)
        await node.start(contested, 98, id="patient")
        run = await node.start(contested, 99, limit)
        await asyncio.sleep(0.1)
        if limit == "later sleep":
            assert await whereabouts(node, run.id) == [WAITING]
            await node.signal(run.id, "go")
        await asyncio.sleep(0.8)
        assert 99 in FINISHED
        assert await whereabouts(node, "patient") == [WAITING]
        assert await run.result() == "scanned"


@in_virtual_time
async def test_the_timers_of_a_run_are_read_once_for_all_its_waiting_attempts(monkeypatch):
    read, due_of = [], urgency._due_of

    def counting(wait, now):
        read.append(wait)
        return due_of(wait, now)

    monkeypatch.setattr(urgency, "_due_of", counting)
    async with slow_node() as node:
        for _ in range(6):
            await node.start(crowd, 1)
        await asyncio.sleep(60.5)
        assert not read
        run = await node.start(crowd, 500)
        await asyncio.sleep(1)
        assert WAITING in await whereabouts(node, run.id)
        assert 500 <= len(read) <= 1_000


@in_virtual_time
async def test_a_burst_during_one_write_waits_only_for_a_moment():
    """Its attempts take long, so their results would show their size too late."""
    async with slow_node() as node:
        await node.start(single, 99)
        await asyncio.sleep(0.1)
        for page in range(40):
            await node.start(single, page, 20, id=f"r{page}")
        assert await whereabouts(node, "r39") == [WAITING]
        await asyncio.sleep(24)
        assert len(FINISHED) == 41


@in_virtual_time
async def test_a_stored_result_delays_nothing():
    async with slow_node() as node:
        await node.run(single, 99)
        for page in range(10):
            await node.start(single, page, 2)
        await asyncio.sleep(2.2)
        assert len(FINISHED) == 11


@in_virtual_time
async def test_the_results_of_terminated_runs_delay_nothing():
    async with slow_node() as node:
        for page in range(6):
            await node.start(single, page, 0.5, id=f"r{page}")
        await asyncio.sleep(0.8)
        await node.start(single, 99)
        for page in range(6):
            await node.terminate(f"r{page}")
        await asyncio.sleep(0.2)
        assert 99 in FINISHED


@in_virtual_time
async def test_large_results_leave_the_last_space_of_a_disk_to_small_ones():
    async with virtual_node(REGISTRY) as node:
        run = await node.start(single, 0, 0.5)
        other = await node.start_run(small, delay="1s")
        reports = node.engine.services.node_reports
        measure = reports._measure
        reports._measure = lambda: measure()._replace(disk=DiskSpace(20 * MIB, 200 * MIB))
        assert await other.result() == 1
        assert not (await node.show(run.id)).ended
        reports._measure = lambda: measure()._replace(disk=DiskSpace(40 * MIB, 200 * MIB))
        assert await run.result() == SIZE
        assert FINISHED == [0]


def test_attempts_leave_the_queue_of_a_thread_pool_and_still_run_once(monkeypatch):
    propose = Host._propose_entry

    async def stalled(*arguments):
        await asyncio.to_thread(MAY_CONTINUE.wait)
        return await propose(*arguments)

    async def main():
        async with Node(REGISTRY, data=":memory:", groups=1) as node:
            run = await node.start(book, 5, True)
            while not FINISHED or "waiting for a thread" in await whereabouts(node, run.id):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            MAY_CONTINUE.set()
            assert await run.result() == 5

    monkeypatch.setattr(Host, "_propose_entry", stalled)
    monkeypatch.setattr(runners, "Threads", lambda _size, crowded: Threads(1, crowded))
    asyncio.run(asyncio.wait_for(main(), 60))
    assert sorted(FINISHED) == [*range(5)]
