"""Aborts application code that computes for too long, so that it cannot stall a cluster.

After the time limit, a second thread raises `StepTooLong` inside the code. This interrupts only Python code, not a
call into C that never returns.

Elapsed time is counted in checks by that thread, so it omits the time for which the process was suspended. The code
must also have used the limit in CPU time, unless it is blocked for much longer: waiting for a processor or for the GIL
is not computing.
"""

from __future__ import annotations

import ctypes
import threading
import time
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from raftoral.runtime.execution.replays import stacks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from raftoral.runtime.execution.replays.replay_crashes import ReplayCrashes

T = TypeVar("T")

CHECKS_PER_LIMIT: Final = 8
"""How many times the watchdog thread checks a step within one time limit."""

IMPORT_S: Final = 10.0
"""The extra time for an import, which an exception could leave broken for good."""


class StepTooLong(BaseException):
    """Raised inside a workflow's step. It is a `BaseException`, so that `except Exception` cannot swallow it."""


class _Withdrawn(BaseException):
    """Replaces a pending `StepTooLong` that came too late, and is caught immediately."""


class Watchdog:
    """Limits each ``with watchdog: ...`` block in one thread to ``limit_s`` seconds."""

    blocked_s = 1.5
    """The extra time for a step that has not used its CPU time, because it is blocked or starved."""

    def __init__(
        self, limit_s: float, interval_s: float | None = None, *, uses_threads: bool = False
    ) -> None:
        self.limit_s = limit_s
        self.interval_s = interval_s or limit_s / CHECKS_PER_LIMIT
        """The time between two checks."""
        self.uses_threads = uses_threads
        """Whether the node's jobs run in threads. In virtual time they do not."""
        self.checks_allowed = 0
        """Set it before a block to abort that after so many checks, whatever CPU time it has used."""
        self.is_cancelled = False
        """Set it to abort at every check."""
        self.aborts = 0
        """How often the current block was aborted."""
        self.line = ""
        """Where the last block was aborted, or else was seen last. Empty if no two checks have seen one step."""
        self.long_s = 0.0
        """The total time between checks that have seen the same step."""
        self.crashes: ReplayCrashes | None = None
        """Where to note the code that is running. Set only if the node's last process crashed."""
        self._lock = threading.Lock()
        self._checks: int | None = None
        """The number of checks that have seen the current step. None between steps."""
        self._cpu_time: Callable[[], float] = time.process_time
        self._cpu_at_first_check = 0.0
        self._watched = 0
        self._step_started = threading.Event()
        """Set when a step starts, so that the watchdog thread can sleep while the node is idle."""
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="raftoral-watchdog", daemon=True)

    def start(self) -> None:
        """Start watching the calling thread."""
        self._watched = threading.get_ident()
        if hasattr(time, "pthread_getcpuclockid"):
            self._cpu_time = partial(time.clock_gettime, time.pthread_getcpuclockid(self._watched))
        self._thread.start()

    def stop(self) -> None:
        """Stop the watchdog thread."""
        self._stop.set()
        self._step_started.set()
        if self._thread.is_alive():
            self._thread.join()

    def may_enter(self) -> bool:
        """Return whether the caller is the watched thread, outside of any block."""
        return self._checks is None and self._watched == threading.get_ident()

    def __enter__(self) -> None:
        """Start timing the block. `StepTooLong` is raised in it if it exceeds the limit."""
        with self._lock:
            self._checks, self.line = 0, ""
        if not self._step_started.is_set():
            self._step_started.set()

    def __exit__(self, kind: object = None, *_: object) -> None:
        """Stop timing. Code that has caught its abort took a path that no replay would, so it has no result either."""
        with self._lock:
            self._checks, self.checks_allowed = None, 0
            if not self.aborts:
                return
            self.aborts = 0
            self._withdraw()
        if kind is not StepTooLong:
            raise StepTooLong

    end_block = __exit__

    def reset(self) -> None:
        """Make sure that an aborted block has ended. The abort may have been raised at the entry of `__exit__`."""
        self.end_block(StepTooLong)

    def describe_abort(self) -> str:
        """Return the limit and the line of the last abort."""
        return f"more than {self.limit_s:g} s at {self.line}"

    @contextmanager
    def limited_to(self, limit_s: float) -> Iterator[None]:
        """Use another limit for a while."""
        usual, self.limit_s = self.limit_s, limit_s
        try:
            yield
        finally:
            self.limit_s = usual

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

    def pace(self) -> bool:
        """Restart the limit within a block. This is a `Scheduler.pause` that never pauses."""
        if self._checks:
            self._checks = 0
        return False

    def each(self, items: Iterable[T]) -> Iterator[T]:
        """Yield the items inside one watched block, restarting the time limit for each."""
        for item in items:
            self._checks = 0
            yield item

    def _watch(self) -> None:
        while not self._stop.wait(self.interval_s):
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
            checks = self._checks = self._checks + 1
            if checks == 1:
                self._cpu_at_first_check = self._cpu_time()
            else:
                self.long_s += self.interval_s
            if (checks > 1 or self.is_cancelled) and self._must_abort(checks):
                # Restart the count: the step's exception handlers may also compute for too long.
                self._checks = 0
                self.aborts += 1
                _raise_in(self._watched, StepTooLong)
            return True

    def _must_abort(self, checks: int) -> bool:
        """Note the line of a step that has lasted so many checks, and return whether to abort it."""
        frames = stacks.frames_of(self._watched)
        if not self.aborts:
            self.line = stacks.application_line(frames)
        overtime_s = (checks - 0.5) * self.interval_s - self.limit_s
        if any(frame.f_code in _BOUNDARIES for frame in frames):
            return False
        if stacks.is_importing(frames):
            return overtime_s > IMPORT_S
        if self.aborts or self.is_cancelled:
            return True
        if self.checks_allowed:
            return checks > self.checks_allowed
        return overtime_s > self.blocked_s or (overtime_s > 0 and self._has_used_limit())

    def _has_used_limit(self) -> bool:
        return self._cpu_time() - self._cpu_at_first_check >= self.limit_s


_BOUNDARIES: Final = (Watchdog.__enter__.__code__, Watchdog.__exit__.__code__)
"""An exception in these would leave the block open, and a later abort would hit the node's own code."""


def _raise_in(thread: int, error: type[BaseException]) -> None:
    """Make the interpreter raise ``error`` asynchronously in the thread with the id ``thread``."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(error))
