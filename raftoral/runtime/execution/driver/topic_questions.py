"""Delays a timer that a topic's event could beat, until its run has the events that were committed before it was due.

The answers are kept outside the cache, so a run may be evicted while it waits.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.ids import RunId
    from raftoral.machines.records.runs import Run
    from raftoral.runtime.execution.driver.port import Port

log = OwnLogger("raftoral.node")

ASKING_MAX: Final = 256
"""How many runs of one group ask at once. After an outage, all of them may be due."""
TURN_S: Final = 10.0
RETRY_S: Final = 1.0
TRIES_BEFORE_WARNING: Final = 6


class TopicAnswers:
    """Until which log times the subscribers of one group have all their events."""

    def __init__(self, port: Port, on_answer: Callable[[RunId], None]) -> None:
        self.by_run: dict[RunId, int] = {}
        self._port, self._on_answer = port, on_answer
        self._asking: dict[RunId, asyncio.Task[None]] = {}
        self._turns = asyncio.Semaphore(ASKING_MAX)

    @property
    def unanswered(self) -> int:
        """The number of runs that wait for an answer."""
        return len(self._asking)

    def delivered_until(self, run: Run, due: int) -> int:
        """Return until which of its own times a run has its events. If that is before ``due``, ask its hubs."""
        at, until = due + run.clock_offset, self.by_run.get(run.id, 0)
        if until < at and run.id not in self._asking:
            self._asking[run.id] = asyncio.get_running_loop().create_task(self._ask(run.id, at))
        return until - run.clock_offset

    async def _ask(self, run_id: RunId, at: int) -> None:
        tries = 0
        while True:
            try:
                async with self._turns, asyncio.timeout(TURN_S):
                    await self._port.wait_for_events(run_id)
                break
            except RaftoralError, TimeoutError:
                if (tries := tries + 1) == TRIES_BEFORE_WARNING:
                    log.warning(
                        "a timer of run %s is due, and waits for the events of a topic that may precede it; "
                        "`raftoral doctor` shows groups that are down",
                        run_id,
                    )
                await asyncio.sleep(RETRY_S)
        del self._asking[run_id]
        self.by_run[run_id] = at
        self._on_answer(run_id)

    def forget(self, run_id: RunId) -> None:
        """Drop the question and the answer of a run that has ended."""
        self.by_run.pop(run_id, None)
        if (task := self._asking.pop(run_id, None)) is not None:
            task.cancel()

    def close(self) -> None:
        """Cancel all questions."""
        for run_id in [*self._asking]:
            self.forget(run_id)
