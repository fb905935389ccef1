"""Replays a tree of recorded runs on edited code, and keeps its events up to the first that does not replay.

The user debugs a recorded order with a child, inserts a step into the order, and types `reload`. The debugger must say
where a node's replay would diverge. Simulating the whole run again (`builder`) cannot decide that: a node records
several results together, and the end of a child arrives late, so even unchanged code could give another order of
events.

So each run is replayed on its own history first, and the earliest difference in the tree is the point from which
`raftoral_repl.reloading` simulates. An event is also dropped if its cause in another run is: a child cannot keep a
signal that its parent has not sent yet.

A *route* is the sequence of step paths from the top-level run to a child run. A `History` is one run with its
``children``; ``trace.history`` has its encoded events, and ``trace.events`` the decoded ones. A run that has restarted
has its continuation as a child under the path `NEXT`.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, TypeAlias

from raftoral.errors import NonDeterminismError
from raftoral.machines.send_queue import CLOSED
from raftoral.replay import history as h
from raftoral.replay.checking.divergence import explain
from raftoral.replay.interpreter import Replay
from raftoral_repl.forks.builder import cut_points
from raftoral_repl.forks.fork_run import start_on
from raftoral_repl.history import NEXT
from raftoral_repl.trace import Trace, path_of

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterator, Mapping, Sequence

    from raftoral.ids import RunId
    from raftoral_repl.forks.fork_run import Find
    from raftoral_repl.history import History, Route
    from raftoral_repl.languages.base import Code

Difference: TypeAlias = "tuple[Route, int]"
"""The route of a run, and the number of its first event that edited code does not repeat."""


def first_difference(old: History, counts: Mapping[Route, int]) -> Difference | None:
    """Return the earliest difference, given how many events each run repeats. Children win ties."""
    # Each is (time, order among events of that time, route, event number), so the smallest is the earliest.
    differences: list[tuple[int, int, Route, int]] = []
    for route, at in counts.items():
        run = old.at(route)
        # A run that repeats all its events has no difference.
        if at < len(run.times):
            # `sequence` numbers the events across all runs of the tree. Without it, the deepest run comes first.
            order = run.sequence[at] if run.sequence else -len(route)
            differences.append((run.times[at], order, route, at))
    if not differences:
        return None
    _time, _order, first_route, number = min(differences)
    return first_route, number


class Replayed:
    """The result of replaying ``old`` on ``code`` from the event ``started``, and its descendants on their code.

    ``ended`` has the routes of the children that have ended. A node never replays those, so they keep their old code if
    the new one diverges. ``find`` returns the new code of children from other files.
    """

    def __init__(
        self,
        old: History,
        code: Code,
        started: h.RunStarted,
        ended: Container[Route],
        find: Find,
    ) -> None:
        self._old, self._ended, self._find = old, ended, find
        self.outdated: list[Route] = []
        """The ended children that keep their old code."""
        # By route: each run's code and encoded events, and how many of those events are kept.
        self._runs: dict[Route, tuple[Code, list[bytes]]] = {}
        self._counts: dict[Route, int] = {}
        self.is_same_code = True
        """Whether every run has the hash that it had, and no bug that an edit of other code may have fixed."""
        self._replay((), code, started)
        self.difference = first_difference(old, self._counts)
        # Dropping the consequences in one run may remove the cause of an event in a further run.
        while self.difference and (lower_counts := dict(self._first_consequences())):
            self._counts |= lower_counts

    def _replay(self, route: Route, code: Code, started: h.RunStarted) -> None:
        """Count the events that replay on ``code``, for the run at ``route`` and then for its descendants."""
        run = self._old.at(route)
        # The first event names the code's version and hash, so it is rewritten for the new code.
        events = [start_on(code, started), *run.trace.history[1:]]
        self._runs[route] = code, events
        self._counts[route] = _replaying_count(code, run.trace.run_id, events)
        # An ended child that diverges goes back to its old code, and keeps all its events.
        if route in self._ended and self._counts[route] < len(events):
            self._runs[route] = run.trace.code, [*run.trace.history]
            self._counts[route] = len(events)
            self.outdated.append(route)
        # `meaning_hash` is the hash of the workflow's code. A parked run was stopped by a bug, which may be in code
        # that the hash does not cover.
        elif started.meaning_hash != code.definition.meaning_hash or run.is_parked:
            self.is_same_code = False
        requested = {e.path: e.version for e in run.trace.events if isinstance(e, h.ChildRequested)}
        for path, child in run.children.items():
            child_code = self._code_of_child(child, code, requested.get(path, 0))
            self._replay((*route, path), child_code, child.started)

    def _code_of_child(self, child: History, parent: Code, requested: int) -> Code:
        """Return a child's edited code from its parent's file, that file's imports or the project; else its old code.

        ``requested`` is the version that the parent has asked for, or 0 for the newest.
        """
        name, ran_on = child.started.name, child.started.version
        edited = parent.sibling(name, ran_on) or parent.sibling(name, requested)
        if edited is None:
            edited = parent.imported(name, requested)
        if edited is None:
            edited = self._find(name, ran_on)
        return edited or child.trace.code

    def _first_consequences(self) -> Iterator[tuple[Route, int]]:
        """Yield each run's first kept event whose cause in another run is not kept. Their times may be equal."""
        runs = dict(self._old.tree())
        dropped = {route: run.trace.events[self._counts[route] :] for route, run in runs.items()}
        # The ids of the messages whose sending is dropped.
        unsent = {e.id for events in dropped.values() for e in events if isinstance(e, h.RunAsked)}

        def still_closes(parent: Route, child_path: str) -> bool:
            """Return whether a parent keeps the event by which it closed a child: `ChildAbandoned`, or its own end."""
            kept = runs[parent].trace.events[: self._counts[parent]]
            abandoned = {e.path for e in kept if isinstance(e, h.ChildAbandoned)}
            return child_path in abandoned or not dropped[parent]

        def lacks_cause(route: Route, event: h.Event) -> bool:
            match event:
                # A child's end is gone if the child, or its last continuation, loses any event.
                case h.ChildEnded(path) if path in runs[route].children:
                    return bool(dropped[self._old.newest_route((*route, path))])
                # A child is cancelled or terminated. The reason `CLOSED` says that its parent has done that.
                case h.CancelRequested(reason) | h.RunEnded("terminated", [_, reason, *_]) if route:
                    return reason == CLOSED and not still_closes(route[:-1], route[-1])
                # A signal or an update has been received.
                case _ if isinstance(event, h.MailReceived):
                    _path, message_id, *_ = event
                    return message_id in unsent
                case _:
                    return False

        for route, run in runs.items():
            for position, event in enumerate(run.trace.events[: self._counts[route]]):
                if lacks_cause(route, event):
                    yield route, position
                    break

    def kept(self) -> History:
        """Return the tree on the new code, as it was before the difference. Its later events are kept for reuse."""
        if self.difference is None:
            return self._truncated((), lambda run: len(run.times))
        route, number = self.difference
        # A run always keeps its first event, the start.
        cut = max(1, number)
        clock = self._old.at(route).times[cut - 1]
        # `cut_of` says how many events each run of the tree has at that moment.
        cut_of = cut_points(self._old, route, cut, clock)
        return replace(self._truncated((), cut_of), clock=clock)

    def _truncated(self, route: Route, cut_of: Callable[[History], int]) -> History:
        """Return the run at ``route`` and its children on their new code, each with at most ``cut_of(run)`` events."""
        run, (code, events) = self._old.at(route), self._runs[route]
        cut = max(1, min(cut_of(run), self._counts[route]))
        started = {e.path for e in run.trace.events[:cut] if isinstance(e, h.ChildRequested)}
        children, unused = {}, {**run.unused_children}
        for path, child in run.children.items():
            # A continuation has no `ChildRequested`. It exists if the run keeps all its events.
            is_kept_restart = path == NEXT and cut == len(events)
            if path in started or is_kept_restart:
                children[path] = self._truncated((*route, path), cut_of)
            else:
                unused[path] = child
        return replace(
            run,
            trace=Trace(code, run.trace.run_id, events[:cut]),
            times=run.times[:cut],
            sequence=run.sequence[:cut],
            # The positions of the events that an earlier simulation has caused itself.
            derived=frozenset(each for each in run.derived if each < cut),
            # The recorded results after the cut, and the children that have not started, stay for the simulation to
            # reuse.
            unused_events=[*run.external_events(cut)],
            children=children,
            unused_children=unused,
        )


def _replaying_count(code: Code, run_id: RunId, events: Sequence[bytes]) -> int:
    """Return how many events replay on the code.

    A replay alone may fail too late: it notices an inserted checkpoint only at a later event. So `explain`, which
    compares the steps, gives an upper bound, and the replay looks for an earlier failure.
    """
    divergence = explain(run_id, code.begin(), events)
    end = len(events) if divergence is None or divergence.position is None else divergence.position
    # With `lockstep`, the code never runs ahead of the events that it has been fed.
    with closing(Replay(run_id, code.begin(), lockstep=True, known=events)) as replay:
        for count, data in enumerate(events[:end]):
            event = h.decode(data)
            # What the code waits for at this event's step, if anything.
            wait = replay.waits.get(path_of(event))
            # `ok` is false for a step that has failed. Its value is an error, to which no declared type applies.
            has_value = getattr(event, "ok", True)
            # Suppose that the edit has changed a step's result type. The code may diverge only where it uses the
            # result, but the recorded result itself must go. If nothing diverges, it can stay.
            if divergence and wait and has_value and not code.accepts(wait, event):
                return count
            try:
                replay.feed(data)
            except NonDeterminismError:
                return count
    return end
