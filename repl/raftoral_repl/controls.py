"""What controls a run from outside its code, for the debugger: a pause, a delayed start and a time limit.

A run starts at 09:00 with ``cancel_after`` of one hour. An operator pauses it at 09:30, and resumes it at 11:00. A node
does not cancel it at 10:00: the limit is suspended while a run needs an operator, and then starts again, so it ends at
12:00. A *fork*, the debugger's changed copy of a history, has no node, but must cancel at the same time.

`Controls` reads from the events when a run was paused or delayed, or had a *held* step, which waits for an operator's
decision. The planned start and the limit, the run's *alarms*, are not in its history, so `alarms_of` takes them from
the run's view. The rules are those of `raftoral.machines.runs.alarms`.

A *generation* is one history of a run id; a run that continues as new starts the next. A *parked* run is blocked, for
example by a bug, and needs an operator too. So does a run while it awaits a child that needs one.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.machines.queues import queued_runs
from raftoral.machines.reasons import is_time_limit
from raftoral.machines.runs.held_runs import is_pause_for_capacity
from raftoral.replay import history as h

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.interface.views import RunView
    from raftoral_repl.forks.fork_run import ForkRun
    from raftoral_repl.history import History

NEVER: Final = h.DUE_MAX + 1
# A history records a delayed start as this pause.
DELAY: Final = h.Paused(queued_runs.DELAYED)
ALARM_LAG_MS: Final = 5_000
"""How long a node may take to act on an alarm. Times that differ by less count as the same."""


class Alarms(NamedTuple):
    """When a delayed run starts, its time limit as a duration, and the earliest end of that limit. 0 means none."""

    starts_at: int = 0
    cancel_after: int = 0
    cancels_at: int = 0


NO_ALARMS: Final = Alarms()


@dataclass
class Interval:
    """The times of a state that started with the event at ``position``."""

    position: int
    start: int
    end: int = NEVER


class Controls:
    """The pauses and holds of one generation. A wait in a queue is no pause here, since a fork ignores queues."""

    def __init__(self, events: Iterable[tuple[h.Event, int]]) -> None:
        self.is_delayed = self.is_paused = False
        # When the run's delay ended; 0 if it has not, or had none.
        self.delayed_until = 0
        # The times in which the run was paused or had a held step.
        self.operator_waits: list[Interval] = []
        self.awaited_until: dict[str, int] = {}
        """Until when the run has awaited each child, by path."""
        # The times in which it was paused or delayed.
        self._stops: list[Interval] = []
        self._held: set[str] = set()
        for position, (event, time) in enumerate(events):
            self.add(position, event, time)

    @property
    def is_stopped(self) -> bool:
        """Whether the run starts no steps."""
        return self.is_paused or self.is_delayed

    def add(self, position: int, event: h.Event, time: int) -> None:
        """Record the generation's next event."""
        self._note_pause(event, time)
        self._note_hold(event)
        self._note_child(event, time)
        needs_operator = self.is_paused or bool(self._held)
        has_ended = isinstance(event, h.GenerationEnd)
        self._track(self._stops, position, time, is_on=self.is_stopped)
        self._track(self.operator_waits, position, time, is_on=needs_operator and not has_ended)

    def _note_pause(self, event: h.Event, time: int) -> None:
        """Update whether the run is delayed or paused.

        A `Paused` event has one of three meanings, by its reason: a delayed start, an operator's pause, or a wait for
        capacity, as in a queue.
        """
        match event:
            case h.Paused(queued_runs.DELAYED):
                self.is_delayed, self.is_paused = True, False
            case h.Paused(reason) if not is_pause_for_capacity(reason):
                self.is_paused = True
            # This `Paused` is a wait for capacity. Like `Resumed`, it shows that the delay or the pause is over.
            case h.Paused() | h.Resumed():
                self.delayed_until = time if self.is_delayed else self.delayed_until
                self.is_delayed = self.is_paused = False
            # No `Resumed` follows these. `unadmitted` means that the run was cancelled before it could start.
            case h.CancelRequested(unadmitted=True) | h.RunEnded():
                self.is_delayed = self.is_paused = False
            case _:
                pass

    def _note_hold(self, event: h.Event) -> None:
        """Update the held steps. A hold lasts from a failed attempt until the step is decided, ends or is skipped."""
        match event:
            case h.AttemptFailed() if event.held:
                self._held.add(event.path)
            case h.StepResolved() | h.ActivityEnded() | h.StepSkipped():
                self._held.discard(event.path)
            case _:
                pass

    def _note_child(self, event: h.Event, time: int) -> None:
        """Update `awaited_until`. A child that is not detached is awaited until it ends, or the run gives it up."""
        match event:
            case h.ChildRequested(detached=False):
                self.awaited_until[event.path] = NEVER
            case h.ChildEnded() | h.ChildAbandoned(awaited=False):
                self.awaited_until[event.path] = time
            case _:
                pass

    def _track(self, intervals: list[Interval], position: int, time: int, *, is_on: bool) -> None:
        """Open an interval if the event at ``position`` has turned its state on, or close the last one if off."""
        was_on = bool(intervals) and intervals[-1].end == NEVER
        if is_on and not was_on:
            # A delay also stops the steps that the code has requested at its start, so it counts from position 0.
            intervals.append(Interval(0 if self.is_delayed else position, time))
        elif was_on and not is_on:
            intervals[-1].end = time

    def attempt_start(self, position: int, due: int) -> int:
        """Return when an attempt really starts; `NEVER` if a pause still stops it.

        Its step was requested by the event at ``position``, and the attempt would be ``due`` then without pauses.
        """
        for each in self._stops:
            # A stop delays the attempt if the step was requested after the stop began, or if the attempt is due after
            # that. Otherwise the attempt had started already, and is not affected.
            if position >= each.position or due > each.start:
                due = max(due, each.end)
        return due


def needed_operator_until(run: History | ForkRun, until: int = NEVER) -> int:
    """Return when a run or an awaited descendant last needed an operator; 0 if never, ``until`` if it still does."""
    controls = run.controls
    ends = [each.end for each in controls.operator_waits if each.start <= until]
    for path, child in run.children.items():
        # A child counts only for as long as the run has awaited it. But `children` also has the run's own next
        # generation, which always counts. It is recognized by having the same `newest` generation as the run.
        is_next_generation = child.newest is run.newest
        awaited = NEVER if is_next_generation else controls.awaited_until.get(path, 0)
        ends.append(needed_operator_until(child, min(until, awaited)))
    return until if run.is_parked else min(until, max(ends, default=0))


def is_overdue(event: h.Event) -> bool:
    """Return whether an event is the cancellation at a time limit."""
    return isinstance(event, h.CancelRequested) and is_time_limit(event.reason)


def alarms_of(history: History, view: RunView | None) -> Alarms:
    """Return the alarms of a recorded run, as far as they are known."""
    # The view has the planned start, if it still knows one. Otherwise take the time at which the delay ended.
    starts_at = (view and view.starts_at) or history.controls.delayed_until
    if view is None or not (limit := view.cancel_after_ms):
        return Alarms(starts_at)
    # The end of the limit if it was never suspended.
    planned_end = (starts_at or history.times[0]) + limit
    operator_needed_until = needed_operator_until(history)
    actual_end = _actual_end_of_limit(history, view, planned_end)
    # A fork of a live parked run stands for corrected code, which ends the park at the cluster's current time
    # (`history.now`). The whole limit then starts again.
    if view.status == "parked" and history.now:
        return Alarms(starts_at, limit, max(starts_at, history.now) + limit)
    # In the module's example, the pause in the history explains why the limit ends at 12:00. A fork then gets the
    # planned 10:00, and applies its own pauses to that.
    if operator_needed_until and actual_end <= operator_needed_until + limit + ALARM_LAG_MS:
        return Alarms(starts_at, limit, planned_end)
    # Retrying the run, restoring a backup and ending a park restart the limit without an event. A fork cannot derive
    # such an end, so it gets the actual one.
    return Alarms(starts_at, limit, actual_end)


def _actual_end_of_limit(history: History, view: RunView, planned_end: int) -> int:
    """Return when a run's time limit ends on the cluster, or an estimate if the view no longer says."""
    if view.cancels_at:
        return view.cancels_at
    events = zip(history.times, history.trace.events, strict=True)
    cancels = (time for time, event in events if isinstance(event, h.CancelRequested))
    ran_until = next(cancels, history.times[-1])
    # An overdue run was cancelled by its limit. Any other run got that far without reaching it, so it ends later.
    return ran_until if view.overdue else max(planned_end, ran_until + 1)
