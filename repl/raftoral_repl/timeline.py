"""Builds the web console's timeline of a run from a `Trace`, the debugger's record of a replay.

The timeline has one *stop* (the displayed state) after each event, and one *lane* (a row) for each step. A
``place`` is a source location, ``line:column``. An event's *mark* is "failed", "retry" or empty.

A stop shows the run's concurrent *branches*, each with its statement and variables. The *main* branch is the workflow's
own function. If the code is unavailable, the view still has events and lanes, but no places or variables.

Three kinds of numbers occur. An event's ``number`` is its index in the history. A ``position`` counts events, so
event 0 leads to position 1. And ``at`` is an index into ``trace.stops``, which are finer than the timeline's stops:
they include one for each executed statement. A step's ``path`` is its name within the run, such as ``pages[7]/fetch``.

A *checkpoint* is a replicated variable of the workflow, which the event `CellSet` sets. A *part* is an intermediate
result that an activity has saved with `remember`. A *held* step has failed, and waits for an operator's *verdict*.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, defaultdict
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.convert import to_json
from raftoral.interface.explanations import duration_text
from raftoral.interface.views import BranchView, LaneView, PartView, ReplayView, StopView
from raftoral.replay import history as h
from raftoral.replay.activity.agent_parts import without_digests
from raftoral.replay.activity.questions import is_wait
from raftoral.replay.display.describe import (
    describe,
    error_line,
    last_key,
    outcome_text,
    part_text,
    step_name,
)
from raftoral.replay.display.notation import PYTHON
from raftoral.replay.errors.failures import as_error
from raftoral.replay.sealed_texts import ENCRYPTED
from raftoral.runtime.execution.driver.step_counts import kind_of
from raftoral_repl.callees import file_label
from raftoral_repl.languages.python import as_data
from raftoral_repl.trace import Trace, path_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftoral.ids import RunId
    from raftoral.interface.views import WorkflowView
    from raftoral.lang.graph.python import Places
    from raftoral.replay.display.notation import Notation
    from raftoral_repl.languages.base import Code

VALUE_WIDTH: Final = 200
# The width of a lane. In a longer history, several events share a column.
COLUMNS: Final = 200
LANES_MAX: Final = 60
BRANCHES_MAX: Final = 12
LABELS_MAX: Final = 30
_LABEL_WIDTH: Final = 40
PARTS_MAX: Final = 100
PART_WIDTH: Final = 2_000
JSON_BYTES_MAX: Final = 512 * 1024
TIMEOUT: Final = "timeout"
"""The name displayed for a timer that acts as a timeout."""

_OUTCOME_MARKS: Final = ("", "failed", "retry")
"""The marks of a success, a failure and a retry, in the order in which a `StopView` counts them."""


class _Step(NamedTuple):
    """What identifies a lane, such as ``("compute", "charge", "12:5")``. "compute" is the kind of an activity."""

    kind: str
    name: str
    place: str


class _Span(NamedTuple):
    """The step ``path``, requested by the statement ``at``, is pending from position ``since`` to before ``until``."""

    since: int
    until: int
    at: int
    path: str


class _Wait(NamedTuple):
    """A branch that stands at the statement ``at``. ``path`` is the step that it waits for, or empty."""

    at: int
    path: str


class Timeline:
    """The timeline of one history. A *position* is a count of events, so event ``n`` leads to ``n + 1``."""

    def __init__(
        self,
        workflow: WorkflowView,
        code: Code | str,
        run_id: RunId,
        history: list[bytes],
        times: list[int],
        places: Places | None = None,
    ) -> None:
        """``code`` is a message if the code is unavailable. ``places`` are those of a Python diagram."""
        # The console draws a diagram of the workflow. For Python code, this maps (place of the enclosing call, file,
        # line) to a statement's place in it.
        self._places = places
        self._workflow, self._run_id, self._times = workflow, run_id, times
        self._notation = PYTHON if isinstance(code, str) else code.notation
        # The line numbers of the workflow's own source. The diagram has no places for the other lines of its file.
        self._lines = range(
            workflow.first_line, workflow.first_line + workflow.source.count("\n") + 1
        )
        self._events: list[Any] = [*map(h.decode, history)]
        self._marks = [*map(_event_mark, self._events)]
        self._trace, self._problem_kind, self._problem = self._build_trace(code, history)
        # The first position at which the code reached each place. `_index` fills it.
        self._reached: dict[str, int] = {}
        # Without a trace, only the events tell which steps are activities. `_index` replaces these entries.
        self._steps = {
            e.path: _Step("compute", step_name(e), "")
            for e in self._events
            if type(e) is h.ActivityEnded
        }
        """The kind, name and source location of each step, by path."""
        self._pending: list[_Span] = []
        if self._trace is not None:
            self._index(self._trace)
        self._pending_until = {span.path: span.until for span in self._pending}
        self._outcome_positions = self._find_outcomes()
        self._lanes = [*islice(self._all_lanes(), LANES_MAX)]

    def _build_trace(self, code: Code | str, history: list[bytes]) -> tuple[Trace | None, str, str]:
        """Return the trace and, if it is missing or incomplete, the kind and description of the problem."""
        # Without the keys, the run's values have been replaced by the placeholder `ENCRYPTED`.
        if self._events[0].input == [ENCRYPTED]:
            return None, "encrypted", "The run is encrypted, and this node does not have its keys"
        if isinstance(code, str):
            return None, "no_code", code
        try:
            trace = Trace(code, self._run_id, history, VALUE_WIDTH)
        except (Exception, SystemExit) as error:  # This runs application code.
            return None, "raised", f"The replay failed: {type(error).__name__}: {error}"
        if trace.problem:
            return trace, "diverged", f"The code diverges from the history: {trace.problem[0]}"
        return trace, "", ""

    def _index(self, trace: Trace) -> None:
        """Fill ``_steps``, ``_pending`` and ``_reached`` from the trace.

        ``_reached`` maps each source location to the first position at which the code reached it. A trailing "!"
        denotes an error raised there, and the key "end" the completion of the run.
        """
        for at, stop in enumerate(trace.stops):
            if stop.kind in ("statement", "raise"):
                place = self._source_location(trace, at) + ("!" if stop.kind == "raise" else "")
                self._reached.setdefault(place, bisect_right(trace.event_stops, at))
        has_ended = isinstance(self._events[-1], h.RunEnded)
        if has_ended and self._events[-1].status == "completed":
            self._reached["end"] = len(self._events)
        for path, (at, wait) in trace.steps.items():
            kind, name = kind_of(wait)
            if kind == "sleep" and self._notation.is_timeout(path):
                name = TIMEOUT
            self._steps[path] = _Step(kind, name, self._source_location(trace, at))
            # A step of a live run that is still pending lasts beyond the last position.
            end = len(self._events) if has_ended else len(self._events) + 1
            until = trace.finished_at.get(path, end)
            # `at` is -1 if no statement is known to have requested the step. Waits for updates are left out too.
            if at >= 0 and kind != "update":
                self._pending.append(_Span(trace.requested_at[path], until, at, path))

    def _source_location(self, trace: Trace, at: int) -> str:
        """Return a stop's place in the diagram. For a stop in a function that is not drawn, return the call site."""
        stack = [trace.stops[each] for each in trace.stack(at)] if at >= 0 else []
        if self._places is not None:
            place = ""
            # A helper is drawn once for each call, so its places depend on the call site. Follow the calls from the
            # outside in.
            for stop in reversed(stack):
                place = self._places.get((place, stop.file, stop.line), place)
            return place
        for stop in stack:
            if stop.file == trace.code.file and stop.line in self._lines:
                return f"{stop.line}:{stop.column}"
        return ""

    def _step(self, event: h.Event) -> _Step:
        """Return the kind, name and source location of an event's step."""
        path = path_of(event)
        if isinstance(event, h.CellSet):
            return _Step("checkpoint", last_key(path), "")
        if isinstance(event, h.UpdateResponded):
            return _Step("step", f"response to {last_key(event.accepted)}", "")
        return self._steps.get(path) or _Step("step", last_key(path), "")

    # -------------------------------------------------------------- lanes
    def _step_events(self) -> Iterator[tuple[int, Any]]:
        """Yield the number and the event for each event that belongs in a lane."""
        for number, event in enumerate(self._events):
            if path_of(event) and not isinstance(event, h.WithoutLane):
                yield number, event

    def _find_outcomes(self) -> dict[str, list[list[int]]]:
        """Return, for each place, the positions at which its step has succeeded, has failed, and was retried.

        For a step that was retried at position 2 and succeeded at 3, that is ``{"12:5": [[3], [], [2]]}``.
        """
        positions: dict[str, list[list[int]]] = defaultdict(lambda: [[] for _ in _OUTCOME_MARKS])
        for number, event in self._step_events():
            mark = self._marks[number]
            # `WaitResolved` is an event that ends a step.
            is_outcome = mark or isinstance(event, h.WaitResolved)
            # A step under `undo/` is a compensation, such as the refund for a charge. It has the place of the step that
            # it undoes, and must not count for that step.
            if is_outcome and not event.path.startswith("undo/"):
                positions[self._step(event).place][_OUTCOME_MARKS.index(mark)].append(number + 1)
        return positions

    def _all_lanes(self) -> Iterator[LaneView]:
        """Yield a lane for each step, checkpoints first."""
        numbers: dict[_Step, list[int]] = defaultdict(list)
        for number, event in self._step_events():
            numbers[self._step(event)].append(number)
        pending = {
            self._steps[span.path] for span in self._pending if span.until > len(self._events)
        }
        # The steps in the order of their first events, followed by the pending ones that have no event yet.
        steps = dict.fromkeys([*numbers, *sorted(pending)])
        for step in sorted(steps, key=lambda each: each.kind != "checkpoint"):
            yield self._lane(*step, numbers[step], is_pending=step in pending)

    def _lane(
        self, kind: str, name: str, place: str, numbers: list[int], *, is_pending: bool
    ) -> LaneView:
        """Build the lane of one step from the ``numbers`` of its events, which are indexes into the history."""
        columns = self._columns(numbers)
        # A pending step may have no event yet, so it can both begin and end in the future.
        future = len(self._events) + 1
        first = numbers[0] + 1 if numbers else future
        last = future if is_pending else numbers[-1] + 1
        summary = [self._pending_state(kind, numbers)] if is_pending else []
        labels = {}
        if kind == "checkpoint":
            labels = {str(n + 1): self._checkpoint_label(name, n) for n in numbers[:LABELS_MAX]}
        elif numbers:
            summary = self._summary(numbers) + (summary or [self._duration(numbers)])
        return LaneView(name, kind, place, first, last, columns, ", ".join(summary), labels)

    def _columns(self, numbers: list[int]) -> str:
        """Draw a lane's events as a string such as ``..r.r..o``, which spans the whole history.

        Each column is a letter: "." nothing, "b" begun, "o" completed, "r" to be retried, "x" failed.
        """
        total = len(self._events)
        columns = ["."] * min(total, COLUMNS)
        for number in numbers:
            column = number * len(columns) // total
            ok_letter = "o" if isinstance(self._events[number], h.WaitResolved | h.CellSet) else "b"
            letter = {"": ok_letter, "retry": "r", "failed": "x"}[self._marks[number]]
            # A column can hold several events. The most severe one wins, since "." < "b" < "o" < "r" < "x".
            columns[column] = max(columns[column], letter)
        return "".join(columns)

    def _pending_state(self, kind: str, numbers: list[int]) -> str:
        """Return the phrase for a step that has not ended."""
        newest = self._events[numbers[-1]] if numbers else None
        if isinstance(newest, h.AttemptFailed) and newest.held:
            return "held"
        return "in flight" if kind == "compute" else "waiting"

    def _checkpoint_label(self, name: str, number: int) -> str:
        """Return the value that event ``number`` gave a checkpoint, shortened and without quotes."""
        text = self._notation.value(self._events[number].value, "checkpoint", name, _LABEL_WIDTH)
        return text.strip("'\"")

    def _summary(self, numbers: list[int]) -> list[str]:
        """Return the phrases that summarize a lane, such as "3 done" or "2 attempts"."""
        marks = Counter(
            self._marks[n]
            for n in numbers
            if self._marks[n] or isinstance(self._events[n], h.WaitResolved)
        )
        successes, failures = marks[""], marks["failed"]
        # The step has ended several times, as in a loop.
        if successes + failures > 1:
            done = f"{successes:,} done"
            return [done, f"{failures:,} failed"] if failures else [done]
        attempts = getattr(self._events[numbers[-1]], "attempts", 1)
        if failures:
            return ["failed"]
        return [f"{attempts:,} attempts"] if attempts > 1 else []

    def _duration(self, numbers: list[int]) -> str:
        """Return the time from a step's request to its end.

        A step that was stopped, such as a timer that lost a race, has no event for its end. Then the time at which the
        run stopped waiting for it counts.
        """
        requested_at = self._trace.requested_at if self._trace else {}
        # `start` is a position, so the time of the request is that of the event before it.
        start = requested_at.get(self._events[numbers[0]].path, numbers[0])
        since, newest = self._times[max(0, start - 1)], self._events[numbers[-1]]
        until = self._pending_until.get(newest.path, 0)
        waited_past_newest = until > numbers[-1] + 1
        if waited_past_newest and not isinstance(newest, h.WaitResolved):
            return f"stopped after {duration_text(self._times[until - 1] - since)}"
        return duration_text(self._times[numbers[-1]] - since)

    # -------------------------------------------------------------- stops
    def view(self, generation: int, first: int, last: int, *, whole: bool) -> ReplayView:
        """Return the stops from ``first`` to ``last``. Positions past the end are clamped.

        With ``whole``, the first stop shows full variable values, which costs another replay.
        """
        total = len(self._events)
        first, last = min(first, total), min(last, total)
        nearby = [span for span in self._pending if span.since <= last and span.until > first]
        stops = [
            self._stop(position, nearby, whole and position == first)
            for position in range(first, last + 1)
        ]
        marked = (position for position, mark in enumerate(self._marks, 1) if mark)
        failures = [*islice(marked, COLUMNS)]
        parts = self._parts(last) if first == last else []
        return ReplayView(
            run=self._run_id,
            generation=generation,
            events=total,
            workflow=self._workflow,
            stops=stops,
            lanes=self._lanes,
            reached=self._reached,
            failures=failures,
            problem=self._problem,
            fault=self._problem_kind,
            parts=parts,
        )

    def _parts(self, position: int) -> list[PartView]:
        """Return the last parts that activities remembered in the first ``position`` events."""
        events = enumerate(islice(self._events, position), 1)
        parts = [(saved_at, event) for saved_at, event in events if isinstance(event, h.Remembered)]
        return [
            PartView(
                saved_at,
                event.path,
                without_digests(event.part),
                part_text(event, self._notation, PART_WIDTH),
            )
            for saved_at, event in parts[-PARTS_MAX:]
        ]

    def _stop(self, position: int, nearby: list[_Span], whole: bool) -> StopView:
        """Return the state after ``position`` events. ``nearby`` holds the relevant entries of ``_pending``."""
        event, trace, branches = self._events[position - 1], self._trace, []
        # A replay that has diverged has no stops for the later events.
        if trace is not None and position <= len(trace.event_stops):
            waits = [
                _Wait(span.at, span.path) for span in nearby if span.since <= position < span.until
            ]
            branches = self._branches(trace, position, waits, whole)
        steps = self._outcome_counts(position)
        title, detail = _title_and_detail(event, self._step(event).name, self._notation)
        time, mark = self._times[position - 1], self._marks[position - 1]
        return StopView(position, time, title, detail[:1_000], mark, branches, steps)

    def _outcome_counts(self, position: int) -> dict[str, list[int]]:
        """Return, for each place with an outcome up to ``position``, its numbers of successes, failures and retries."""
        counts_by_place = {}
        for place, outcomes in self._outcome_positions.items():
            counts = [bisect_right(positions, position) for positions in outcomes]
            if place and any(counts):
                counts_by_place[place] = counts
        return counts_by_place

    def _branches(
        self, trace: Trace, position: int, waits: list[_Wait], whole: bool
    ) -> list[BranchView]:
        """Return the main branch with all its variables, then the other branches with those that differ."""
        before = trace.stops[_main_statement(trace, position - 1)].variables
        waits = self._with_main_first(trace, position, waits)[:BRANCHES_MAX]
        to_visit = [wait.at for wait in waits] if whole else ()
        full_values = trace.visit(to_visit, lambda scope: _full_values(trace, scope.frame))
        branches: list[BranchView] = []
        for at, path in waits:
            stop, full = trace.stops[at], full_values.get(at)
            # `full` is None unless `whole` is set, or an error if the values could not be read.
            visible, json = full if isinstance(full, tuple) else (stop.variables, {})
            is_main = not branches
            values = dict(visible) if is_main else _differing(visible, branches[0].values)
            changed = [*_differing(stop.variables, before)] if is_main and position != 1 else []
            waiting_for = f"{self._steps[path].kind} {self._steps[path].name}" if path else ""
            place = self._source_location(trace, at)
            file, line = self._file_and_line(trace, at, place)
            branches.append(
                BranchView(stop.frame.name, place, waiting_for, values, changed, file, line, json)
            )
        return branches

    def _file_and_line(self, trace: Trace, at: int, place: str) -> tuple[str, int]:
        """Return the source line to show for the statement ``at``, which the diagram draws at ``place``."""
        # In a Python diagram, the place may be that of a helper's call, so take the statement's own file and line.
        if self._places is not None:
            stop = trace.stops[at]
            return file_label(stop.file, trace.code.file), stop.line
        line, _, _column = place.partition(":")
        return self._workflow.file, int(line or 0)

    def _with_main_first(self, trace: Trace, position: int, waits: list[_Wait]) -> list[_Wait]:
        """Return ``waits`` with the main branch in front. It is added if it waits for no step itself."""
        main = _main_statement(trace, position)
        if position == self._reached.get("end"):
            # The run has completed. Its last statement may have been in a helper, so take the outermost caller.
            main = trace.stack(main)[-1]
        # At the end of a failed run, also show the statement that raised the error.
        if not waits and position == len(self._events) and trace.cause is not None:
            waits = [_Wait(trace.stops[trace.cause].statement, "")]
        main_wait = next((each for each in waits if each.at == main), None)
        others = (each for each in waits if each != main_wait)
        return [main_wait or _Wait(main, ""), *others]


def _differing(variables: Mapping[str, str], others: Mapping[str, str]) -> dict[str, str]:
    """Return the ``variables`` that are missing from ``others``, or have another value there."""
    return {name: text for name, text in variables.items() if others.get(name) != text}


def _main_statement(trace: Trace, position: int) -> int:
    """Return the current statement of the main branch after ``position`` events."""
    # The code runs on until it needs the next event, so look at that event's stop, or at the end of the trace.
    at = trace.event_stops[position] if position < len(trace.event_stops) else len(trace.stops)
    main = trace.threads[0]
    # From the stop `since[n]` on, the branch stands at the statement `stops[n]`.
    count = bisect_right(main.since, at)
    return main.stops[count - 1] if count else 0


def _full_values(trace: Trace, scope: Any) -> tuple[dict[str, str], dict[str, str]]:
    """Return the variables as text, and as JSON unless they contain themselves or are too large."""
    variables, json = trace.code.variables(scope), {}
    for name, one in variables.items():
        with suppress(RecursionError, TypeError, ValueError):
            if len(data := to_json(as_data(one.value))) <= JSON_BYTES_MAX:
                json[name] = data.decode()
    return {name: trace.code.text(one) for name, one in variables.items()}, json


def _event_mark(event: h.Event) -> str:
    """Return "retry" for a failed attempt, "failed" for another failure, and otherwise ""."""
    if isinstance(event, h.AttemptFailed):
        return "retry"
    # An activity that stops to ask a question is stored as failed, but it only waits for the answer.
    if isinstance(event, h.ActivityEnded) and is_wait(event.value):
        return ""
    # The end of a step has the field `ok`, and the end of the run has `status`.
    has_failed = not getattr(event, "ok", True) or getattr(event, "status", "") == "failed"
    return "failed" if has_failed else ""


def _title_and_detail(event: h.Event, name: str, notation: Notation) -> tuple[str, str]:
    """Return a title for an event and, separately, a detail that may contain the run's values."""
    text = partial(notation.value, columns=VALUE_WIDTH)
    match event:
        case h.RunStarted():
            return "The run started", text(event.input, "input")
        case h.CellSet():
            return f"{name} was set", text(event.value, "checkpoint", event.path)
        case h.AttemptFailed():
            held = ", and the step was held" if event.held else ""
            title = f"Attempt {event.attempt} of {name} failed{held}"
            return title, error_line(as_error(event.error), notation)
        case h.StepResolved():
            return f"{name} got the verdict `{event.verdict}`", event.reason
        case h.Remembered():
            value = part_text(event, notation, VALUE_WIDTH)
            return f"{name} remembered a part", f"{without_digests(event.part)} = {value}"
        case h.AskDetached():
            return f"Its cancelled branch stopped waiting for {name}", ""
        case h.RunAsked():
            return f"Run {event.target} was asked: {name}", text(event.value) if event.name else ""
        case h.ActivityEnded() | h.ChildEnded() | h.CallbackEnded():
            if event.ok:
                return f"{name} returned", outcome_text(event, notation, VALUE_WIDTH)
            if is_wait(event.value):
                return f"{name} {outcome_text(event, notation)}", ""
            return f"{name} failed", error_line(as_error(event.value), notation)
        case h.TimerStarted() | h.TimerFired():
            timer = TIMEOUT if name == TIMEOUT else f"timer of {name}"
            return f"The {timer} {'started' if type(event) is h.TimerStarted else 'fired'}", ""
        case h.SignalReceived():
            return f"The signal {name} was received", text(event.value, "signal", event.path)
        case h.UpdateAccepted():
            return f"The update {name} was accepted", text(event.value, "update", event.path)
        case h.UpdateResponded(ok=True):
            return f"The {name} was sent", text(event.value, "response", event.accepted)
        case h.UpdateResponded():
            return f"The {name} was a refusal", error_line(as_error(event.value), notation)
        case h.UpdateAbandoned():
            return f"The update {name} was left unanswered", ""
        case h.RunEnded("completed"):
            return "The run completed", text(event.value, "result")
        case h.RunEnded(status):
            title = "The run failed" if status == "failed" else f"The run was {status}"
            return title, error_line(as_error(event.value), notation)
        case _:
            kind, _, rest = describe(event, notation).partition(" ")
            return kind, rest
