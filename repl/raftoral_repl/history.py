"""A history with its times, its origin and the histories of its children: one tree of runs."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from raftoral.replay import history as h
from raftoral_repl.trace import path_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from raftoral.replay.waits import Wait
    from raftoral.values import Value
    from raftoral_repl.trace import Trace

Outcome: TypeAlias = "Value | BaseException"
Route: TypeAlias = "tuple[str, ...]"
"""The paths of the steps that lead from the top run down to one of its descendants."""

NEXT: Final = "(restart)"
"""Among the children, the key of the run's own next generation."""
BY_USER: Final = "cancelled in the debugger"


class Recorded(NamedTuple):
    """An event that came from outside of the code, and what the code had asked for."""

    time: int
    number: int
    event: h.Event
    wait: Wait | None


@dataclass(eq=False)
class History:
    """The recorded history, a local run, a fork that ``change`` made of ``parent``, or a child in one of these.

    ``clock`` is its time at the end. ``mail`` and ``requests`` have the signals and updates that the user sent and the
    code has not taken, ``unused`` the recorded answers that it has not asked for, ``spare`` the children that it has
    not asked for, ``mocks`` an outcome for each of some activities and workflows. ``turns`` number the events of
    the whole tree in their order. ``may_diverge``: a script expects that.
    """

    name: str
    trace: Trace
    times: Sequence[int]
    clock: int
    parent: History | None = None
    change: str = ""
    mail: Sequence[tuple[str, Value]] = ()
    unused: Sequence[Recorded] = ()
    mocks: Mapping[str, object] = field(default_factory=dict)
    may_diverge: bool = False
    requests: Sequence[tuple[str, Value]] = ()
    children: dict[str, History] = field(default_factory=dict)
    spare: Mapping[str, History] = field(default_factory=dict)
    turns: Sequence[int] = ()
    is_local: bool = False

    @property
    def started(self) -> h.RunStarted:
        """The first event."""
        first = self.trace.events[0]
        assert isinstance(first, h.RunStarted)
        return first

    @property
    def is_over(self) -> bool:
        """Whether this generation has its last event."""
        return isinstance(self.trace.events[-1], h.RunEnded | h.ContinuedAsNew)

    @property
    def newest(self) -> History:
        """The last generation of this run."""
        return self.children[NEXT].newest if NEXT in self.children else self

    def at(self, route: Route) -> History:
        """Return a descendant; `KeyError` if there is none."""
        found = self
        for path in route:
            found = found.children[path]
        return found

    def tree(self, route: Route = ()) -> Iterator[tuple[Route, History]]:
        """Yield this history and all below it, each before its children."""
        yield route, self
        for path, child in self.children.items():
            yield from child.tree((*route, path))

    def spans(self) -> dict[str, tuple[int, int]]:
        """Return when each step was asked for, and when its last event came; an open one lasts to the end."""
        trace = self.trace
        ends = {path_of(event): time for event, time in zip(trace.events, self.times, strict=True)}
        ends |= dict.fromkeys(trace.waits, self.clock)
        starts = {
            path: self.times[max(0, position - 1)] for path, position in trace.asked_after.items()
        }
        return {path: (began, ends.get(path, began)) for path, began in starts.items()}

    def answers(self, start: int) -> Iterator[Recorded]:
        """Yield what came from outside of the tree from event ``start`` on, and what is still unused."""
        for number, event in enumerate(self.trace.events[start:], start):
            asked = self.trace.asked.get(path_of(event))
            when = self.times[number], self.turns[number] if self.turns else number
            if isinstance(event, h.CancelRequested):
                if not self.started.parent or event.reason == BY_USER or not self.turns:
                    yield Recorded(*when, event, None)
            elif isinstance(event, h.HistoryFull | h.StepSkipped | h.LimitsRenewed):
                yield Recorded(*when, event, None)
            elif isinstance(event, h.ChildEnded) and self.runs_again(event.path):
                continue
            elif asked is not None and not isinstance(event, h.Yielded):
                yield Recorded(*when, event, asked[1])
        yield from self.unused

    def runs_again(self, path: str) -> bool:
        """Return whether a fork gets the end of a child by running it: its history is here from its start."""
        child = self.children.get(path)
        return child is not None and child.started.generation == 0 and not child.trace.problem


def steps_of(route: Route) -> Route:
    """Return a route without the restarts in it."""
    return tuple(path for path in route if path != NEXT)
