"""Breakpoints, watchpoints and catchpoints. Each resolves to a set of stops, so it works in both directions.

The debugger replays a run's history once, and records a `Trace`: the list of all *stops*, the points where it can
pause. A stop is before a statement, before an event of the history, at an error, or at the end. Moving forwards or back
only changes the index in `Trace.stops`. So ``break 12`` is just the set of indexes of the stops at line 12, its *hits*.
``trace.code`` is the workflow's code, and evaluates expressions in its language.

A step's *path* is its full name within the run, such as ``pages[7]/fetch``, and its *key* is the last segment.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Literal, get_args
from weakref import WeakKeyDictionary

from raftoral.advice import wording
from raftoral.errors import UsageError
from raftoral.replay.history import Event
from raftoral.replay.keys import without_decision
from raftoral_repl.languages.base import NO_NAMES
from raftoral_repl.trace import path_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from raftoral.lang.inspecting import Typed
    from raftoral_repl.languages.base import Frame
    from raftoral_repl.trace import Trace

EVENT_KINDS = sorted(f"event:{kind.__name__}" for kind in get_args(Event))


@dataclass(eq=False)
class Breakpoint:
    """Stops a move at a location (see `stops_at`), when an expression changes, or when an error is raised.

    ``what`` is the location, the expression or the error name, depending on ``kind``. With ``once``, the breakpoint
    is removed after its first hit.
    """

    kind: Literal["break", "watch", "catch"]
    what: str
    condition: str = ""
    once: bool = False
    enabled: bool = True
    # The values that the user has named with the debugger's command `let`. Expressions may use them.
    _names: Mapping[str, Typed] = field(default_factory=lambda: NO_NAMES, repr=False)
    # For each trace, the stops that it hits, each with a message to display.
    _hits: WeakKeyDictionary[Trace, dict[int, str]] = field(
        default_factory=WeakKeyDictionary, repr=False
    )

    def __str__(self) -> str:
        return f"{self.what or 'any error'}{self.condition and ' if '}{self.condition}"

    def check(self, trace: Trace) -> None:
        """Compute and cache the hits in ``trace``. Raises `UsageError` if the location or expression is invalid."""
        if self.kind == "watch":
            hits = _watch_hits(trace, self.what, self._names)
        elif self.kind == "catch":
            raised = ((at, stop.error) for at, stop in enumerate(trace.stops) if stop.error)
            # A catchpoint without a name matches any error. Only the hits of a watchpoint have a message.
            hits = {at: "" for at, error in raised if self.what in ("", _error_name(error))}
        else:
            hits = dict.fromkeys(stops_at(trace, self.what), "")
        if self.condition and hits:
            hits = self._where_condition_holds(trace, hits)
        self._hits[trace] = hits

    def _where_condition_holds(self, trace: Trace, hits: dict[int, str]) -> dict[int, str]:
        """Return the hits at which the condition is true.

        A trace keeps no variables, so `Trace.visit` replays the run and evaluates the condition on the way. It does so
        at statements only. Each stop's ``statement`` is the index of the one whose variables it shows.
        """
        # Each result is a bool, or the error that the evaluation has raised.
        results = trace.visit(
            (trace.stops[at].statement for at in hits),
            lambda scope: bool(trace.code.evaluate(self.condition, scope).value),
            self._names,
        )
        # The condition may fail at some hits, where a variable is not set yet. Only failing at all of them is an
        # error.
        if results and not any(isinstance(each, bool) for each in results.values()):
            raise UsageError(
                f"the condition cannot be evaluated at that location: {next(iter(results.values()))}"
            )
        return {
            at: message
            for at, message in hits.items()
            if results.get(trace.stops[at].statement) is True
        }

    def move(self, place: str) -> None:
        """Move the breakpoint to another location."""
        self.what = place
        self._hits.clear()

    def use_names(self, names: Mapping[str, Typed]) -> None:
        """Let its expressions use the values of `let`."""
        self._names = names
        self._hits.clear()

    def hits(self, trace: Trace) -> dict[int, str]:
        """Return the stops that it hits in a trace, each with a message to display."""
        if trace not in self._hits:
            # The breakpoint may have been set on another trace, such as the one before a fork changed the run's course.
            # If its location does not exist in this one, it has no hits.
            with suppress(UsageError):
                self.check(trace)
        return self._hits.setdefault(trace, {})


def _error_name(text: str) -> str:
    """Return the name at the start of an error's text, such as ``Declined`` for ``Declined: no funds``."""
    head, _, _ = text.partition(":")
    name, _, _ = head.partition(" (")
    return name


def parse_line(place: str) -> tuple[str, int] | None:
    """Parse ``12`` or ``app.py:12`` into file and line; return None for any other string."""
    match = re.fullmatch(r"(?:(.*):)?([0-9]{1,9})", place)
    return None if match is None else (match[1] or "", int(match[2]))


def stops_at(trace: Trace, place: str) -> list[int]:
    """Return the indexes of the stops at a location.

    A location is a line, a function (its first statement), or the events of a key, an activity or an event kind
    (``event:TimerFired``). The result may be empty. Raises `UsageError` for a name that is in neither the history
    nor the code.
    """
    if parsed := parse_line(place):
        named_file, line = parsed
        file = named_file or trace.code.file
        files = {each for each in {stop.file for stop in trace.stops} if matches_file(each, file)}
        stops = enumerate(trace.stops)
        return [
            at for at, s in stops if s.line == line and s.kind == "statement" and s.file in files
        ]
    # The code may import an activity under an alias, whereas the history has its real name.
    place = trace.code.callee_name(place)
    # `event_stops` has the index of each event's stop. Events that the replay has not reached have none.
    pairs = zip(trace.event_stops, trace.events, strict=False)
    indexes = [at for at, event in pairs if place in _event_locations(trace, event)]
    # If no event matches, take the name for that of a function.
    indexes = indexes or _function_entries(trace, place)
    # A name without hits is valid if it is an event kind, something that the code can call, or a step that is still
    # pending (`waits`). Anything else is probably a typo.
    if not indexes and place not in (*EVENT_KINDS, *trace.code.callables(), *trace.waits):
        raise UsageError(
            f"no step, activity or function `{place}` in this history"
            f"{did_you_mean(place, [*known_locations(trace), *trace.code.callables()])}"
        )
    return indexes


def _function_entries(trace: Trace, function: str) -> list[int]:
    """Return the index of the first stop in each call of a function."""
    first_stops: dict[Frame, int] = {}
    for at, stop in enumerate(trace.stops):
        # The frame of an ordinary call is named "f()". That of a concurrent branch is named by its path, and has the
        # function that it runs in `function`.
        if stop.frame.name == f"{function}()" or (
            stop.frame.function == function and stop.kind == "statement"
        ):
            first_stops.setdefault(stop.frame, at)
    return [*first_stops.values()]


def known_locations(trace: Trace) -> list[str]:
    """Return the keys, paths, activities and event kinds that occur in a history."""
    return [
        *dict.fromkeys(
            name for event in trace.events for name in _event_locations(trace, event) if name
        )
    ]


def did_you_mean(word: str, known: Iterable[str], cutoff: float = 0.6) -> str:
    """Return ``; did you mean ...?`` with the closest known word, or an empty string if none is similar."""
    return wording.did_you_mean(word, known, cutoff, quote="`")


def _event_locations(trace: Trace, event: Event) -> tuple[str, ...]:
    """Return the locations that match an event: its key, path, step name and ``event:KIND``."""
    path = path_of(event)
    # A compensation, which undoes the step `pay`, has the path `undo/pay`. It keeps that as its key, so that a
    # breakpoint on `pay` does not match it.
    key = path if path.startswith("undo/") else path.rpartition("/")[2]
    # An approval, a step at which a person decides, records its events under its path plus a suffix. The user knows it
    # by the path or the key without that suffix.
    named = without_decision(path)
    approval = (named, named.rpartition("/")[2]) if named != path else ()
    return key, path, *approval, trace.name_of(path), f"event:{type(event).__name__}"


def matches_file(file: str, name: str) -> bool:
    """Return whether a file name that the user typed refers to ``file``."""
    return f"/{file}".endswith(f"/{name}") or Path(file).resolve() == Path(name).resolve()


def _watch_hits(trace: Trace, expression: str, names: Mapping[str, Typed]) -> dict[int, str]:
    """Return the statements that change the value of an expression, tracking each frame separately."""
    texts = trace.evaluate_everywhere(expression, names)
    hits: dict[int, str] = {}
    last: dict[Frame, int] = {}
    for at, stop in enumerate(trace.stops):
        if stop.kind == "statement":
            # A stop precedes its statement, so a change that shows here was made by the frame's previous statement.
            before = last.get(stop.frame)
            last[stop.frame] = at
            if before is not None and at in texts and texts.get(before) != texts[at]:
                hits[before] = f"this statement sets it to {texts[at]:.80}" + (
                    f" (was {texts[before]:.80})" if before in texts else ""
                )
    return hits
