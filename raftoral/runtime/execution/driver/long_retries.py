"""Tracks since when the steps of a node's own runs have been failing, for `raftoral doctor`.

A step whose service is down may be retried for hours, while its run looks like any other running one. So doctor counts
the runs with a step that has been failing for 15 minutes. For that, the executor passes on the committed events of its
runs, from which this module keeps ``{"order-1": {"charge": time of the first failure}}``.

It needs no replay, so runs that are not in memory count too. Nothing is stored: each `AttemptFailed` says since when
its step has been failing, so a new owner learns of a step at its next failure.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.machines.records import runs
from raftoral.replay.effects.sagas import OUTCOME
from raftoral.replay.history import ActivityEnded, AttemptFailed, StepSkipped, decode

if TYPE_CHECKING:
    from raftoral.ids import RunId
    from raftoral.machines.records.runs import Run

LONG_MS: Final = 15 * 60_000


class LongRetries:
    """The steps that are being retried in one group."""

    def __init__(self) -> None:
        self.by_run: dict[RunId, dict[str, int]] = {}
        """For each run and the path (the name) of each such step, the time of the step's first failure."""

    def note(self, run: Run, events: list[bytes]) -> None:
        """Process the committed events of a run that is tracked, or that has a failed attempt among them."""
        steps = self.by_run.pop(run.id, {})
        for event in map(decode, events):
            # The step will be attempted again, unless it is `held`: then it waits for an operator.
            if isinstance(event, AttemptFailed) and not event.held:
                if event.failing_since:
                    # Times in events are on the run's own clock. Adding the offset converts them to the clock of the
                    # group's log, which `count_long` uses.
                    steps[event.path] = event.failing_since + run.clock_offset
            elif isinstance(event, AttemptFailed | ActivityEnded | StepSkipped):
                steps.pop(event.path, None)
                # A saga may repeat a step to find out whether it has done its work. That repetition has the step's path
                # with the suffix `OUTCOME`, and is over too.
                steps.pop(event.path + OUTCOME, None)
        # A run that is paused, stopped or over makes no attempts.
        if steps and run.status == runs.RUNNING:
            self.by_run[run.id] = steps

    def count_long(self, now: int) -> int:
        """Return the number of runs with a step that has been failing for `LONG_MS`."""
        return sum(min(steps.values()) <= now - LONG_MS for steps in self.by_run.values())
