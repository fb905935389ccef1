"""What happened in a story, from three witnesses: the callers, the services and the node."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from raftoral.replay.history import ContinuedAsNew, RunAsked, RunEnded
from tests.harness.runs.story import ON_DEMAND
from tests.harness.runs.tally import Tally

if TYPE_CHECKING:
    from raftoral.interface.views import RunView, ScheduleView, StreamItem
    from raftoral.replay.history import Event
    from tests.harness.runs.services import Services
    from tests.harness.runs.story import Action, Story

NEVER = 1 << 62


class Violation(NamedTuple):
    """A broken law. Its name is ``family/what went wrong``, and holds nothing that varies between stories."""

    law: str
    detail: str


@dataclass
class Request:
    """One call of a caller, and its outcome. Times are milliseconds."""

    do: str
    run: str
    started: int
    calls_before: int
    """How many calls the services had seen when it started."""
    action: Action = field(default_factory=dict)
    before: RunView | None = None
    name: str = ""
    """The name of the message, or the path of the step."""
    payload: str = ""
    message_id: str = ""
    ended: int | None = None
    outcome: Literal["ok", "refused", "unknown"] = "unknown"
    value: Any = None
    """The response or the error."""
    repeat: bool = False
    """Whether the same request, with the same id, was made before."""

    @property
    def id(self):
        """The request id that the caller chose, if any."""
        return self.action.get("id")

    @property
    def has_start(self):
        """Whether it is a signal or an update with start."""
        return self.action.get("do") == "signal_with_start" or "start" in self.action


class History(NamedTuple):
    """The events of one generation, and their times."""

    events: list[Event]
    times: list[int]
    recorded: list[Event] | None = None
    """The events as the node has them, if `events` are respelled."""

    def timed(self):
        """Return pairs of time and event."""
        return zip(self.times, self.events, strict=True)

    def of(self, kind):
        """Return the events of a kind."""
        return [event for event in self.events if isinstance(event, kind)]

    @property
    def continued(self):
        """Whether the generation ended by continuing as new."""
        return bool(self.events) and isinstance(self.events[-1], ContinuedAsNew)

    @property
    def completed(self):
        """Whether the generation ended with a result."""
        return any(
            end.status == "completed" for end in self.events[-1:] if isinstance(end, RunEnded)
        )


EXPIRED = History([], [])


@dataclass
class Record:
    """All that the laws judge."""

    story: Story
    services: Services
    slack_ms: int
    violations: list[Violation] = field(default_factory=list)
    requests: list[Request] = field(default_factory=list)
    outages: list[tuple[int, int]] = field(default_factory=list)
    only_stops: bool = False
    """Whether each of these outages is a graceful stop."""
    followed: dict[int, list[Event]] = field(default_factory=dict)
    """The events of ``r0`` that `follow` yielded, by generation."""
    watched: list[RunView] = field(default_factory=list)
    """The states of ``r0`` that `watch` yielded."""
    streamed: list[StreamItem] = field(default_factory=list)
    """The items of ``r0`` that `stream` yielded while it ran."""
    streams: dict[str, list[StreamItem]] = field(default_factory=dict)
    """The stream of each run that has ended, if the story emits."""
    schedule: ScheduleView | None = None
    """The schedule, just before it was dropped."""
    dropped_at: int = NEVER
    in_order: bool = True
    """Whether calls that overlap reach the log in the order of their starts, as they do through a single node."""
    due_at: dict[str, int] = field(default_factory=dict)
    """The earliest start of each delayed run."""
    observed: list[tuple[int, dict[str, RunView]]] = field(default_factory=list)
    """The live runs at many times, if the story has a time limit."""
    calm_at: int = NEVER
    ended_at: int = NEVER
    views: dict[str, RunView] = field(default_factory=dict)
    """The final state of each run, also if it has expired since."""
    histories: dict[str, list[History]] = field(default_factory=dict)
    """The generations of each of these runs."""
    exported: list[tuple[str, History]] = field(default_factory=list)
    """The generations that were exported, with the ids of their runs. A later run may have taken such an id."""
    comparisons: Counter[str] = field(default_factory=Counter)
    """How the comparisons of its runs with another place have ended; see `tests.harness.runs.comparison`."""
    skipped_replays: Counter[str] = field(default_factory=Counter)
    """The checked skips, by the kinds of their runs' steps; see `tests.harness.skipped_replays`."""
    delayed_attempts: int = 0
    """How many attempts have waited in the throttle."""
    tally: Tally = field(default_factory=Tally)

    @property
    def laws(self):
        """The names of the broken laws."""
        return [*dict(self.violations)]

    @property
    def is_exact(self):
        """Whether a call takes no time, as on one node in virtual time."""
        return self.in_order and self.slack_ms < 1000

    def accepted(self, run, *actions):
        """Return the requests of these kinds that may have taken effect, on one run or (None) on any."""
        return [
            request
            for request in self.requests
            if request.do in actions and request.outcome != "refused" and run in (None, request.run)
        ]

    def inherited(self, run, *actions):
        """Like `accepted`, for a run and its ancestors."""
        return [each for each in self.accepted(None, *actions) if is_within(run, each.run)]

    def has_preceded(self, at, requests):
        """Return whether one of these requests may have taken effect by a time."""
        return any(each.started <= at + self.slack_ms for each in requests)

    def had_outage(self, at):
        """Return whether an outage may have started by a time."""
        return any(started <= at + self.slack_ms for started, _ in self.outages)

    def is_copied(self, run, event):
        """Return whether a fork may have copied an event from its source."""
        sources = [each.run for each in self.accepted(None, "fork") if each.name == run]
        return any(
            not history.events or event in history.events
            for source in sources
            for history in self.histories.get(source, [EXPIRED])
        )

    def with_start(self, run):
        """Return the callers' messages with start that may have reached a run. An update may be refused afterwards."""
        updates = [each for each in self.requests if (each.do, each.run) == ("submit", run)]
        return [each for each in self.accepted(run, "signal") + updates if each.has_start]

    def asks(self):
        """Return the steps on other runs that were sent, in all histories."""
        histories = (each for generations in self.histories.values() for each in generations)
        return [ask for history in histories for ask in history.of(RunAsked)]

    def is_cancelled_by_run(self, run):
        """Return whether a step has requested the cancellation of a run."""
        return any((ask.verb, ask.target) == ("cancel", run) for ask in self.asks())

    def lineage(self, run):
        """Return the generations of a run that no retry or new start has replaced."""
        *earlier, last = self.histories[run]
        restarts = self.restarts(run)
        return [
            *[each for each in earlier if each.continued or (restarts and each.completed)],
            last,
        ]

    def restarts(self, run):
        """Return the times at which a message may have started a new generation of a run."""
        if run != ON_DEMAND and not self.with_start(run):
            return []
        histories = self.histories.get(run, [])
        return [
            history.times[0]
            for n, history in enumerate(histories[1:], 1)
            if history.events
            and history.events[0].generation == n
            and not histories[n - 1].continued
        ]

    def replacements(self, run):
        """Return the times at which a retry has replaced a child, because its parent passed another input."""
        return [new.times[0] for _, new in self._replaced_and_new(run)]

    def replaced(self, run):
        """Return the last generation before each of the `replacements`."""
        return [old for old, _ in self._replaced_and_new(run)]

    def _replaced_and_new(self, run):
        return [
            (old, new)
            for old, new in pairwise(self.histories[run] if "/" in run else ())
            if old.events
            and new.events
            and not old.continued
            and arguments(old.events[0].input) != arguments(new.events[0].input)
        ]

    def was_purged(self, run):
        """Return whether a signal has started a new run with an id after a purge, which forgets its messages."""
        first, started_at = self.histories[run][0], self.views[run].started_at
        is_older = not first.times or first.times[0] < started_at - self.slack_ms
        return is_older and bool(self.restarts(run))

    def events(self, run, kind):
        """Return the events of a kind in the `lineage` of a run."""
        return [event for history in self.lineage(run) for event in history.of(kind)]


def is_within(run, ancestor):
    """Return whether a run is ``ancestor`` or one of its descendants."""
    return f"{run}/".startswith(f"{ancestor}/")


def is_scheduled(run):
    """Return whether the schedule started a run itself."""
    return run.startswith("s@") and "/" not in run


def arguments(value):
    """Return the generations and the kept values in the input of a run."""
    return (value["generations"], value["kept"]) if isinstance(value, dict) else tuple(value)
