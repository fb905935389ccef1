"""Lets uninterruptible attempts finish after the main thread has returned, before Python closes its executors.

The node stops only after that. Any other attempt that meets a closed executor is repeated; these would have failed.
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
"""How long the gate waits for the node's stop. An executor's last job or an `atexit` hook may need the attempts."""
GRACE_MIN_S: Final = 0.5
"""What a stop keeps of its grace period, to hand runs over."""


class ExitGate(Runner):
    """Has the uninterruptible attempts that would start while the process exits. The stop withdraws them."""

    def __init__(self, sink: Sink, withdraw: Callable[[Attempt], bool]) -> None:
        """``withdraw`` returns an unstarted attempt to its run, which decides again."""
        super().__init__(sink)
        self.closed_at: float | None = None
        self._uses_grace = False
        self._return_to_run = withdraw
        self._waiting: set[Attempt] = set()

    async def finish(
        self, in_flight: list[Attempt], wait: StopWait, *, close: bool, uses_grace: bool
    ) -> None:
        """Wait for the uninterruptible attempts. With ``close``, start no further ones meanwhile.

        With ``uses_grace``, the wait counts towards the stop's grace period. Without it, or without ``close``, other
        code may yet ask an attempt to finish, so the wait has a limit.
        """
        self._uses_grace = uses_grace
        attempts = [each for each in in_flight if each.effect.call.uninterruptible]
        if close:
            self.closed_at = self._sink.loop.time()
            for attempt in attempts:
                self._return_to_run(attempt)

        def running() -> list[Attempt]:
            return [each for each in attempts if not each.over]

        with logging_awaited(running):
            await wait.for_grace(lambda: not running(), running)
            if close and uses_grace:
                await wait.for_unrepeatable(running)
        self._sink.loop.call_later(REOPEN_AFTER_S, self._open)

    def watch_grace(
        self, in_flight: Callable[[], list[Attempt]], grace_s: float
    ) -> Callable[[], bool]:
        """For a stop that starts now, return a check that each attempt has had ``grace_s`` since the gate closed."""
        closed_at, stop_at = self.closed_at, self._sink.loop.time()

        def is_over() -> bool:
            now = self._sink.loop.time()
            if closed_at is None or not self._uses_grace or now - stop_at < GRACE_MIN_S:
                return False
            starts = [each.begun_at or now for each in in_flight() if each not in self._waiting]
            return bool(starts) and now - max(closed_at, *starts) >= grace_s

        return is_over

    def _open(self) -> None:
        self.closed_at = None
        for attempt in [*self._waiting]:
            self._return_to_run(attempt)

    def run(self, attempt: Attempt, prepared: Any) -> None:
        """Keep an attempt from its runner."""
        attempt.runner = self
        self._waiting.add(attempt)

    def waits_for(self, attempt: Attempt) -> str:
        """See `Runner.waits_for`."""
        return "thread"

    def withdraw(self, attempt: Attempt) -> bool:
        """See `Runner.withdraw`."""
        if attempt not in self._waiting:
            return False
        self._waiting.remove(attempt)
        self._sink.report_exit(attempt)
        return True
