"""Runs a node's periodic work on its Raft ticks.

A node has many periodic jobs, such as checking its disk and its peers. With a timer for each, an idle node would wake
up that much more often, and wake-ups are most of what it costs. Raft's timer has to tick anyway, so the jobs share it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


@dataclass(slots=True)
class _Job:
    work: Callable[[], object]
    interval_s: float
    due_at: float = -math.inf


class PeriodicJobs:
    """Calls each job at the first tick, and then at the tick nearest to the end of its interval."""

    def __init__(
        self, clock: Callable[[], float], tick_s: float, on_error: Callable[[Exception], None]
    ) -> None:
        """If a job raises, all jobs are stopped and ``on_error`` is called."""
        self._clock = clock
        self._tolerance_s = tick_s / 2
        self._on_error = on_error
        self._jobs: list[_Job] = []

    def add(self, interval_s: float, work: Callable[[], object]) -> None:
        """Call ``work`` every ``interval_s`` seconds. Missed calls are not made up."""
        self._jobs.append(_Job(work, interval_s))

    def tick(self) -> None:
        """Call the jobs that are due."""
        now = self._clock()
        try:
            for job in self._jobs:
                if job.due_at <= now:
                    # Without the tolerance, a tick that comes a little early would delay the job by a whole tick.
                    job.due_at = now + job.interval_s - self._tolerance_s
                    job.work()
        except Exception as error:
            self.stop()
            self._on_error(error)

    def stop(self) -> None:
        """Remove all jobs."""
        self._jobs.clear()
