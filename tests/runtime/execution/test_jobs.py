"""Jobs in real threads, and their crash notes."""

import asyncio
import sys
import threading
import time

import pytest

from raftoral.runtime.execution.replays.guard import VALIDATOR, Crashing, Guard, TooSlow
from raftoral.runtime.execution.replays.jobs import JobWatchdog
from raftoral.runtime.execution.replays.replay_crashes import CRASHES_MAX, FILE, ReplayCrashes
from raftoral.runtime.execution.replays.watchdog import Watchdog

KEY = (VALIDATOR, "w", 1)
LIMIT_S = 0.02


def with_guard(use, crashes=None):
    """Return the result of awaiting ``use(guard)``."""

    async def main():
        guard = Guard(Watchdog(LIMIT_S, uses_threads=True))
        guard.watchdog.crashes = crashes
        return await use(guard)

    return asyncio.run(main())


def spin(_watchdog):
    """Never end."""
    while True:
        pass


def join_jobs():
    """Wait for the threads of all jobs."""
    for thread in threading.enumerate():
        if thread.name == "raftoral-job":
            thread.join()


def test_a_job_that_computes_is_aborted_and_one_that_waits_is_not():
    """The error names the line."""
    with pytest.raises(TooSlow, match=r"more than 0.02 s at \S+test_jobs.py:\d+"):
        with_guard(lambda guard: guard.run_job(KEY, spin))
    assert with_guard(lambda guard: guard.run_job(KEY, lambda _: time.sleep(4 * LIMIT_S) or 7)) == 7


def test_a_job_that_is_blocked_in_c_is_abandoned(monkeypatch):
    """The account's next job does not wait for its thread."""
    monkeypatch.setattr(JobWatchdog, "blocked_s", 0)
    lock = threading.Lock()

    async def use(guard):
        with pytest.raises(TooSlow):
            await guard.run_job(KEY, lambda _: lock.acquire())
        return await guard.run_job(KEY, lambda _: 7, 60)

    with lock:
        assert with_guard(use) == 7


def test_a_cancelled_job_ends_and_restores_the_switch_interval():
    """That holds even if its thread has hardly started."""
    join_jobs()
    usual = sys.getswitchinterval()

    async def use(guard):
        assert await guard.run_job(KEY, lambda _: sys.getswitchinterval()) < usual
        guard.spawn(guard.run_job(KEY, spin, 1e6))
        await asyncio.sleep(0)
        guard.close()

    with_guard(use)
    join_jobs()
    assert sys.getswitchinterval() == usual


@pytest.mark.parametrize("method", [Guard.call, Guard.run_job])
def test_an_exit_does_not_end_the_loop(method):
    """It becomes an ordinary error of that call."""
    with pytest.raises(RuntimeError, match="application code raised SystemExit"):
        with_guard(lambda guard: method(guard, KEY, sys.exit))


@pytest.mark.parametrize("method", [Guard.call, Guard.run_job])
def test_a_call_that_ends_the_process_is_named_and_refused(method, tmp_path, caplog):
    """The same code still runs for other runs. A crash is imitated by restoring the notes that the call saw."""
    file = tmp_path / FILE

    def call(run_id):
        return with_guard(
            lambda guard: method(guard, KEY, lambda *_: file.read_bytes(), run_id=run_id),
            ReplayCrashes(tmp_path),
        )

    for _ in range(CRASHES_MAX):
        file.write_bytes(call("bad"))
    with pytest.raises(Crashing, match="last 2 crashes"):
        call("bad")
    assert "ended while it ran the validator code of w version 1 for bad" in caplog.text
    assert call("good")
