"""Replays a history once and records a *stop* for each statement, event and error.

A user of the debugger steps backwards through a run, and wants to see what ``total`` was three statements ago. A
generator cannot run backwards, so everything that the debugger shows is recorded in advance.

A stop holds its location and a short string for each variable, so moving in either direction is a list lookup. It holds
no live objects, because Python code mutates them. Anything that needs the objects, such as evaluating an expression,
replays again (`Trace.visit`). That replay is discarded, so an expression cannot change the trace.

A *position* is a count of events; ``at`` is an index into `Trace.stops`. A step's *path* is its name within the
run, such as ``pages[7]/fetch``.

`Trace` holds the result. Two subclasses of the interpreter, `Replay`, do the work: `_Recorder` makes the stops, and
`_Visitor` returns to some of them. Each is a `Listener`: the running code calls its method ``statement`` before every
statement, as long as its attribute ``running`` is set. Both replay in *lockstep*, in which the code pauses at each
event that it yields until the history's event is fed. So statements and events appear in their true order.

A *branch* is one of a run's concurrent strands, and a ``wait`` is a pending step. A bug in workflow code *parks* the
run: it stops until the code is fixed.
"""

from __future__ import annotations

from bisect import bisect_right
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, TypeVar

from raftoral.errors import Cancelled, NonDeterminismError, RaftoralError, UsageError
from raftoral.replay.checking.divergence import explain, render
from raftoral.replay.display.describe import describe, error_line
from raftoral.replay.errors.failures import as_error, to_stored_failure
from raftoral.replay.history import (
    AttemptFailed,
    CancelRequested,
    ChildRequested,
    RunEnded,
    decode_untrusted,
)
from raftoral.replay.interpreter import Replay
from raftoral.replay.waiting import Awaited, awaited_of
from raftoral.replay.waits import AskWait, ChildWait, ComputeWait, SignalWait, UpdateWait
from raftoral_repl.languages.base import NO_NAMES, VALUE_WIDTH, Frame, Scope

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from raftoral.ids import RunId
    from raftoral.lang.inspecting import Typed
    from raftoral.replay.effects.children import CallWorkflow, StartWorkflow
    from raftoral.replay.history import Event
    from raftoral.replay.joins import Branch
    from raftoral.replay.waits import Wait
    from raftoral_repl.languages.base import Code

T = TypeVar("T")

STOPS_MAX: Final = 500_000
"""Maximum number of stops in a trace, in case the code loops forever."""
PURE_STOPS_MAX: Final = 100_000
"""After this many statements in *pure* functions, further calls of them are stepped over.

Those are the helper functions in `.rwf`, Raftoral's own workflow language. They only compute, and take no steps.
"""
# Stands for the last value of a variable that has not been formatted yet.
_UNSEEN: Final = object()


class Stop(NamedTuple):
    """A point in a run, after ``position`` events.

    The code is about to run a ``statement``, to consume the ``event`` with that number, or to ``raise`` the
    ``error``; or it is at the ``end`` of the history. The location and variables are those of the stop with the
    index ``statement``. ``caller`` is the current stop of the enclosing frame. Both are -1 if there is none.
    """

    kind: Literal["statement", "event", "raise", "end"]
    position: int
    frame: Frame
    file: str
    line: int
    variables: Mapping[str, str]
    statement: int
    caller: int
    column: int = 0
    error: str = ""
    traceback: str = ""


@dataclass(slots=True)
class Thread:
    """The workflow's main branch or another branch. From stop ``since[n]`` on, it is at statement ``stops[n]``.

    ``ended`` is the stop index at which the branch finished; while it is running, a value beyond every stop.
    """

    frame: Frame
    since: list[int] = field(default_factory=list)
    stops: list[int] = field(default_factory=list)
    ended: int = 2 * STOPS_MAX


class _StopReplay(BaseException):
    """Aborts a replay from inside the workflow's code."""


class Trace:
    """The stops of a history replayed on ``code``. Raises `CorruptionError` if an event cannot be decoded.

    ``history`` holds the encoded events. ``event_stops[n]`` is the index of the stop for event ``n``.
    ``value_width`` is the number of characters kept of each variable.
    """

    def __init__(
        self, code: Code, run_id: RunId, history: Sequence[bytes], value_width: int = VALUE_WIDTH
    ) -> None:
        self.value_width = value_width
        self.code, self.run_id, self.history = code, run_id, history
        self.events = [decode_untrusted(data) for data in history]
        self.stops: list[Stop] = []
        self.event_stops: list[int] = []
        self.threads: list[Thread] = []
        self.steps: dict[str, tuple[int, Wait]] = {}
        """Every step that the run waited for, by path and in order, with the statement that requested it."""
        self.requested_at: dict[str, int] = {}
        """The position at which each step was requested."""
        self.finished_at: dict[str, int] = {}
        """The position at which the run stopped waiting for each step."""
        self.child_stops: dict[str, int] = {}
        """The stop of each child's `ChildRequested` event, by path."""
        self.child_calls: dict[int, str] = {}
        """The path of the child that each statement requested."""
        self.child_effects: dict[str, CallWorkflow[Any] | StartWorkflow] = {}
        """The effect that requested each child, by path. Unlike its event, it has the arguments as objects."""
        self._descriptions: dict[int, str] = {}
        # Whether the code does something else than the history has recorded.
        self.diverges = False
        self.first_bug = 0
        """The position at which a bug first parked the run, or 0."""
        self.problem: list[str] = []
        """Lines that explain why the replay stopped before the end of the history."""
        with closing(_Recorder(self)) as recorder:
            self._record(recorder)
            # Suppose that a bug propagates through a `finally` block that calls an activity. The replay reaches that
            # step, but a node may withhold it, and so never starts it. Leave such steps out.
            self.waits = {p: w for p, w in recorder.waits.items() if not recorder.is_withheld(w)}
            """The steps that are pending at the end."""
            # The messages of the bugs that park the run at the end.
            self.bugs = [message for message, _ in recorder.bugs.values()]
            self.cause = recorder.cause()
            """The stop that raised the error that ended or parked the run, if any."""
        self.child_at_stop = {at: path for path, at in self.child_stops.items()}
        # The cache of `evaluate_everywhere`. For each expression, it has the variables that the user had defined with
        # `let`, and the resulting text at each stop.
        self._texts: dict[str, tuple[object, dict[int, str]]] = {}

    def _record(self, recorder: _Recorder) -> None:
        """Feed all events to the recorder. If the replay fails, keep the stops so far, and set ``problem``."""
        try:
            with self.code.tracing(recorder):
                for event, data in zip(self.events, self.history, strict=True):
                    self.event_stops.append(len(self.stops))
                    recorder.add_marker("event", path_of(event))
                    if isinstance(event, ChildRequested):
                        self.child_stops[event.path] = self.event_stops[-1]
                        self.child_calls[self.stops[-1].statement] = event.path
                    recorder.feed(data)
                # In lockstep, the code has paused at the first event that the history lacks. Let it run on as it has on
                # the node, where it may have hit a bug before that event was recorded.
                recorder.run_ahead()
        except NonDeterminismError as error:
            self.diverges = True
            divergence = explain(self.run_id, self.code.begin(), self.history)
            self.problem = str(error).splitlines() if divergence is None else render(divergence)
        except _StopReplay:
            self.problem = [
                f"the debugger stopped after {STOPS_MAX:,} statements; the code may have an infinite loop"
            ]
        # Put the end stop at the first pending step, or else in the main branch.
        recorder.add_marker("end", next(iter(recorder.waits), ""))

    def describe(self, position: int) -> str:
        """Return an event as one line, in the notation of the code."""
        if position not in self._descriptions:  # The full screen needs it after every key.
            self._descriptions[position] = describe(self.events[position], self.code.notation)
        return self._descriptions[position]

    def interruption(self) -> int | None:
        """Return the stop of a held step, or else of the event that cancelled or terminated the run.

        A *held* step has failed, and waits for an operator's decision.
        """
        held = {path for path, wait in self.waits.items() if getattr(wait, "is_held", False)}
        # Events that the replay has not reached have no stop, so `zip` leaves them out.
        events = [*zip(self.event_stops, self.events, strict=False)]
        # For each held step, the stop of its last failed attempt.
        holds = {e.path: at for at, e in events if isinstance(e, AttemptFailed) and e.path in held}
        if holds and not isinstance(self.events[-1], RunEnded):
            # The end stop lies at the first pending step. If that is the held one, prefer the end, since the user's
            # next command continues from there.
            first_pending, end_stop = next(iter(self.waits)), len(self.stops) - 1
            return end_stop if first_pending in holds else min(holds.values())
        stops = (
            at
            for at, e in events
            if isinstance(e, CancelRequested)
            or (isinstance(e, RunEnded) and e.status == "terminated")
        )
        return next(stops, None)

    def awaited(self, wait: Wait) -> Awaited:
        """Return a step that the run waits for, with the line of its statement."""
        # `at` is the statement that has requested the step. The line 0 means that it is unknown.
        at, _ = self.steps.get(wait.path, (-1, None))
        return awaited_of(wait, self.stops[at].line if at >= 0 else 0, self.code.notation)

    def name_of(self, path: str) -> str:
        """Return the name of a step's activity, workflow, signal or update; empty for other steps."""
        _, wait = self.steps.get(path, (-1, None))
        if isinstance(wait, ComputeWait):
            return wait.effect.call.activity
        if isinstance(wait, AskWait):
            return wait.effect.subject
        return wait.effect.name if isinstance(wait, ChildWait | SignalWait | UpdateWait) else ""

    def stack(self, at: int) -> list[int]:
        """Return a stop, followed by the current stops of its enclosing frames."""
        stack = [at]
        while (caller := self.stops[stack[-1]].caller) >= 0:
            stack.append(caller)
        return stack

    def branches(self, at: int) -> dict[int, int]:
        """Return the latest statement of each thread that is alive at a stop, by thread number."""
        return {
            number: each.stops[bisect_right(each.since, at) - 1]
            for number, each in enumerate(self.threads)
            if each.stops and each.stops[0] <= at < each.ended
        }

    def replay(self, position: int) -> Replay:
        """Return an untraced replay of the first ``position`` events. The caller must close it."""
        replay = Replay(self.run_id, self.code.begin(), known=self.history)
        replay.feed_all(self.history[:position])
        return replay

    # -------------------------------------------------------------- access to live objects
    def visit(
        self,
        stops: Iterable[int],
        func: Callable[[Scope], T],
        names: Mapping[str, Typed] = NO_NAMES,
    ) -> dict[int, T | RaftoralError]:
        """Replay once, calling ``func`` with the scope at each of the statement ``stops``.

        Return the result or the raised error, by stop index.
        """
        targets = {at for at in stops if at >= 0}
        if not targets:
            return {}
        # `first` is the last event before the first target. The events before it are replayed without tracing, which is
        # faster.
        first = bisect_right(self.event_stops, min(targets)) - 1
        visitor = _Visitor(self, targets, lambda frame: func(Scope(self.code, frame, names)))
        with closing(visitor), suppress(_StopReplay, NonDeterminismError):
            visitor.feed_all(self.history[:first])
            # Turn the reporting of statements on. The visitor records no frames, so any frame will do.
            visitor.traced_frame = self.stops[0].frame
            with self.code.tracing(visitor):
                # The loop variable is `visitor.at`, so the visitor moves to each event's stop before it gets the event.
                for visitor.at, data in zip(
                    self.event_stops[first:], self.history[first:], strict=False
                ):
                    visitor.feed(data)
                visitor.run_ahead()
        return visitor.results

    def with_scope(
        self, at: int, func: Callable[[Scope], T], names: Mapping[str, Typed] = NO_NAMES
    ) -> T:
        """Call a function with the scope at one stop, and return its result."""
        # A stop's `statement` is -1 if none has run yet. Then use the first statement, which follows the stop of the
        # first event and so has the index 1.
        statement = max(1, self.stops[at].statement)
        # Wrap the result in a tuple, because the result may itself be an error.
        visited = self.visit([statement], lambda scope: (func(scope),), names)
        result = visited.get(statement, UsageError("no statement has run at this position"))
        if isinstance(result, RaftoralError):
            raise result
        (value,) = result
        return value

    def evaluate_everywhere(self, expression: str, names: Mapping[str, Typed]) -> dict[int, str]:
        """Format an expression at every statement where it is defined. Raises `UsageError` if there is none."""
        if expression in self._texts:
            cached_names, texts = self._texts[expression]
            # `let` replaces the mapping instead of changing it, so the same object has the same values.
            if cached_names is names:
                return texts
        statements = (at for at, stop in enumerate(self.stops) if stop.kind == "statement")
        results = self.visit(
            statements,
            lambda scope: self.code.text(self.code.evaluate(expression, scope), 1_000),
            names,
        )
        texts = {at: text for at, text in results.items() if isinstance(text, str)}
        if not texts:
            last_error = next(reversed(results.values()), "no statement runs")
            raise UsageError(f"the expression has no value at any statement: {last_error}")
        self._texts[expression] = names, texts
        return texts


def path_of(event: Event) -> str:
    """Return the path of an event; empty for events that concern the whole run."""
    path: str = getattr(event, "path", "")
    return path


class _Recorder(Replay):
    """A replay and `Listener` that records the stops of a trace."""

    def __init__(self, trace: Trace) -> None:
        self.running: Frame | None = None
        super().__init__(trace.run_id, trace.code.begin(self), lockstep=True, known=trace.history)
        self._trace = trace
        self._branch = self.root
        # Frames of pure function calls, and the number of stops recorded in them.
        self._pure: set[Frame] = set()
        self._pure_stops = 0
        self._threads: dict[Branch, Thread] = {}
        # id(error) -> (index of its "raise" stop, error). Holding the error keeps its id unique.
        self._errors: dict[int, tuple[int, BaseException]] = {}
        # Variable name -> (last value, its text), to avoid formatting unchanged values again.
        self._texts: dict[str, tuple[object, str]] = {}

    def _request_child(
        self, branch: Branch, effect: CallWorkflow[Any] | StartWorkflow, path: str
    ) -> str:
        self._trace.child_effects[path] = effect
        return super()._request_child(branch, effect, path)

    def _thread(self, branch: Branch) -> Thread:
        """Return the `Thread` of a branch, adding it to the trace on first use."""
        if branch not in self._threads:
            outer = self._current_statement(branch)
            parent = self._trace.stops[outer].frame if outer >= 0 else None
            self._threads[branch] = Thread(
                Frame(branch.path or self._trace.code.definition.name, parent)
            )
            self._trace.threads.append(self._threads[branch])
        return self._threads[branch]

    def _current_statement(self, branch: Branch) -> int:
        """Return a branch's current statement. For a compensation, return that of the step it compensates."""
        thread = self._threads.get(branch)
        if thread is not None and thread.stops:
            return thread.stops[-1]
        if branch.compensation is not None and branch.path in self._trace.steps:
            requested_by, _ = self._trace.steps[branch.path]
            return requested_by
        # The branch has run no statement yet, so take that of the branch that has started it: the `caller` of a
        # compensation, or else the one that waits to `join` it.
        outer = branch.caller or (branch.join.parent if branch.join else None)
        return -1 if outer is None else self._current_statement(outer)

    def statement(self, frame: Frame, file: str, line: int, scope: Any, column: int = 0) -> None:
        """Append a statement stop. Unchanged variables are shared with the previous stop to save memory."""
        stops, code = self._trace.stops, self._trace.code
        if len(stops) >= STOPS_MAX:
            raise _StopReplay
        if frame in self._pure:
            self._pure_stops += 1
        variables = {}
        for name, typed in code.variables(scope).items():
            last_value, text = self._texts.get(name, (_UNSEEN, ""))
            # Format the value again unless it is the same object as before, and one that cannot have changed.
            if last_value is not typed.value or code.is_mutable(typed.value):
                new_text = code.text(typed, self._trace.value_width)
                # Keep the old string if it is equal, so that the stops share it.
                text = text if text == new_text else new_text
                self._texts[name] = typed.value, text
            variables[name] = text
        shared = stops[-1].variables if stops[-1].variables == variables else variables
        caller = frame.parent.last if frame.parent else -1
        frame.last = len(stops)
        self.set_frame(frame)
        stops.append(
            Stop("statement", self.position, frame, file, line, shared, frame.last, caller, column)
        )

    def calls(self, name: str) -> Frame | None:
        """Return a frame for a call of a pure function, or None to step over it."""
        at = self._current_statement(self._branch)
        if at < 0 or self._pure_stops >= PURE_STOPS_MAX:
            return None
        self._pure.add(frame := Frame(name, self._trace.stops[at].frame))
        return frame

    def set_frame(self, frame: Frame) -> None:
        """Note that the running branch is now at the latest statement of ``frame``."""
        thread = self._thread(self._branch)
        thread.since.append(len(self._trace.stops))
        thread.stops.append(frame.last)

    def raised(self, error: BaseException, frame: Frame | None = None) -> None:
        """Append a "raise" stop, only the first time that an error is seen."""
        at = self._current_statement(self._branch) if frame is None else frame.last
        if id(error) not in self._errors and at >= 0 and isinstance(error, Exception | Cancelled):
            stops, failure = self._trace.stops, as_error(to_stored_failure(error))
            self._errors[id(error)] = len(stops), error
            stops.append(
                stops[at]._replace(
                    kind="raise",
                    position=self.position,
                    error=error_line(failure, self._trace.code.notation),
                    traceback=failure.traceback,
                )
            )

    def add_marker(self, kind: Literal["event", "end"], path: str) -> None:
        """Add an event or end stop, located at the current statement of the branch that owns ``path``."""
        stops, code = self._trace.stops, self._trace.code
        # `_branch_of` has the branch that has yielded each step. If no statement has run yet (-1), the stop lies at the
        # workflow's definition. Otherwise it is a copy of that statement's stop, with the same line and variables.
        at = self._current_statement(self._branch_of.get(path, self.root))
        if at < 0:
            stops.append(
                Stop(
                    kind,
                    self.position,
                    self._thread(self.root).frame,
                    code.file,
                    code.line,
                    variables={},
                    statement=-1,
                    caller=-1,
                )
            )
        else:
            stops.append(stops[at]._replace(kind=kind, position=self.position))

    def cause(self) -> int | None:
        """Return the stop that raised the error that ended or parked the run."""
        last = self._trace.events[-1]
        error: BaseException | None = None
        if isinstance(last, RunEnded) and last.status == "failed":
            _result, error = self._ended_with
        # A bug that parks the run takes precedence.
        error = next((bug for _message, bug in self.bugs.values()), error)
        at, _ = self._errors.get(id(error), (None, None))
        return at

    # The following methods override hooks of `Replay`, to note what it does. `_advance` resumes a branch's code with a
    # step's value or error, `_wait` and `_remove_wait` begin and end a pending step, and `_finish` ends a branch.
    def _advance(self, branch: Branch, error: BaseException | None, value: object) -> None:
        self._branch, self.running = branch, self._thread(branch).frame
        try:
            if error is not None:
                self.raised(error)
            super()._advance(branch, error, value)
        finally:
            self.running = None

    def _wait(self, branch: Branch, wait: Wait) -> None:
        self._trace.steps[wait.path] = self._current_statement(branch), wait
        self._trace.requested_at[wait.path] = self.position
        super()._wait(branch, wait)

    def _remove_wait(self, path: str) -> None:
        # The number of event stops so far is the position after the event that is being fed.
        self._trace.finished_at[path] = len(self._trace.event_stops)
        super()._remove_wait(path)

    def _suspend_on_bug(self, branch: Branch, error: BaseException) -> None:
        self.raised(error)
        self._trace.first_bug = self._trace.first_bug or len(self._trace.event_stops)
        super()._suspend_on_bug(branch, error)

    def _finish(self, branch: Branch, value: object, error: BaseException | None) -> None:
        if error is not None:
            self.raised(error)
        if branch is not self.root:
            self._thread(branch).ended = len(self._trace.stops)
        super()._finish(branch, value, error)


class _Visitor(Replay):
    """A replay and `Listener` that revisits selected statements of a trace.

    It calls ``func`` at each stop index in ``targets`` and aborts after the last. ``at`` is the index of the stop
    reached so far. Statements are reported only while ``traced_frame`` is set.
    """

    def __init__(self, trace: Trace, targets: set[int], func: Callable[[Any], Any]) -> None:
        self.running: Frame | None = None
        self.traced_frame: Frame | None = None
        super().__init__(trace.run_id, trace.code.begin(self), lockstep=True, known=trace.history)
        self.at = 0
        self.results: dict[int, Any] = {}
        self._stops, self._func = trace.stops, func
        self._targets, self._last_target = targets, max(targets)

    def statement(self, frame: Frame, file: str, line: int, scope: Any, column: int = 0) -> None:
        # Search for the matching stop instead of taking the next one. Suppose that the code calls a function with
        # `@cache`. Its body has run in the recorded replay, but does not run in this one, so its stops must be skipped.
        for at in range(self.at + 1, len(self._stops)):
            stop = self._stops[at]
            # The recorded replay has no such statement before the next event, so ignore it.
            if stop.kind in ("event", "end"):
                return
            if (stop.kind, stop.line, stop.column, stop.file) == ("statement", line, column, file):
                self.at = at
                break
        if self.at in self._targets:
            try:
                self.results[self.at] = self._func(scope)
            except RaftoralError as error:
                # The traceback would keep the workflow's frames alive.
                self.results[self.at] = error.with_traceback(None)
        if self.at >= self._last_target:
            self.running = self.traced_frame = None
            raise _StopReplay

    def _advance(self, branch: Branch, error: BaseException | None, value: object) -> None:
        # Like the recorder, report statements only inside this method, so that both see the same ones. The code that
        # builds a compensation, for example, runs outside it and has no stops.
        self.running = self.traced_frame
        try:
            super()._advance(branch, error, value)
        finally:
            self.running = None

    def calls(self, name: str) -> Frame | None:
        return self.running

    def raised(self, error: BaseException, frame: Frame | None = None) -> None:
        """Do nothing: the trace already has the errors."""

    def set_frame(self, frame: Frame) -> None:
        """Do nothing: the trace already has the frames."""
