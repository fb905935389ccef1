"""Lets uninterruptible attempts finish after the main thread has returned, before Python closes its executors.

A web server shuts down while a Django task runs. When the main thread returns, Python closes every
`ThreadPoolExecutor`, and only later does `atexit` stop the node. In between, code that uses an executor raises
`RuntimeError`. An ordinary attempt that meets this is repeated by the next process if that is safe. But a Django task,
whose activity is *uninterruptible*, would have failed.

So the exit first calls `ExitGate.finish`, which waits for the running attempts of such activities. If no other thread
needs the node, so that it will stop next, `finish` also *closes the gate*: new attempts are not started, but wait here
until the node's stop returns them to their runs.

A stop gives running attempts a *grace period* in which to finish. Suppose that it is 10 seconds, and that an attempt
has already run for 8 since the gate closed. The stop then gives it only 2 more (`ExitGate.watch_grace`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.runtime.execution.activities.runners import Runner
from raftoral.runtime.execution.activities.stop_log import logging_awaited

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.runtime.base.stop_wait import StopWait
    from raftoral.runtime.execution.activities.attempt import Attempt
    from raftoral.runtime.execution.activities.runners import Sink

REOPEN_AFTER_S: Final = 5.0
"""How long the gate stays closed if the node is not stopped. The exit may be stuck in an executor's last job, or in an
`atexit` hook, that waits for one of these attempts."""
GRACE_MIN_S: Final = 0.5
"""The least time that a stop gets to hand its runs to other nodes, even if the wait at the gate has used up its grace
period."""


class ExitGate(Runner):
    """Keeps the uninterruptible attempts that would start while the process exits.

    A `Runner` normally starts an attempt's code in a task, a thread or a process. While the gate is closed, such
    attempts are given to this runner instead, which starts nothing.
    """

    def __init__(self, sink: Sink, withdraw: Callable[[Attempt], bool]) -> None:
        """``sink`` carries a runner's reports to the node, and has the node's event loop.

        ``withdraw`` takes back an attempt that has not started, so that its workflow run can start the step later.
        """
        super().__init__(sink)
        self.closed_at: float | None = None
        """The loop's time at which the gate was closed. None while it is open."""
        self._uses_grace = False
        self._return_to_run = withdraw
        self._waiting: set[Attempt] = set()

    async def finish(
        self, in_flight: list[Attempt], wait: StopWait, *, close: bool, uses_grace: bool
    ) -> None:
        """Wait for the uninterruptible attempts. With ``close``, start no further ones meanwhile.

        A stop gives running attempts a *grace period* in which to finish. With ``uses_grace``, the time spent here is
        deducted from it. The caller unsets that flag if another `atexit` hook will run before the node's stop.
        """
        self._uses_grace = uses_grace
        attempts = [each for each in in_flight if each.effect.call.uninterruptible]
        if close:
            self.closed_at = self._sink.loop.time()
            # Take back the attempts that have not started yet. This does nothing to those that are running.
            for attempt in attempts:
                self._return_to_run(attempt)

        def running() -> list[Attempt]:
            return [each for each in attempts if not each.over]

        with logging_awaited(running):
            # Wait until none is running, but for at most one grace period. The second argument lists the attempts for
            # which the longer wait below may follow.
            await wait.for_grace(lambda: not running(), running)
            # Then keep waiting, by default without a limit. That is safe only if the node's stop comes next: no thread
            # of the application is left (`close`), and no `atexit` hook runs before ours (`uses_grace`). Otherwise an
            # attempt may be waiting for an event that such a hook sets, and the process would never exit.
            if close and uses_grace:
                await wait.for_unrepeatable(running)
        self._sink.loop.call_later(REOPEN_AFTER_S, self._open)

    def watch_grace(
        self, in_flight: Callable[[], list[Attempt]], grace_s: float
    ) -> Callable[[], bool]:
        """Return a function that says whether a stop which starts now has used up its grace period of ``grace_s``.

        The time since the gate closed counts towards that period, so that an attempt does not get it twice.
        """
        closed_at, stop_at = self.closed_at, self._sink.loop.time()

        def is_over() -> bool:
            now = self._sink.loop.time()
            # The time at the gate does not count. So the stop keeps its whole period.
            if closed_at is None or not self._uses_grace:
                return False
            if now - stop_at < GRACE_MIN_S:
                return False
            # Each attempt gets a whole period from the start of its code (`begun_at`), or from now if that is still to
            # come. Those that wait at the gate will not start, and need none.
            starts = [each.begun_at or now for each in in_flight() if each not in self._waiting]
            # No period starts before the closing. If no attempt is left, there is nothing to cut short.
            return bool(starts) and now - max(closed_at, *starts) >= grace_s

        return is_over

    def _open(self) -> None:
        """Let the attempts start again, because the node has not been stopped after all."""
        self.closed_at = None
        # Their runs start the steps anew, and the open gate then lets them through to a real runner.
        for attempt in [*self._waiting]:
            self._return_to_run(attempt)

    def run(self, attempt: Attempt, prepared: Any) -> None:
        """Keep an attempt here instead of starting it. ``prepared``, the call that a real runner makes, is dropped."""
        attempt.runner = self
        self._waiting.add(attempt)

    def waits_for(self, attempt: Attempt) -> str:
        """Return what an operator sees as the reason why the attempt has not started: it waits for a thread."""
        return "thread"

    def withdraw(self, attempt: Attempt) -> bool:
        """Drop an attempt that waits here, and return whether it did wait."""
        if attempt not in self._waiting:
            return False
        self._waiting.remove(attempt)
        # Tell the node that the attempt's code will never run, which frees its place in a queue with limits.
        self._sink.report_exit(attempt)
        return True
