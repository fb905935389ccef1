"""Delays a run's timer until the run has received the topic events that were published before the timer was due.

An order awaits the event `paid` of a topic, and gives up at 12:00. The payment is published at 11:59:59. But the topic
is kept in another Raft group, whose message reaches the order only at 12:00:01. If the timer fired on time, the order
would be cancelled although the payment was acknowledged in time.

So before such a timer fires, the node that executes the run (`raftoral.owner.barrier`) calls
`TopicAnswers.delivered_until`. That starts a *question*: a wait until this node has the events that the run's topics
have committed so far. The *answer* is the time until which the run has all its events. The timer waits for it, however
long a group is down.

The answers are kept here and not in the run's replay, so a run may be dropped from memory while it waits.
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
"""How long one try may count among the `ASKING_MAX`. Runs whose topics are down must not block the others."""
RETRY_S: Final = 1.0
TRIES_BEFORE_WARNING: Final = 6


class TopicAnswers:
    """The questions and answers of the runs in one group that subscribe to topics."""

    def __init__(self, port: Port, on_answer: Callable[[RunId], None]) -> None:
        self.by_run: dict[RunId, int] = {}
        """The latest answer for each run, as a time on the clock of the group's log."""
        self._port, self._on_answer = port, on_answer
        self._asking: dict[RunId, asyncio.Task[None]] = {}
        self._turns = asyncio.Semaphore(ASKING_MAX)

    @property
    def unanswered(self) -> int:
        """The number of runs that wait for an answer."""
        return len(self._asking)

    def delivered_until(self, run: Run, due: int) -> int:
        """Return the time until which a run has all its events. If that is before ``due``, start a question.

        Both are in the run's own time, which differs from the log's by ``clock_offset``. ``on_answer`` is called with
        the run's id when the question is answered.
        """
        at, until = due + run.clock_offset, self.by_run.get(run.id, 0)
        if until < at and run.id not in self._asking:
            self._asking[run.id] = asyncio.get_running_loop().create_task(self._ask(run.id, at))
        return until - run.clock_offset

    async def _ask(self, run_id: RunId, at: int) -> None:
        """Wait for a run's events, for as long as it takes, and then record ``at`` as the answer."""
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
        # The timer was due before the question started, so the wait has covered all that was published until then.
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
