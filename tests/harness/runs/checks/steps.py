"""Pairs the calls that the services have seen with the events of their steps."""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

from raftoral.replay import history as h
from tests.harness.runs.reading import subject_of
from tests.harness.runs.record import NEVER


class Step(NamedTuple):
    """The calls of a step, and the histories that it belongs to: one, and those of its run's retries."""

    calls: list
    histories: list

    @property
    def events(self):
        """The times and events of the step in its first history."""
        path = self.calls[0].path
        return [(at, e) for at, e in self.histories[0].timed() if getattr(e, "path", "") == path]

    @property
    def ended_at(self):
        """When the step first ended."""
        return min((at for at, e in self.events if isinstance(e, h.ActivityEnded)), default=NEVER)

    @property
    def stopped_at(self):
        """When the step was first cancelled, or its run was terminated."""
        times = [at for at, event in self.events if is_cancellation(event)]
        times += [
            at for at, e in self.histories[0].timed() if getattr(e, "status", "") == "terminated"
        ]
        return min(times, default=NEVER)

    def of(self, kind):
        """Return the events of a kind in all histories, also those of a saga that asks for the step's outcome."""
        events = (event for history in self.histories for event in history.of(kind))
        return [each for each in events if subject_of(each.path) == self.calls[0].path]


def is_cancellation(event):
    """Return whether an event ends a step because its branch was cancelled."""
    return isinstance(event, h.ActivityEnded) and not event.ok and event.value[0] == "Cancelled"


def steps_of(record):
    """Yield each `Step` that has made a call."""
    for run, histories in record.histories.items():
        if record.tally.skips(run_expired=not all(each.events for each in histories)):
            continue
        starts, calls = defaultdict(list), defaultdict(list)
        for history in histories:
            starts[history.events[0].generation].append(history)
        for call in record.services.calls:
            if call.run == run:
                start = max((n for n in starts if n <= call.generation), default=min(starts))
                calls[start, call.path].append(call)
        for (start, _), each in calls.items():
            yield Step(each, starts[start])
