"""Runs application code in a thread of its own, as a *job*.

Workflow code that takes too long on the node's loop is aborted there, since Raft needs that loop. But it may be sound,
so `guard` gives it a second try here, where it blocks nothing. Each job has its own `Watchdog`, which aborts it at its
limit by raising an exception in its thread. The caller then gets `TooSlow`.

A job shares the GIL with the node's loop, which must get it back after each system call. At Python's default switch
interval that takes 5 ms, so an iteration with a hundred calls would outlast the election timeout. The interval is
therefore shortened while a job runs.
"""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftoral.replay.scheduler import pacing
from raftoral.runtime.execution.replays.watchdog import StepTooLong, Watchdog
from raftoral.system.switch_interval import short_switches

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

ABORTS_MAX: Final = 3
"""A thread that survives this many aborts is blocked in C code, or catches them. The caller then stops waiting for
it."""


class TooSlow(Exception):
    """Application code has no result, because it was aborted. The message has the limit and the line."""

    @property
    def reason(self) -> str:
        """The rest of a sentence whose subject is the code."""
        return f"computes for {self}"


class JobWatchdog(Watchdog):
    """Limits each step of one job, such as the code between two events of a replay.

    The whole job is watched, so a ``with`` block in it only restarts the limit (`pace`).
    """

    blocked_s = 10.0
    min_conversion_s = 10.0
    """A job delays no heartbeat, so it gets more time than the loop for blocking, and for converting large values."""

    def __enter__(self) -> None:
        self.pace()

    def __exit__(self, *_: object) -> None:
        self.pace()


def run_here(job: Callable[[Watchdog], T], watchdog: Watchdog) -> T:
    """Run a job in the thread that ``watchdog`` watches. Raises `TooSlow`, even if the job catches its abort."""
    # Replays inside the job call this between their steps.
    token = pacing.set(watchdog.pace)
    try:
        # The base class's method starts the watch. That of `JobWatchdog` would only restart the limit.
        Watchdog.__enter__(watchdog)
        try:
            return job(watchdog)
        finally:
            watchdog.end_block()
    except StepTooLong:
        raise TooSlow(watchdog.describe_abort()) from None
    finally:
        pacing.reset(token)


def start_thread(job: Callable[[Watchdog], T], watchdog: JobWatchdog) -> asyncio.Future[Any]:
    """Start a job. The future gets (its result, None) or (None, its exception)."""
    loop = asyncio.get_running_loop()
    ended = loop.create_future()

    def work() -> None:
        outcome: tuple[Any, BaseException | None]
        with short_switches:
            try:
                watchdog.start()
                outcome = run_here(job, watchdog), None
            except BaseException as error:
                outcome = None, error
            watchdog.stop()
        with suppress(RuntimeError):  # The node has stopped.
            loop.call_soon_threadsafe(ended.set_result, outcome)

    threading.Thread(target=Context().run, args=[work], name="raftoral-job", daemon=True).start()
    return ended


async def run_in_thread(job: Callable[[Watchdog], T], watchdog: JobWatchdog) -> T:
    """Run a job and return its result. Raises `TooSlow`. A cancellation aborts the job."""
    ended = start_thread(job, watchdog)
    try:
        while not ended.done():
            if watchdog.aborts >= ABORTS_MAX:
                raise TooSlow(watchdog.describe_abort())
            await asyncio.wait([ended], timeout=watchdog.interval_s * ABORTS_MAX)
    except asyncio.CancelledError:
        watchdog.is_cancelled = True
        raise
    result, error = ended.result()
    if error is not None:
        raise error
    return result  # type: ignore[no-any-return]
