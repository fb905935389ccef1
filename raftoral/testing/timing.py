"""Enforces timeouts on real activities in a test, which run on the wall clock rather than the virtual clock.

A call that stays within its limits takes no virtual time, so that tests remain deterministic. A call that exceeds
a limit is cancelled as on a node, and the virtual clock advances to that limit.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import threading
import time
from typing import TYPE_CHECKING, Any

from raftoral.replay.activity.context import current
from raftoral.runtime.execution.activities import django_support
from raftoral.runtime.remembering import finish_parts, may_resume
from raftoral.testing.mocks import Takes
from raftoral.values import millis_of

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from raftoral.ids import Millis
    from raftoral.replay.activity.context import Pulse
    from raftoral.replay.waits import ComputeWait


def with_timeouts(
    function: Callable[..., Any], wait: ComputeWait, pulse: Pulse, now: Millis
) -> Callable[..., Any]:
    """Wrap an activity's function to enforce the timeout, heartbeat timeout and deadline of its step.

    ``wait`` is the pending activity call, ``pulse`` the attempt's heartbeat and cancellation state, and ``now`` the
    virtual time. After a timeout the wrapper returns a `Takes`, a mocked outcome whose duration exceeds the limit.
    """
    # `within` is the timeout of one attempt, and `wait.due` the step's deadline on the virtual clock.
    options = wait.effect.options
    if options.within is None and options.heartbeat is None and wait.due is None:
        return function
    within = math.inf if options.within is None else millis_of(options.within)
    heartbeat_timeout = math.inf if options.heartbeat is None else millis_of(options.heartbeat)
    total = min(within, math.inf if wait.due is None else wait.due - now)

    def call(*args: Any, **kwargs: Any) -> Any:
        with _Watchdog(pulse, total, heartbeat_timeout) as watchdog:
            try:
                outcome = function(*args, **kwargs)
                if inspect.iscoroutine(outcome):
                    # Run the coroutine to its end, as a task that the watchdog can cancel.
                    work = keeping_parts(outcome, wait)
                    outcome = django_support.run_coroutine(watchdog.run_cancellable(work))
            except Exception, asyncio.CancelledError:
                # After a timeout, the error may only be the effect of the cancellation. The timeout is what counts.
                if not watchdog.has_expired():
                    raise
                outcome = None
            return watchdog.as_mock() if watchdog.has_expired() else outcome

    return call


async def keeping_parts(work: Coroutine[Any, Any, Any], wait: ComputeWait) -> Any:
    """Await an async activity. If it fails, first let the calls of `remember` that are in progress finish.

    As on a node, their results (*parts*) are then recorded, and the next attempt need not repeat them.
    """
    try:
        return await work
    except Exception as error:
        # `memory` tracks the attempt's parts, and `may_resume` says whether a next attempt could use them.
        context = current()
        if context.memory.is_in_progress() and may_resume(wait.effect, context, error):
            await finish_parts(context)
        raise


class _Watchdog:
    """Times one call in milliseconds, and cancels it from a background thread if it exceeds a limit."""

    def __init__(self, pulse: Pulse, total: float, heartbeat_timeout: float) -> None:
        self._pulse = pulse
        self._total = total
        self._heartbeat_timeout = heartbeat_timeout
        self._started = time.monotonic()
        self._beats = [0]
        """The times of the heartbeats, in milliseconds since the start, which counts as the first."""
        self._finished = threading.Event()
        self._cancel: Callable[[], object] = lambda: None
        self._thread = threading.Thread(
            target=self._watch, name="raftoral-test-limits", daemon=True
        )

    def __enter__(self) -> _Watchdog:
        self._pulse.clock = self._beat  # Each heartbeat calls this clock.
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._finished.set()
        self._thread.join()

    def _now(self) -> int:
        """Return the milliseconds since the call started."""
        return int((time.monotonic() - self._started) * 1_000)

    def _beat(self) -> float:
        """Record a heartbeat unless the call has timed out. The return value only satisfies `Pulse.clock`."""
        if not self.has_expired():
            self._beats.append(self._now())
        return 0.0

    def _limit(self) -> float:
        """Return when the total timeout or the heartbeat timeout expires, whichever is first."""
        return min(self._total, self._beats[-1] + self._heartbeat_timeout)

    def has_expired(self) -> bool:
        return self._now() > self._limit()

    def as_mock(self) -> Takes:
        """Describe a timed-out call as a mock that exceeds the same limit."""
        return Takes(f"{int(self._limit()) + 1}ms", beats=tuple(f"{at}ms" for at in self._beats))

    def _watch(self) -> None:
        """Wait until the call finishes, and cancel it if a timeout expires first."""
        while not self.has_expired():
            if self._finished.wait(min(60, (self._limit() + 1 - self._now()) / 1_000)):
                return
        # The activity can now see that it is cancelled, and what it still emits to the run's stream is dropped.
        self._pulse.cancelled, self._pulse.sink = True, None
        try:
            self._cancel()
        except RuntimeError:
            return  # The call's event loop has already closed.

    async def run_cancellable(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Await ``work`` as a task that the watchdog thread can cancel."""
        task = asyncio.ensure_future(work)
        self._cancel = lambda: task.get_loop().call_soon_threadsafe(task.cancel)
        # The thread may have called `_cancel` before it was set.
        if self.has_expired():
            task.cancel()
        return await task
