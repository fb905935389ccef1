"""Attempts that are stopped before they start, and activities that stop early because they see `cancelled`."""

import asyncio
import os
import signal
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from itertools import product

import pytest

from raftoral import Compute, ForEach, Saga, WorkflowFailed, activity, current_attempt, durable
from raftoral.cli.runs.inspecting import _attempt_line
from raftoral.codec import pack
from raftoral.interface.explanations import whereabouts
from raftoral.interface.views import AttemptView
from raftoral.machines.commands import Cancel, Pause, Resume, RetryRun, StartRun
from raftoral.machines.records import runs
from raftoral.replay.display.notation import PYTHON
from raftoral.replay.effects import Activity
from raftoral.replay.errors.failures import outcome_unknown
from raftoral.replay.history import ActivityEnded, AttemptFailed
from raftoral.replay.rules import CURRENT
from raftoral.runtime.base.stop_wait import StopWait
from raftoral.runtime.execution.driver import live_runs
from tests.runtime.execution import spawning
from tests.runtime.executors import cluster, end, events, registry
from tests.runtime.takers import executing, taker_of
from tests.waiting import until_async

POOL_SIZES = {"worker process": 1, "thread": 4}
pools = pytest.mark.parametrize("pool", POOL_SIZES)


def on_real_loop(story):
    """Run a test's coroutine in real time, since its activities block."""
    return asyncio.run(asyncio.wait_for(story(), 120))


def start(made, run_id, **given):
    """Start a run of the workflow `w`."""
    made.do(StartRun(run_id, "w", 1, "m", pack(given), 0, rules=CURRENT.number))


async def ended(made):
    """Return the end of run `r`."""
    await until_async(lambda: not made.find("r").live)
    return end(made, "r")


def results(made):
    """Return the ends of the steps of run `r`."""
    return [each for each in events(made, "r") if isinstance(each, ActivityEnded)]


@asynccontextmanager
async def waiting_step(folder, pool, options=lambda step: step):
    """Yield a cluster in which the step of run `r` waits for a full pool. The file `go` frees the pool."""
    work = Activity("work", spawning.work_until_go, process=pool != "thread")

    @durable
    def w(name: str):
        step = Compute("step", work, str(folder / name))
        return (yield from Saga(options(step) if name == "r" else step))

    async with cluster(registry(w)) as made:
        try:
            for name in map(str, range(POOL_SIZES[pool])):
                start(made, name, name=name)
                await until_async((folder / name).exists)
            start(made, "r", name="r")
            await until_async(lambda: waits_for(made) == pool)
            yield made
        finally:
            (folder / "go").touch()


def waits_for(made):
    """Return what the step of run `r` waits for."""
    return live_runs.waits_for(made.members[0].executor, "r", "step")


@pytest.mark.long
@pools
@pytest.mark.parametrize("once", [False, True])
def test_a_pause_holds_a_step_that_has_not_started(tmp_path, pool, once):
    """It runs after the resume, even if it may be attempted only once."""

    async def story():
        async with waiting_step(tmp_path, pool, lambda s: s.at_most_once() if once else s) as made:
            made.do(Pause("r", ""))
            await until_async(lambda: not waits_for(made))
            (tmp_path / "go").touch()
            start(made, "later", name="later")
            await until_async(lambda: not made.find("later").live)
            assert not (tmp_path / "r").exists()
            made.do(Resume("r"))
            assert (await ended(made)).value == "whole"

    on_real_loop(story)


@pytest.mark.long
@pools
@pytest.mark.parametrize("once", [False, True])
def test_a_cancellation_drops_a_step_with_a_compensation_that_has_not_started(tmp_path, pool, once):
    """Nothing is compensated."""

    def options(step):
        return (step.at_most_once() if once else step).compensate("missing")

    async def story():
        async with waiting_step(tmp_path, pool, options) as made:
            made.do(Cancel("r", ""))
            assert (await ended(made)).status == "cancelled"
            assert [outcome_unknown(each.value) for each in results(made)] == [False]
            assert not (tmp_path / "r").exists()

    on_real_loop(story)


@pools
@pytest.mark.long
def test_a_cancelled_step_is_unknown_only_if_it_had_its_worker_or_thread(
    tmp_path, monkeypatch, pool
):
    """Neither step has a compensation. A thread cannot be killed, so its step waits for the result."""
    monkeypatch.setattr("raftoral.runtime.execution.activities.attempts.GRACE_S", 0.05)

    async def story():
        async with waiting_step(tmp_path, pool) as made:
            made.do(Cancel("r", ""))
            await made.ended("r")
            assert events(made, "r")[-2].outcome == "not_started"
            made.do(Cancel("0", ""))
            if pool == "thread":
                await asyncio.sleep(0.2)
                (tmp_path / "go").touch()
            await made.ended("0")
            last = events(made, "0")[-2]
            assert last.ok if pool == "thread" else last.outcome == "unknown"

    on_real_loop(story)


@pytest.mark.long
@pools
def test_a_step_that_has_not_started_by_its_deadline_had_no_effect(tmp_path, pool):
    """Its outcome is known, so a saga does not attempt it to find out."""

    async def story():
        async with waiting_step(tmp_path, pool, lambda step: step.deadline("1h")) as made:
            made._began -= timedelta(hours=2).total_seconds()
            await until_async(lambda: made.members[0].executor.tick() or not made.find("r").live)
            (failure,) = [each.value for each in results(made)]
            assert (failure[0], outcome_unknown(failure)) == ("DeadlineExceeded", False)

    on_real_loop(story)


@pytest.mark.long
@pools
def test_a_stop_leaves_a_step_that_has_not_started_to_the_next_process(tmp_path, pool):
    """The claim of an `at_most_once` step is released."""

    async def story():
        async with waiting_step(tmp_path, pool, lambda step: step.at_most_once()) as made:
            (member,) = made.members
            member.executor.stop()
            member.executor.tick()
            await until_async(lambda: waits_for(made) != pool)
            (tmp_path / "go").touch()
            await until_async(member.executor.is_free)
            failed = [each.error[0] for each in events(made, "r") if type(each) is AttemptFailed]
            assert (failed, (tmp_path / "r").exists()) == (["NotStarted"], False)
            member.restart(made)
            made.publish(member)
            assert (await ended(made)).value == "whole"

    on_real_loop(story)


@pytest.mark.long
def test_a_retry_keeps_a_handled_unknown_outcome_that_followed_a_withdrawn_attempt(tmp_path):
    """The `at_most_once` step has run in its second attempt, and must not run again."""
    calls = []

    def handled(_step):
        with suppress(WorkflowFailed):
            yield from Compute("step", Activity("work", time_out)).at_most_once().best_effort()
        raise WorkflowFailed("GaveUp")

    def time_out():
        calls.append("time_out")
        raise TimeoutError

    async def story():
        async with waiting_step(tmp_path, "thread", handled) as made:
            made.do(Pause("r", ""))
            await until_async(lambda: not waits_for(made))
            (tmp_path / "go").touch()
            made.do(Resume("r"))
            await ended(made)
            assert [each.attempts for each in results(made)] == [2]
            made.do(RetryRun("r", 0, thorough=True))
            assert ((await ended(made)).status, calls) == ("failed", ["time_out"])

    on_real_loop(story)


def test_show_says_what_a_step_waits_for():
    """It is not running."""
    view = AttemptView("step", "encode", 1, running_ms=3_000, waits_for="worker process")
    assert _attempt_line(view, PYTHON) == "encode: attempt 1, waiting for a worker process for 3s"
    taken = AttemptView("step", "encode", 1, waits_for="worker process", taker="gpu-1")
    assert whereabouts(taken) == "waiting for an activity process on gpu-1"


def assert_held_as_interrupted(made, run_id):
    """Assert that a stop has cut the run's only attempt off, which is not safe to repeat."""
    _, claim, hold = events(made, run_id)
    assert (claim.by_stop, hold.error[0], bool(hold.held)) == (True, "Interrupted", True)


@pytest.mark.long
def test_a_worker_that_gets_sigterm_with_its_node_fails_no_attempt(tmp_path, monkeypatch):
    """It may die before the node starts to stop."""
    monkeypatch.setattr("raftoral.runtime.execution.activities.runners.TERMINATED_S", 3_600)

    async def story():
        async with waiting_step(tmp_path, "worker process") as made:
            (member,) = made.members
            job = executing(member.executor.cached["0"].attempts["step"]).job
            made.do(Pause("r", ""))
            await until_async(lambda: not waits_for(made))
            os.kill(int((tmp_path / "0").read_text()), signal.SIGTERM)
            await until_async(lambda: job.is_terminated)
            member.executor.stop()
            member.executor.tick()
            if taker := taker_of(member.attempts):
                await taker.drain(StopWait(60))
            await until_async(member.executor.is_free)
            assert_held_as_interrupted(made, "0")

    on_real_loop(story)


@activity("nothing")
async def nothing():
    """Compensate nothing."""


async def swallow_cancellation(file, then):
    """Like `spawning.work_until_cancelled`, as a task."""
    if spawning.has_run(file):
        return "whole"
    with suppress(asyncio.CancelledError):
        spawning.note(file, os.getpid())
        await asyncio.Event().wait()
    if then == "raise":
        raise ValueError
    return "truncated"


@asynccontextmanager
async def running_step(folder, where, then, *, undo=False):
    """Yield a cluster, and the results that the code of run `r` receives, once its only step is running."""
    function = swallow_cancellation if where == "task" else spawning.work_until_cancelled
    work, received = Activity("work", function, process=where == "process"), []

    def body():
        step = Compute("step", work, str(folder / "r"), then)
        received.append((yield from (step.compensate(nothing) if undo else step)))
        return received[-1]

    @durable
    def w():
        return (yield from Saga(body()))

    async with cluster(registry(w)) as made:
        start(made, "r")
        await until_async((folder / "r").exists)
        yield made, received


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("where", "undo", "then"),
    [("task", False, "raise"), *product(["thread", "process"], [False, True], ["return", "raise"])],
)
def test_a_step_that_heeds_its_cancellation_is_cancelled_and_a_retry_repeats_it(
    tmp_path, monkeypatch, where, undo, then
):
    """The code still receives what it returned, and a saga compensates that."""
    monkeypatch.setattr("raftoral.runtime.execution.activities.attempts.GRACE_S", 3_600)

    async def story():
        async with running_step(tmp_path, where, then, undo=undo) as (made, received):
            made.do(Cancel("r", ""))
            assert (await ended(made)).status == "cancelled"
            assert received == ["truncated"] * (then == "return")
            assert len(results(made)) == 1 + (undo and then == "return")
            made.do(RetryRun("r", 0, thorough=True))
            assert (await ended(made)).value == "whole"

    on_real_loop(story)


def test_a_task_that_suppresses_its_cancellation_has_finished(tmp_path, monkeypatch):
    """Programs do that in order to complete their work."""
    monkeypatch.setattr("raftoral.runtime.execution.activities.attempts.GRACE_S", 3_600)

    async def story():
        async with running_step(tmp_path, "task", "return") as (made, _):
            made.do(Cancel("r", ""))
            assert (await ended(made)).status == "completed"

    on_real_loop(story)


@pytest.mark.parametrize("where", ["task", "thread"])
def test_a_step_that_returns_because_its_node_stops_is_attempted_again(tmp_path, where):
    """Its result is not recorded."""

    async def story():
        async with running_step(tmp_path, where, "return") as (made, received):
            (member,) = made.members
            member.executor.stop()
            member.attempts.interrupt(*member.executor.attempts_in_flight())
            await until_async(member.executor.is_free)
            assert (received, results(made), made.find("r").status) == ([], [], runs.RUNNING)

    on_real_loop(story)


@pytest.mark.sampled
@pytest.mark.parametrize("shape", ["step", "flow", "nested"])
def test_a_branch_whose_step_stopped_early_is_no_success(tmp_path, monkeypatch, shape):
    """The branch has no further effect at which the cancellation could be raised."""
    monkeypatch.setattr("raftoral.runtime.execution.activities.attempts.GRACE_S", 3_600)
    file = tmp_path / "loser"
    work, name = Activity("work", spawning.work_until_cancelled), str(file)

    @activity("win")
    async def win():
        await until_async(file.exists)
        return "whole"

    def lose(_=None):
        return Compute("step", work, name, "return").best_effort()

    def flow():
        return (yield from ForEach("inner", [0], lose) if shape == "nested" else lose())

    def branch(index):
        return (
            Compute("step", win).best_effort() if index else lose() if shape == "step" else flow()
        )

    @durable
    def w():
        found = yield from ForEach("all", [0, 1], branch).enough(1)
        return [found.values(), [each.status for each in found.outcomes]]

    async def story():
        async with cluster(registry(w)) as made:
            start(made, "r")
            assert (await ended(made)).value == [["whole"], ["cancelled", "done"]]
            assert [each.partial for each in results(made)] == [False, True]

    on_real_loop(story)


def test_a_stop_stores_the_last_heartbeat(tmp_path):
    """That includes one that the activity sends after its own process has interrupted it."""

    @activity("train")
    async def train():
        try:
            (tmp_path / "started").touch()
            await asyncio.Event().wait()
        finally:
            current_attempt().heartbeat("saved")

    @durable
    def w():
        yield from Compute("step", train)

    async def story():
        async with cluster(registry(w)) as made:
            start(made, "r")
            await until_async((tmp_path / "started").exists)
            (member,) = made.members
            member.executor.stop()
            if taker := taker_of(member.attempts):
                await taker.drain(StopWait(0))
            else:
                member.attempts.interrupt(*member.executor.attempts_in_flight())
            await until_async(member.executor.is_free)
            member.executor.load()
            ((wait, _),) = member.executor.attempted_steps("r")
            assert wait.last_heartbeat == "saved"

    on_real_loop(story)


@pytest.mark.long
@pytest.mark.parametrize("in_process", [False, True])
def test_a_program_that_gets_sigterm_with_its_node_fails_no_attempt(monkeypatch, in_process):
    """A thread and an activity process report it before the node starts to stop."""
    for module in ("runners", "attempts"):
        name = f"raftoral.runtime.execution.activities.{module}.PROGRAM_TERMINATED_S"
        monkeypatch.setattr(name, 3_600)
    work = Activity("work", spawning.run_terminated_program, process=in_process)

    @durable
    def w():
        yield from Compute("step", work)

    async def story():
        async with cluster(registry(w)) as made:
            (member,) = made.members
            start(made, "r")
            await until_async(member.executor.attempts_in_flight)
            if taker := taker_of(member.attempts):
                await until_async(lambda: [*taker.jobs()])
            attempt = executing(member.executor.attempts_in_flight()[0])
            await until_async(lambda: attempt.is_terminated)
            member.executor.stop()
            member.executor.tick()
            if taker := taker_of(member.attempts):
                await taker.drain(StopWait(60))
            await until_async(member.executor.is_free)
            assert_held_as_interrupted(made, "r")

    on_real_loop(story)
