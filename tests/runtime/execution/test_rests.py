"""A version rests after a long call, and then works as before."""

import asyncio
import gc
import sys
import time
from functools import partial

import pytest

from raftoral import Flow, Sleep, durable
from raftoral.runtime.execution.driver.executor import Executor
from raftoral.runtime.execution.replays import gc_pauses, guard
from raftoral.runtime.execution.replays.accounts import SLICE_S, Account
from raftoral.runtime.execution.replays.watchdog import Watchdog
from tests.runtime.executors import cluster, registry, replays, run

KEY = guard.RUN, "w", 1


@durable
def w() -> Flow[None]:
    """Record one event."""
    yield from Sleep("14d")


@pytest.fixture
def _ten_runs_a_slice(monkeypatch):
    load = Executor._load_run

    def slowly(executor, run_id):
        executor._loop._now += SLICE_S / 10
        return load(executor, run_id)

    monkeypatch.setattr(Executor, "_load_run", slowly)


@pytest.mark.in_ci("100-True")
@pytest.mark.sampled
@pytest.mark.parametrize(("count", "is_tripped"), [(100, False), (100, True), (1_500, False)])
@pytest.mark.usefixtures("_ten_runs_a_slice")
@run
async def test_runs_that_waited_for_a_rest_share_log_entries(count, is_tripped):
    """Only those of the first slice get an entry each."""
    async with cluster(registry(w)) as made:
        (member,) = made.members
        member.guard.charge(KEY, 10)
        if is_tripped:
            member.guard.on_aborted(KEY)
        for number in range(count):
            made.start(f"r{number}", w)
        before = len(made.log)
        await asyncio.sleep(5)
        assert {made.find(f"r{number}").length for number in range(count)} == {2}
        assert len(made.log) - before < count / 4


@pytest.mark.long
@pytest.mark.usefixtures("_ten_runs_a_slice")
@run
async def test_a_new_run_passes_a_backlog_that_has_rested():
    """The backlog of a restart does not become a queue of events."""
    async with cluster(registry(w)) as made:
        (member,) = made.members
        for number in range(200):
            made.start(f"r{number}", w)
        await asyncio.sleep(1)
        member.guard.charge(KEY, 10)
        with replays() as replayed:
            member.restart(made)
            made.publish(member)
            await made.until(lambda: replayed)
            made.start("new", w)
            await made.until(lambda: len(replayed) == 201)
        assert replayed.index("new") < 100


@run
async def test_no_call_is_released_while_calls_are_long():
    """The newest and the oldest take turns."""
    account, made, released = Account(asyncio.get_running_loop().time, alternates=True), [], []
    account.rest(1)
    for number in range(4):
        account.enqueue(
            number, lambda n=number: (made.append(n), account.rest(1)), lambda: released.append(1)
        )
    await asyncio.sleep(10)
    assert (made, released) == ([3, 0, 2, 1], [])


@pytest.mark.parametrize("is_collection", [True, False])
@run
async def test_a_collection_is_charged_to_no_workflow(is_collection, monkeypatch):
    """The same pause in the code itself starts a rest."""
    monkeypatch.setattr(gc_pauses, "seconds_since", lambda since: is_collection and since == 7)
    made, times = guard.Guard(Watchdog(10, uses_threads=True)), [7]
    made.clock = made.cpu_clock = lambda: times[-1]
    made.run(KEY, lambda: times.append(8), is_final=True)
    assert made.is_resting(KEY) != is_collection


@pytest.mark.parametrize(("cpu_s", "rests"), [(0.001, False), (0.5, True)])
@run
async def test_only_cpu_time_is_charged(cpu_s, rests):
    """A call that has waited for a processor is not slow code."""
    made, times = guard.Guard(Watchdog(10, uses_threads=True)), [(time.monotonic(), 0)]
    made.clock, made.cpu_clock = lambda: times[-1][0], lambda: times[-1][1]
    made.run(KEY, lambda: times.append((times[0][0] + 1, cpu_s)), is_final=True)
    assert made.is_resting(KEY) == rests


@pytest.mark.parametrize(
    ("blocks", "calls", "rests"), [(1, 10, True), (1, 1, False), (0, 10, False)]
)
@run
async def test_calls_that_keep_blocking_are_charged(blocks, calls, rests):
    """One may be a pause of the process, and many that never block show only a busy host."""
    made, now = guard.Guard(Watchdog(10, uses_threads=True)), [time.monotonic(), 0]
    made.clock, made.cpu_clock, made.count_waits = lambda: now[0], lambda: 0, lambda: now[1]

    def call():
        now[:] = now[0] + 0.05, now[1] + blocks

    for _ in range(calls):
        made.run(KEY, call, is_final=True)
    assert made.is_resting(KEY) == rests


@run
async def test_a_long_call_does_not_queue_the_whole_backlog_again():
    """A call is queued a few times, however many others wait."""
    loop = asyncio.get_running_loop()
    account, queued, made = Account(loop.time, alternates=True), [], []

    def call(number):
        if account.is_resting:
            queued.append(number)
            later = partial(loop.call_soon, call, number)
            account.enqueue(number, later, later)
        else:
            made.append(number)
            if len(made) % 10 == 0:
                account.rest(0.001)

    for number in range(1_000):
        call(number)
    await asyncio.sleep(10)
    assert sorted(made) == [*range(1_000)]
    assert len(queued) < 10 * 1_000
    assert not account.is_needed


def test_collections_are_timed_without_running_python_code(monkeypatch):
    """A signal handler would run in such code, and its exception would be lost."""
    monkeypatch.setattr(gc, "callbacks", [])
    gc_pauses.watch()
    gc_pauses.watch()
    (callback,), events, started = gc.callbacks, [], time.monotonic()
    gc.disable()
    sys.setprofile(lambda _frame, event, _: events.append(event))
    callback("start", {})
    time.sleep(0.02)
    callback("stop", {})
    sys.setprofile(None)
    gc.enable()
    assert "call" not in events
    assert 0.01 < gc_pauses.seconds_since(started) <= time.monotonic() - started
    assert gc_pauses.seconds_since(time.monotonic() + 60) == 0
