"""Aborts application code that computes for too long, so that it cannot stall a cluster.

A workflow has ``while True: pass``, and runs in the same thread as Raft. The node would stop sending heartbeats, and so
would each node that took the run over. So the node runs such code in ``with watchdog: ...``. A second thread checks
that block at intervals, and after the time limit raises `StepTooLong` inside it. This interrupts only Python code, not
a call into C that never returns. A *step* here is one stretch of code with a limit of its own: a block, or its part
between two calls of `pace`.

Sound code must not be aborted:

- Elapsed time is counted in checks, so it omits the time for which the process was suspended.
- The code must also have used the limit in CPU time, unless it is blocked for much longer. Waiting for a processor or
  for the GIL is not computing.
- Serializing or deserializing a large value (a *conversion*) is the library's work, and has an allowance of its own.

Some callers can start the code again in a background thread, as a *job*. They lose little by an abort, and ask for an
early one with `checks_allowed`.

An abort must leave no lock taken, so it is raised only at a safe instruction. There are three ways to raise it:

1. A *trap*: a hook in the watched thread, which raises the exception once that thread reaches a safe instruction.
2. If no trap can be set, CPython's `PyThreadState_SetAsyncExc`, while the thread is suspended at such an instruction.
3. If the code keeps logging, a hook that runs before the next log record is created, when no handler's lock is taken.

In *virtual time*, which tests use, the watched thread calls `check` itself, and the exception is simply raised.
"""

from __future__ import annotations

import ctypes
import sys
import threading
import time
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from raftoral.replay.muting import mute_replays, record_hooks
from raftoral.runtime.execution.replays import stacks, traps
from raftoral.values.limits import conversion_hooks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from types import FrameType

    from raftoral.runtime.execution.replays.replay_crashes import ReplayCrashes

T = TypeVar("T")

CHECKS_PER_LIMIT: Final = 8
"""How many times the watchdog thread checks a step within one time limit."""

IMPORT_S: Final = 10.0
"""The extra time for an import, which an exception could leave broken for good."""

ABORT_TRIES: Final = 20
"""How often one abort looks for a safe instruction, if it cannot use a trap."""

CAREFUL_ABORTS: Final = 10
"""An abort avoids methods such as ``__enter__``, which may hold a lock. After so many aborts of one block, such a
method is taken to be the slow code itself."""

CONVERSION_LIMITS: Final = 4
"""How many further time limits a step may use while it converts values."""

_local: Final = threading.local()
"""Has the ``watchdog`` of a watched thread."""


class StepTooLong(BaseException):
    """Raised inside a workflow's step. It is a `BaseException`, so that `except Exception` cannot swallow it."""


class Watchdog:
    """Limits each ``with watchdog: ...`` block in one thread to ``limit_s`` seconds."""

    blocked_s = 1.5
    """The extra time for a step that has not used its CPU time, because it is blocked or starved."""
    min_conversion_s = 0.0
    """The time that a step may use for conversions, however short its limit is."""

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
        self.keep_alive: Callable[[], None] = lambda: None
        """Called after long work in the watched thread, to send the node's overdue heartbeats."""
        self._context = copy_context()
        """The context in which `keep_alive` runs."""
        self._lock = threading.Lock()
        self._checks: int | None = None
        """The number of checks that have seen the current step. None between steps."""
        self._conversions_s = 0.0
        """The time of the current step that was put down to conversions."""
        self._cpu_time: Callable[[], float] = time.process_time
        """Returns the CPU time of the watched thread, or of the process where the system cannot tell that."""
        self._cpu_at_first_check = self._cpu_at_last_check = 0.0
        self._has_seen_record = False
        """Whether the last check found the thread in a log handler, and it has created no log record since."""
        self._aborts_at_record = False
        """Whether an abort is due, which `_before_record` raises when the thread next logs something."""
        self._watched = 0
        """The id of the watched thread."""
        self._step_started = threading.Event()
        """Set when a step starts, so that the watchdog thread can sleep while the node is idle."""
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="raftoral-watchdog", daemon=True)

    def start(self) -> None:
        """Start watching the calling thread."""
        self._watched, _local.watchdog = threading.get_ident(), self
        if hasattr(time, "pthread_getcpuclockid"):
            self._cpu_time = partial(time.clock_gettime, time.pthread_getcpuclockid(self._watched))
        # Have `_before_record` called before each log record is created. `mute_replays` installs the hook in `logging`
        # that calls the `record_hooks`.
        mute_replays()
        record_hooks.append(self._before_record)
        self._thread.start()

    def stop(self) -> None:
        """Stop the watchdog thread."""
        self._stop.set()
        self._step_started.set()
        if self._thread.is_alive():
            self._thread.join()
        if self._before_record in record_hooks:
            record_hooks.remove(self._before_record)
        if getattr(_local, "watchdog", None) is self:
            del _local.watchdog

    def may_enter(self) -> bool:
        """Return whether the caller is the watched thread, outside of any block."""
        return self._checks is None and self._watched == threading.get_ident()

    def __enter__(self) -> None:
        """Start timing the block. `StepTooLong` is raised in it if it exceeds the limit."""
        with self._lock:
            self._checks, self._conversions_s, self.line = 0, 0.0, ""
        if not self._step_started.is_set():
            self._step_started.set()

    def __exit__(self, kind: object = None, *_: object) -> None:
        """Stop timing, and raise `StepTooLong` if the block was aborted, even if its code has caught that.

        Code that has caught its abort took a path that no replay would, so its result must not count.
        """
        with self._lock:
            self._checks, self.checks_allowed = None, 0
            if not self.aborts:
                return
            self.aborts = 0
            self._withdraw()
        if kind is not StepTooLong:
            raise StepTooLong

    # For the calls that end a block without a `with` statement.
    end_block = __exit__

    def reset(self) -> None:
        """Make sure that an aborted block has ended. The abort may have been raised at the entry of `__exit__`."""
        # Passing the exception's class says that it has been raised already, so it is not raised again.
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
        traps.remove_trap(self._watched)
        # None clears the thread's pending exception.
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self._watched), None)

    def pace(self) -> bool:
        """Restart the limit within a block.

        A replay calls a hook between its steps to ask whether it should pause. This returns False, to serve as that
        hook.
        """
        # Outside a block it is None, and must stay so.
        if self._checks:
            self._checks = 0
        self._conversions_s = 0.0
        return False

    def after_conversion(self) -> None:
        """Send the overdue heartbeats, and restart the limit, since the size of a value is not the code's fault.

        The watched thread calls this after it has converted a large value. A call that can be repeated as a job is
        still aborted early. No abort is raised in this method.
        """
        if self.aborts:
            return
        with self._lock:
            # Move the time that the checks have counted from the step's limit to the allowance. Once the allowance is
            # used up, the count stays, so an endless loop of conversions is still aborted.
            if self._checks and not self.checks_allowed:
                self._conversions_s += self._checks * self.interval_s
                if self._has_conversion_time():
                    self._checks = 0
        # This may be inside workflow code. Sending can schedule callbacks, which would inherit that code's context
        # variables. So send in the context in which the watchdog was created.
        self._context.copy().run(self.keep_alive)

    def _has_conversion_time(self) -> bool:
        """Return whether the current step has some of its allowance for conversions left."""
        allowed_s = max(CONVERSION_LIMITS * self.limit_s, self.min_conversion_s)
        return self._conversions_s <= allowed_s

    def call_unwatched(self, function: Callable[[], None]) -> None:
        """Call the node's own code where no abort can hit it. Within a block, this restarts the limit."""
        if self._checks is None:
            function()
        else:
            self.end_block()
            function()
            self.__enter__()

    def each(self, items: Iterable[T]) -> Iterator[T]:
        """Yield the items inside one watched block, restarting the time limit for each."""
        for item in items:
            self._checks, self._conversions_s = 0, 0.0
            yield item

    def _watch(self) -> None:
        """The watchdog thread: check at each interval while a step is running, and sleep otherwise."""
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
            # Each check decides anew whether an abort is due at the next log record.
            self._aborts_at_record = False
            earlier_cpu, self._cpu_at_last_check = self._cpu_at_last_check, self._cpu_time()
            # Most steps end before their second check, so the first one reads the stack only if it has to abort a
            # cancelled block.
            frames = stacks.frames_of(self._watched) if self._checks or self.is_cancelled else []
            # The calls on the stack in which an abort could do damage: an import, a log handler, or one of the
            # watchdog's own methods.
            calls = stacks.protected_calls(frames)
            is_logging = stacks.LOG_HANDLERS in calls
            is_same_record = is_logging and self._has_seen_record
            self._has_seen_record = is_logging
            used_s = self._cpu_at_last_check - earlier_cpu
            if is_same_record and used_s < self._blocked_below_s:
                # Two checks have found the thread blocked while it writes the same log record, as to a full pipe. That
                # is not the step's fault, so do not count this check.
                return True
            is_converting = self._is_converting(frames)
            # A caller that wants an early abort gets no allowance for conversions.
            if is_converting and not self.checks_allowed:
                self._charge_conversion(used_s)
                return True
            checks = self._checks = self._checks + 1
            # The step's CPU time is measured from its first check.
            if checks == 1:
                self._cpu_at_first_check = self._cpu_at_last_check
            else:
                self.long_s += self.interval_s
            # Remember the application's line for the error message. After an abort, keep the line of that abort.
            if frames and not self.aborts and not is_converting:
                self.line = stacks.application_line(frames)
            if frames and self._must_abort(checks, calls):
                self._abort_now_or_at_record(calls, keeps_logging=is_logging and not is_same_record)
            return True

    @property
    def _blocked_below_s(self) -> float:
        """A thread that has used less CPU time than this between two checks counts as blocked."""
        return self.interval_s / 10

    def _charge_conversion(self, used_s: float) -> None:
        """Count the CPU time since the last check against the allowance for conversions, not the step's limit."""
        # A conversion that is blocked uses no CPU time, so charge a minimum, or it would never be aborted.
        self._conversions_s += max(used_s, self._blocked_below_s)
        self._cpu_at_first_check += used_s

    def _abort_now_or_at_record(self, calls: set[str], *, keeps_logging: bool) -> None:
        """Abort the step. If it ``keeps_logging``, or no safe instruction is found, do so at its next log record."""
        self._aborts_at_record = keeps_logging or not self._abort(calls)

    def _is_converting(self, frames: list[FrameType]) -> bool:
        """Return whether a check finds the step in a conversion that is not counted against its code."""
        if self.aborts or self.is_cancelled or not self._has_conversion_time():
            return False
        return stacks.is_converting(frames)

    def _before_record(self) -> None:
        """Called before each log record is created, where no handler's lock is taken. Raises an abort that is due."""
        if self._watched == threading.get_ident():
            self._has_seen_record = False
            # With neither a counted check nor an abort, the step for which the abort was due is over.
            if self._aborts_at_record and (self._checks or self.aborts):
                self._count_abort()
                raise StepTooLong

    def _count_abort(self) -> None:
        # Restart the count: the step's exception handlers may also compute for too long.
        self._checks, self._aborts_at_record = 0, False
        self.aborts += 1

    def _abort(self, calls: set[str]) -> bool:
        """Raise `StepTooLong` at a safe instruction. Return False if that is left to a later check or `__exit__`."""
        self._count_abort()
        if self._watched == threading.get_ident():  # In virtual time.
            raise StepTooLong
        # Prefer a trap, which lets the thread itself raise the exception at a safe place.
        if traps.set_trap(self._watched, StepTooLong, partial(self._is_safe, calls)):
            return True
        for _ in range(ABORT_TRIES):
            if self._raise_if_safe(calls):
                return True
            time.sleep(self.interval_s / ABORT_TRIES)
        return False

    def _is_safe(self, calls: set[str], frames: list[FrameType]) -> bool:
        """Return whether a thread can be aborted at this stack.

        ``calls`` are the protected calls, such as an import, that it was in when the abort was decided. It must not
        have entered another since.
        """
        keeps_lock = stacks.may_keep_lock(frames, in_methods=self.aborts <= CAREFUL_ABORTS)
        return not keeps_lock and stacks.protected_calls(frames) <= calls

    def _raise_if_safe(self, calls: set[str]) -> bool:
        """Abort without a trap, if the thread is suspended at a safe place. The exception may arrive later."""
        set_exception = ctypes.pythonapi.PyThreadState_SetAsyncExc
        thread, error = ctypes.c_ulong(self._watched), ctypes.py_object(StepTooLong)
        frames = stacks.frames_of(self._watched)
        frame, instruction = frames[0], frames[0].f_lasti
        if not self._is_safe(calls, frames):
            return False
        # The thread may have run meanwhile, so check that it is still at the same instruction. It cannot get the GIL
        # between this comparison and the call below.
        if sys._current_frames()[self._watched] is not frame or frame.f_lasti != instruction:  # noqa: SLF001
            return False
        set_exception(thread, error)
        return True

    def _must_abort(self, checks: int, calls: set[str]) -> bool:
        """Return whether to abort a step that has lasted so many checks, and is in these protected calls."""
        # The step began some time before its first check; assume half an interval.
        overtime_s = (checks - 0.5) * self.interval_s - self.limit_s
        # The thread is in one of the watchdog's own methods, such as `__exit__`, and not in the application's code.
        if calls & stacks.BOUNDARIES:
            return False
        if stacks.IMPORT in calls:
            return overtime_s > IMPORT_S
        # The code has caught an earlier abort, or its result is no longer wanted.
        if self.aborts or self.is_cancelled:
            return True
        if self.checks_allowed:
            return checks > self.checks_allowed
        return overtime_s > self.blocked_s or (overtime_s > 0 and self._has_used_limit())

    def _has_used_limit(self) -> bool:
        return self._cpu_time() - self._cpu_at_first_check >= self.limit_s


def _after_conversion() -> None:
    """Tell this thread's watchdog, if it has one, that the library has converted a large value."""
    if (watchdog := getattr(_local, "watchdog", None)) is not None:
        watchdog.after_conversion()


conversion_hooks.append(_after_conversion)
