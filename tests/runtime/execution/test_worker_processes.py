"""The life of a worker process: its imports, its death, and the programs that it starts."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager
from importlib import import_module
from pathlib import Path

import pytest

from raftoral import Node, settings
from raftoral.codec import unpack
from raftoral.errors import UsageError
from raftoral.registry.app import Registry
from raftoral.replay.activity.context import ActivityContext, Pulse
from raftoral.replay.effects import Activity, Compute
from raftoral.runtime.execution.activities import processes, runners
from raftoral.runtime.execution.activities.attempt import CANCELLED
from raftoral.runtime.execution.activities.attempts import Attempts
from tests.runtime.execution import spawning
from tests.waiting import is_alive, until, until_async

GATED = """
import os, time
from pathlib import Path

if os.getpid() != {node}:
    Path({folder!r}, "importing").write_text(str(os.getpid()))
    while not Path({folder!r}, "go").exists():
        time.sleep(0.005)

def pid():
    Path({folder!r}, "called").touch()
    return os.getpid()
"""


class Call:
    """An attempt in a worker process, with what `Attempts` has reported about it."""

    def __init__(self, attempts, function, *args, timeout=None, on_exit=lambda: None):
        effect = Compute("step", Activity("work", function, process=True), *args)
        context = ActivityContext("r", 0, "step", 1, 1, None, None, Pulse(attempts.clock))
        self.items = []
        context.pulse.sink = lambda _, data: self.items.append(unpack(data))
        loop = asyncio.get_running_loop()
        self.outcome, self.exited, self.started = (loop.create_future() for _ in range(3))
        self.attempt = attempts.start(
            effect.timeout(timeout) if timeout else effect,
            context,
            lambda ended: self.outcome.set_result(ended[0][1]),
            None,
            on_exit=lambda: self.exited.set_result(on_exit()),
            on_start=lambda: self.started.set_result(None),
        )


@asynccontextmanager
async def pool(size=1, **options):
    """Yield the `Attempts` of a node with that many workers."""
    attempts = Attempts(Registry(), asyncio.get_running_loop(), 1, size, **options)
    try:
        async with asyncio.timeout(60):
            yield attempts
    finally:
        attempts.close()
        await asyncio.sleep(0)


def noted(file):
    """Return the process ids in a file."""
    return [int(each) for each in file.read_text().split()]


def alive(file):
    """Return the processes in a file that still run."""
    return [pid for pid in noted(file) if is_alive(pid)]


@pytest.fixture
def gated(tmp_path, monkeypatch):
    """Return a function whose module a worker imports only once the file `go` exists."""
    name = f"gated_{tmp_path.name}"
    (tmp_path / f"{name}.py").write_text(GATED.format(node=os.getpid(), folder=str(tmp_path)))
    monkeypatch.syspath_prepend(tmp_path)
    yield import_module(name).pid
    del sys.modules[name]


@pytest.mark.long
def test_programs_end_with_a_cancelled_or_dead_worker_before_its_exit_is_reported(tmp_path):
    """So a permit returns only when they are gone."""
    first, second = tmp_path / "first", tmp_path / "second"

    async def main():
        async with pool() as attempts:
            call = Call(
                attempts, spawning.convert, str(first), "wait", on_exit=lambda: alive(first)
            )
            await until_async(first.exists)
            assert len(alive(first)) == 2
            call.attempt.cancel()
            assert await call.exited == []

            call = Call(attempts, spawning.convert, str(second), "die")
            assert (await call.outcome).value[0] == "ProcessDied"
            assert unpack(call.attempt.context.pulse.details) == "last"
            assert alive(second) == []

    asyncio.run(main())


@pytest.mark.long
def test_programs_outlive_a_normal_return_until_the_worker_retires(tmp_path, monkeypatch):
    """An activity may keep a server for its next calls."""
    first, second = tmp_path / "first", tmp_path / "second"

    async def main():
        async with pool() as attempts:
            worker = await Call(attempts, spawning.convert, str(first), "return").outcome
            assert len(alive(first)) == 2
            monkeypatch.setattr(processes, "IDLE_S", 0)
            assert await Call(attempts, spawning.convert, str(second), "return").outcome == worker
            await until_async(lambda: not alive(first) and not alive(second))

    asyncio.run(main())


@pytest.mark.long
def test_a_death_is_noticed_while_a_fork_keeps_the_connection_open(tmp_path):
    """The exit code is reported."""
    file = tmp_path / "fork"

    async def main():
        async with pool() as attempts:
            failure = (await Call(attempts, spawning.fork_and_die, str(file)).outcome).value
            assert failure[:2] == ["ProcessDied", "the process of the activity ended with code 7"]
            assert alive(file), "a program in its own session is not tracked"

    try:
        asyncio.run(main())
    finally:
        os.kill(*noted(file), signal.SIGKILL)


NODE = """
import asyncio, os, sys, time
from tests.runtime.execution.test_worker_processes import Call, Path, pool, spawning, until_async

async def main():
    async with pool() as attempts:
        Call(attempts, spawning.convert, sys.argv[1], "hold the GIL")
        await until_async(Path(sys.argv[1]).exists)
        if not os.fork():
            sys.stdin.read()  # A fork of the node must not keep its workers alive.
        os._exit(0)

asyncio.run(main())
"""


@pytest.mark.long
def test_a_worker_that_holds_the_gil_and_its_programs_end_when_the_node_dies(tmp_path):
    """The worker itself cannot notice that."""
    file = tmp_path / "pids"
    command = [sys.executable, "-c", NODE, str(file)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, cwd=Path(__file__).parents[3]) as node:
        assert node.wait(60) == 0
        until(lambda: not alive(file))


@pytest.mark.long
def test_imports_count_towards_no_limit_and_survive_a_cancellation(tmp_path, gated):
    """An attempt that is stopped before its start never runs."""

    async def main():
        async with pool() as attempts:
            stopped = Call(attempts, gated, timeout="1ms")
            await until_async((tmp_path / "importing").exists)
            await asyncio.sleep(0.01)  # Ten times the limit.
            assert not stopped.outcome.done()
            assert not stopped.started.done()
            stopped.attempt.stop(cut=True)
            assert await stopped.outcome == CANCELLED
            await stopped.exited

            waiting = Call(attempts, gated)
            waiting.attempt.stop(cut=True)
            assert await waiting.outcome == CANCELLED
            assert not (tmp_path / "called").exists()

            call = Call(attempts, gated)
            (tmp_path / "go").touch()
            assert [(await call.outcome).value] == noted(tmp_path / "importing")
            await call.started

    asyncio.run(main())


@pytest.mark.long
def test_an_import_that_hangs_is_refused_and_one_that_dies_is_named(tmp_path, gated, monkeypatch):
    """Neither looks like a failure of the function."""
    importing = tmp_path / "importing"

    async def main():
        async with pool() as attempts:
            call = Call(attempts, gated)
            await until_async(lambda: importing.exists() and noted(importing))
            os.kill(*noted(importing), signal.SIGKILL)
            message = (await call.outcome).value[1]
            assert message.endswith(f"by signal 9 while it imported {gated.__module__}")

            await Call(attempts, spawning.pid).outcome
            monkeypatch.setattr(processes, "IMPORT_TIMEOUT_S", 0.05)
            call = Call(attempts, gated)
            assert await call.outcome is None
            assert f"importing {gated.__module__} took longer than" in call.attempt.refusal.reason
            assert not call.attempt.refusal.ran

    asyncio.run(main())


@pytest.mark.long
def test_a_worker_that_cannot_be_started_fails_only_its_attempt(monkeypatch):
    """The pool starts another one for the next attempt."""

    async def main():
        async with pool() as attempts:
            command = "raftoral.runtime.execution.activities.processes.python_command"
            with monkeypatch.context() as patched:
                patched.setattr(command, lambda *_: ["/nonexistent"])
                assert (await Call(attempts, spawning.pid).outcome).value[0] == "FileNotFoundError"
                patched.setattr(command, lambda *_: ["false"])
                assert (await Call(attempts, spawning.pid).outcome).value[0] == "ProcessDied"
            assert (await Call(attempts, spawning.pid).outcome).ok

    asyncio.run(main())


@pytest.mark.long
def test_the_size_of_the_pool_is_a_setting(tmp_path, monkeypatch):
    """A third call waits until one of two workers is free."""
    monkeypatch.setenv("RAFTORAL_ACTIVITY_PROCESSES", "2")
    size = Node(**settings()).config.activity_processes
    with pytest.raises(UsageError, match="--activity-processes must be a whole number, 1 or more"):
        Node(data=":memory:", activity_processes=0)
    files = [tmp_path / name for name in "ab"]

    async def main():
        async with pool(size) as attempts:
            calls = [Call(attempts, spawning.convert, str(file), "wait") for file in files]
            third = Call(attempts, spawning.pid)
            await until_async(lambda: all(file.exists() for file in files))
            assert not third.started.done()
            calls[0].attempt.cancel()
            assert (await third.outcome).ok

    asyncio.run(main())


@pytest.mark.long
@pytest.mark.parametrize("then", ["fail", "return"])
def test_programs_end_with_a_call_that_fails_or_heeds_its_cancellation(tmp_path, then):
    """They are gone before its permit returns. A worker without programs survives a failure."""
    file = tmp_path / "programs"

    async def main():
        async with pool() as attempts:
            worker = await Call(attempts, spawning.pid).outcome
            assert not (await Call(attempts, spawning.fail).outcome).ok
            call = Call(
                attempts, spawning.convert_and_stop, str(file), then, on_exit=lambda: alive(file)
            )
            await until_async(file.exists)
            assert noted(file)[0] == worker.value
            if then == "return":
                call.attempt.stop(cut=False)
            assert (await call.outcome).ok == (then == "return")
            assert await call.exited == []

    asyncio.run(main())


@pytest.mark.long
def test_a_late_heartbeat_does_not_reach_the_next_call():
    """The attempt that has ended is cancelled, as in a thread."""

    async def main():
        async with pool() as attempts:
            await Call(attempts, spawning.keep_attempt).outcome
            call = Call(attempts, spawning.beat_for_earlier_attempt)
            assert (await call.outcome).value is True
            assert call.attempt.context.pulse.details == b""

    asyncio.run(main())


@pytest.mark.long
def test_a_fork_that_outlives_its_attempt_reports_nothing_for_the_next():
    """It still has the worker's connection."""

    async def main():
        async with pool() as attempts:
            await Call(attempts, spawning.keep_fork).outcome
            call = Call(attempts, spawning.report_beside_earlier_fork)
            assert (await call.outcome).ok
            assert (call.items, unpack(call.attempt.context.pulse.details)) == (["own"], "own")

    asyncio.run(main())


@pytest.mark.long
def test_forks_emit_at_the_same_time():
    """Their messages do not interleave."""

    async def main():
        async with pool() as attempts:
            call = Call(attempts, spawning.emit_from_forks)
            assert (await call.outcome).ok
            assert sorted(call.items) == [each * 60_000 for each in sorted("abc" * 20)]

    asyncio.run(main())


@pytest.mark.long
def test_a_pool_that_does_not_fork_is_told_how_to():
    """Python's default method gives its processes no attempt."""

    async def main():
        async with pool() as attempts:
            outcome = await Call(attempts, spawning.errors_in_default_pool).outcome
            assert outcome.ok, outcome.value
            assert repr(outcome.value).count('get_context("fork")') == 2

    asyncio.run(main())


@pytest.mark.long
def test_a_worker_survives_sigint_but_its_programs_do_not():
    """A recorder is usually ended that way."""

    async def main():
        async with pool() as attempts:
            assert (
                await Call(attempts, spawning.interrupt_program).outcome
            ).value == -signal.SIGINT

    asyncio.run(main())


@pytest.mark.long
def test_sigterm_to_a_worker_alone_fails_its_attempt(tmp_path, monkeypatch):
    """Its node does not stop within the grace."""
    monkeypatch.setattr(runners, "TERMINATED_S", 0)
    file = tmp_path / "worker"

    async def main():
        async with pool() as attempts:
            call = Call(attempts, spawning.work_until_go, str(file))
            await until_async(file.exists)
            os.kill(*noted(file), signal.SIGTERM)
            assert (await call.outcome).value[0] == "ProcessDied"

    asyncio.run(main())


SPAWNING_SCRIPT = """
import multiprocessing
from concurrent.futures import ProcessPoolExecutor

def square(x):
    return x * x

def squares():
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return [*pool.map(square, [2, 3])]

assert __name__ != "__main__"
"""


@pytest.mark.long
def test_an_activity_in_the_nodes_script_can_spawn_processes(tmp_path, monkeypatch):
    """They find the script's functions."""
    script = tmp_path / "app.py"
    script.write_text(SPAWNING_SCRIPT)
    location = "__main__", str(script), "squares"
    monkeypatch.setattr(runners, "location_of", lambda _function: location)

    async def main():
        async with pool() as attempts:
            assert (await Call(attempts, spawning.pid).outcome).value == [4, 9]

    asyncio.run(main())


@pytest.mark.long
def test_an_activity_process_is_replaced_after_its_calls_and_loses_no_output(monkeypatch, capfd):
    """Failed calls count, and waiting calls go to the next process."""
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    monkeypatch.setenv("RAFTORAL_ACTIVITY_PROCESS_MAX_CALLS", "2")
    limit = Node(**settings()).config.activity_process_max_calls
    with pytest.raises(UsageError, match="--activity-process-max-calls must be a whole number"):
        Node(data=":memory:", activity_process_max_calls=0)

    async def main():
        async with pool(process_max_calls=limit) as attempts:
            calls = [Call(attempts, spawning.print_pid, n == 1) for n in range(5)]
            assert [(await each.outcome).ok for each in calls] == [n != 1 for n in range(5)]

    asyncio.run(main())
    pids = capfd.readouterr().out.split()
    assert [*map(pids.index, pids)] == [0, 0, 2, 2, 4]
