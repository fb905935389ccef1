"""Aborts a workflow that computes for too long between two effects, so that it cannot stall a cluster.

Workflows run in the node's own thread, which a `while True` without an effect would block forever. After the time
limit, a second thread raises `StepTooLong` inside the step. This interrupts only Python code, not a call into C
that never returns.

The limit is counted in checks by the watchdog thread, not read from a clock. A process that was suspended or
starved of CPU did not compute in that time, and its steps should not be aborted.
"""

from __future__ import annotations

import ctypes
import threading
from typing import TYPE_CHECKING, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftoral.runtime.execution.replays.replay_crashes import ReplayCrashes

T = TypeVar("T")

CHECKS_PER_LIMIT: Final = 8
"""How many times the watchdog thread checks a step within one time limit."""


class StepTooLong(BaseException):
    """Raised inside a workflow's step. It is a `BaseException`, so that `except Exception` cannot swallow it."""


class _Withdrawn(BaseException):
    """Replaces a pending `StepTooLong` that came too late, and is caught immediately."""


class Watchdog:
    """Limits each ``with watchdog: ...`` block in one thread to ``limit_s`` seconds."""

    def __init__(self, limit_s: float) -> None:
        self.limit_s = limit_s
        self.crashes: ReplayCrashes | None = None
        """Where to note the run whose code is running. Set only if the node's last process crashed."""
        self._lock = threading.Lock()
        self._checks: int | None = None
        """The number of checks that have seen the current step. None between steps."""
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
            if self._checks > CHECKS_PER_LIMIT:
                self._fired = True
                # Restart the count: the step's exception handlers may also compute for too long.
                self._checks = 0
                _raise_in(self._watched, StepTooLong)
            return True


def _raise_in(thread: int, error: type[BaseException]) -> None:
    """Make the interpreter raise ``error`` asynchronously in the thread with the id ``thread``."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(error))
