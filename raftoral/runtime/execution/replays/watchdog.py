"""Aborts a workflow that computes for too long between two effects, so that it cannot stall a cluster.

Workflows run in the node's own thread, which a `while True` without an effect would block forever. After the time
limit, a second thread raises `StepTooLong` inside the step. This interrupts only Python code, not a call into C
that never returns.

The limit is counted in checks by the watchdog thread, not read from a clock. A process that was suspended or
starved of CPU did not compute in that time, and its steps should not be aborted.
"""

from __future__ import annotations

import ctypes
import sys
import threading
import time
from typing import TYPE_CHECKING, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from raftoral.runtime.execution.replays.replay_crashes import ReplayCrashes

T = TypeVar("T")

CHECKS_PER_LIMIT: Final = 8
"""How many times the watchdog thread checks a step within one time limit."""

BLOCKED_S: Final = 10.0
"""How long after its limit an import is aborted, and a job that gets no CPU time."""


class StepTooLong(BaseException):
    """Raised inside a workflow's step. It is a `BaseException`, so that `except Exception` cannot swallow it."""


class _Withdrawn(BaseException):
    """Replaces a pending `StepTooLong` that came too late, and is caught immediately."""


class Watchdog:
    """Limits each ``with watchdog: ...`` block in one thread to ``limit_s`` seconds."""

    def __init__(self, limit_s: float, *, uses_threads: bool = False) -> None:
        self.limit_s = limit_s
        self.uses_threads = uses_threads
        """Whether jobs may run in threads; see `raftoral.runtime.execution.replays.guard`."""
        self.aborts = 0
        """How often a job was aborted, which invalidates its result."""
        self.is_brief = False
        """Set before a block to abort it at its second check."""
        self.crashes: ReplayCrashes | None = None
        """Where to note the run whose code is running. Set only if the node's last process crashed."""
        self._lock = threading.Lock()
        self._checks: int | None = None
        """The number of checks that have seen the current step. None between steps."""
        self._checks_max = CHECKS_PER_LIMIT * (1 + BLOCKED_S / limit_s)
        self._fired = False
        self._watched = 0
        self._step_started = threading.Event()
        """Set when a step starts, so that the watchdog thread can sleep while the node is idle."""
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="raftoral-watchdog", daemon=True)

    def start(self) -> None:
        """Start watching the calling thread."""
        self._watched = threading.get_ident()
        self._thread.start()

    def stop(self) -> None:
        """Stop the watchdog thread."""
        self._stop.set()
        self._step_started.set()
        if self._thread.is_alive():
            self._thread.join()

    def __enter__(self) -> None:
        """Start timing the block. `StepTooLong` is raised in it if it exceeds the limit."""
        with self._lock:
            self._fired = False
            self._checks = 0
        if not self._step_started.is_set():
            self._step_started.set()

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._checks = None
            self.is_brief = False
            if self._fired:
                # The step may have just finished by itself, so an exception that is still pending must not be raised.
                self._fired = False
                self._withdraw()

    def _withdraw(self) -> None:
        """Cancel a `StepTooLong` that was requested but has not been raised yet."""
        # Clearing a pending exception leaves a flag set in CPython 3.11. That slows every call, and under a
        # debugger the first call never returns. So replace the exception with another one, and catch that here.
        try:
            _raise_in(self._watched, _Withdrawn)
            while True:
                pass
        except _Withdrawn:
            pass

    def each(self, items: Iterable[T]) -> Iterator[T]:
        """Yield the items inside one watched block, restarting the time limit for each."""
        for item in items:
            self._checks = 0
            yield item

    def _watch(self) -> None:
        while not self._stop.wait(self.limit_s / CHECKS_PER_LIMIT):
            self._step_started.clear()
            # `stop` may have set the event just before we cleared it, and nothing would set it again.
            if not self._stop.is_set() and not self.check():
                self._step_started.wait()

    def check(self) -> bool:
        """Count one check of the current step, and abort the step if it is over the limit.

        Returns whether a step is running.
        """
        with self._lock:
            if self._checks is None:
                return False
            self._checks += 1
            if self._checks > (1 if self.is_brief else CHECKS_PER_LIMIT) and (
                self._checks > self._checks_max or not _is_importing(self._watched)
            ):
                self._fired = True
                # Restart the count: the step's exception handlers may also compute for too long.
                self._checks = 0
                _raise_in(self._watched, StepTooLong)
            return True


class JobWatchdog(Watchdog):
    """Limits the CPU time of each step of one job in a thread. The node's loop calls `check`."""

    def __init__(self, limit_s: float) -> None:
        super().__init__(limit_s)
        self.line = ""
        self._cpu_clock: int | None = None
        self._step_at = self._yielded_at = 0.0

    def run(self, job: Callable[[Watchdog], T]) -> T:
        """Run a job in the calling thread."""
        self._watched = threading.get_ident()
        if hasattr(time, "pthread_getcpuclockid"):
            self._cpu_clock = time.pthread_getcpuclockid(self._watched)
        try:
            self.pace()
            return job(self)
        finally:
            super().__exit__()

    def __enter__(self) -> None:
        self.pace()

    def __exit__(self, *_: object) -> None:
        self.pace()

    def pace(self) -> bool:
        """Restart the limit, and release the GIL each millisecond, so that the loop does not wait 5 ms for it."""
        self._checks, self._step_at = 0, time.thread_time()
        if self._step_at - self._yielded_at > 0.001:
            self._yielded_at = self._step_at
            time.sleep(1e-5)
        return False

    def check(self) -> bool:
        """Abort the step if it has used its CPU time, or has been blocked for long."""
        with self._lock:
            if self._checks is None:
                return False
            self._checks += 1
            is_over = self._checks > self._checks_max or (
                self._checks > CHECKS_PER_LIMIT and self._has_used_limit()
            )
        if is_over:
            self.abort()
        return True

    def _has_used_limit(self) -> bool:
        if self.aborts or self._cpu_clock is None:
            return True
        used = time.clock_gettime(self._cpu_clock) - self._step_at
        return used > self.limit_s and not _is_importing(self._watched)

    def abort(self) -> None:
        """Raise `StepTooLong` in the job, unless it has ended."""
        with self._lock:
            if self._checks is not None and (frame := sys._current_frames().get(self._watched)):  # noqa: SLF001
                self.line = self.line or f"{frame.f_code.co_filename}:{frame.f_lineno}"
                self._fired, self._checks = True, 0
                self.aborts += 1
                _raise_in(self._watched, StepTooLong)


def _is_importing(thread: int) -> bool:
    """Return whether a thread is importing a module, which an exception could leave broken for good."""
    frame = sys._current_frames().get(thread)  # noqa: SLF001
    while frame is not None and frame.f_code.co_name != "_find_and_load":
        frame = frame.f_back
    return frame is not None


def _raise_in(thread: int, error: type[BaseException]) -> None:
    """Make the interpreter raise ``error`` asynchronously in the thread with the id ``thread``."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(error))
