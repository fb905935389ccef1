"""A history as a test: a `test` block for `.rwf`, a pytest function for Python.

A mock answers calls in their order, and in a test branches may call in another order than they did on a cluster. So
the test is run, and its mocks are sorted by what it asked for, until each step ends as in the history.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from raftoral.errors import UsageError, WorkflowFailed
from raftoral.lang.compile import Source, compile_source
from raftoral.lang.definitions import ERRORS
from raftoral.lang.diagnostics import Diagnostics
from raftoral.lang.format import format_source
from raftoral.lang.inspecting import Inspector, Typed
from raftoral.registry.files import beside
from raftoral.replay import history as h
from raftoral.replay.failures import as_error
from raftoral.replay.waits import ChildWait, ComputeWait
from raftoral.testing import InTurn, Request, Signal, Takes, run, run_trial
from raftoral.values import format_span, instant_of, span_of
from raftoral_repl.opening import source_of
from raftoral_repl.python import PythonCode
from raftoral_repl.rwf import RwfCode

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral_repl.forks import History

ROUNDS_MAX: Final = 8
NEVER_MS: Final = 365 * 86_400_000
"""How long a call takes that got no answer."""


class Call(NamedTuple):
    """The ``turn``-th attempt of a step: its value or error, and the milliseconds until then."""

    path: str
    turn: int
    outcome: Any
    took: int = 0


Mocks: TypeAlias = "dict[str, list[Call]]"
Attempted: TypeAlias = "tuple[str, Sequence[h.Event]]"
"""The text of a test, or nothing if it fails; and the events of its run."""


def test_of(history: History, title: str, file: Path | None) -> str:
    """Return the text to add to ``file`` for a test that passes; `UsageError` if mocks cannot repeat the history."""
    trace, code = history.trace, history.trace.code
    if trace.problem or not isinstance(trace.events[-1], h.RunEnded):
        raise UsageError(
            "a test needs a run that has ended; go on with `answer`, `signal` or `advance`, or `export` it"
        )
    assert isinstance(code, RwfCode | PythonCode)
    writer = (
        _Block(history, code, file) if isinstance(code, RwfCode) else _Function(history, code, file)
    )
    for timed in (False, True):
        calls = _timed(history) if timed else [*_calls(trace.events)]
        for _ in range(ROUNDS_MAX):
            mocks: Mocks = {
                trace.name_of(path): [] for path in trace.asked
            }  # As the code asks for them.
            for call in calls:
                mocks[trace.name_of(call.path)].append(call)
            text, events = writer.attempt(title, {name: its for name, its in mocks.items() if its})
            if text and _ends(events) == _ends(trace.events):
                return text
            order = {call[:2]: at for at, call in enumerate(_calls(events))}
            before, calls = calls, sorted(calls, key=lambda call: order.get(call[:2], len(order)))
            if calls == before:
                break
    raise UsageError(
        "mocks cannot repeat this run: it depends on its id, the clock, chance, a Python child, or the timing of single "
        "calls. Keep it with `export FILE.rhx`; `raftoral replay` and `raftoral.testing.replay` test that"
    )


def _calls(events: Sequence[h.Event]) -> Iterator[Call]:
    turns: Counter[str] = Counter()
    for event in events:
        if isinstance(event, h.AttemptFailed | h.ActivityEnded | h.ChildEnded):
            turns[event.path] += 1
            yield Call(event.path, turns[event.path], _outcome(event))


def _outcome(event: Any) -> Any:
    if isinstance(event, h.AttemptFailed):
        return as_error(event.error)
    return event.value if event.ok else as_error(event.value)


def _timed(history: History) -> list[Call]:
    """Return the calls in the order in which they began, each with its duration."""
    spans, asked = history.spans(), history.trace.asked
    calls = [*_calls(history.trace.events)]
    counts = Counter(call.path for call in calls)
    stopped = WorkflowFailed("Cancelled")
    calls += [
        Call(p, 1, stopped)
        for p, (_, w) in asked.items()
        if isinstance(w, ChildWait) and not counts[p]
    ]
    timed = []
    for call in calls:
        began, ended = spans[call.path]
        was_stopped = getattr(call.outcome, "name", "") == stopped.name
        timed.append(
            call._replace(
                took=NEVER_MS if was_stopped else (ended - began) * (counts[call.path] == 1)
            )
        )
    order = {path: at for at, path in enumerate(asked)}
    return sorted(timed, key=lambda call: order[call.path])


def _ends(events: Sequence[h.Event]) -> object:
    """Return how each step and the run have ended; of a failure, only that it is one."""
    ends = {
        c.path: [] if isinstance(c.outcome, WorkflowFailed) else [c.outcome] for c in _calls(events)
    }
    last = events[-1]
    return ends, isinstance(last, h.RunEnded) and (
        last.status,
        last.status == "completed" and last.value,
    )


def _span(millis: int) -> str:
    return format_span(span_of(millis))


class _Block:
    """Writes and runs the `test` block."""

    def __init__(self, history: History, code: RwfCode, file: Path | None) -> None:
        self._history, self._recorded, self._code = history, code, code
        if file is not None:
            name, version = code.definition.name, code.definition.version
            self._code = RwfCode(Inspector(source_of(str(file)), beside(file), name, version))
        self._inspector = self._code.inspector

    def attempt(self, title: str, mocks: Mocks) -> Attempted:
        unit, source = self._inspector.unit, self._inspector.source
        head = f"test {self._text(Typed(title))} for {unit.name} version {unit.version} {{"
        text = "\n".join([head, *self._given(mocks), *self._happenings(), *self._expected(), "}"])
        text = "\n" + (format_source(Source("", text), Diagnostics()) or text)
        compiled = compile_source(
            Source(source.path, source.text + text), self._inspector.imported.get
        )
        for one in compiled.diagnostics:
            if one.severity == "error":
                raise UsageError(f"the test would not compile in {source.path}: {one.message}")
        verdict = run_trial(compiled.trials[-1], compiled)
        return text * verdict.passed, verdict.events

    def _text(self, value: Typed) -> str:
        return "".join(self._inspector.literal(value))

    def _error(self, error: WorkflowFailed) -> WorkflowFailed:
        """Return an error that a test can name: an exception of Python becomes `Failed`."""
        is_known = (
            error.name in ERRORS or error.name in self._inspector.workflow.definitions.known.errors
        )
        return error if is_known else WorkflowFailed("Failed", str(error))

    def _answer(self, path: str, outcome: Any) -> str:
        if isinstance(outcome, WorkflowFailed):
            return f"fails {self._text(Typed(self._error(outcome)))}"
        return f"returns {self._text(Typed(outcome, self._recorded.result_type(self._history.trace.asked[path][1])))}"

    def _given(self, mocks: Mocks) -> Iterator[str]:
        started: Any = self._history.trace.events[0]
        inputs = [
            (n, f.type) for n, f in self._inspector.workflow.inputs.items() if n in started.input
        ]
        yield f"given ({', '.join(f'{n}: {self._text(Typed(started.input[n], kind))}' for n, kind in inputs)})"
        for plain, calls in mocks.items():
            is_activity = isinstance(self._history.trace.asked[calls[0].path][1], ComputeWait)
            name = self._inspector.named("activities" if is_activity else "children", plain)
            answers = [
                (text, len([*same]))
                for text, same in groupby(self._answer(c.path, c.outcome) for c in calls)
            ]
            yield from (f"mock {name} {text} times {count}" for text, count in answers[:-1])
            yield f"mock {name} {answers[-1][0]}"
            if took := min(call.took for call in calls):
                yield f"mock {name} takes {_span(took)}"

    def _happenings(self) -> Iterator[str]:
        trace, times = self._history.trace, self._history.times
        for event, time in zip(trace.events, times, strict=True):
            at = f"at {_span(time - times[0])}"
            if isinstance(event, h.SignalReceived | h.UpdateAnswered):
                kind: Any = self._recorded.result_type(trace.asked[event.path][1])
                yield f"{at} {kind.name}{self._text(Typed(event.value, kind))}"
            elif (
                isinstance(event, h.CallbackEnded)
                and getattr(_outcome(event), "name", "") != "Timeout"
            ):
                yield f"{at} callback {event.path.rpartition('/')[2]} {self._answer(event.path, _outcome(event))}"
            elif isinstance(event, h.CancelRequested):
                yield f"{at} cancel"

    def _expected(self) -> Iterator[str]:
        events, workflow = self._history.trace.events, self._inspector.workflow
        last: Any = events[-1]
        if last.status != "completed":
            yield f"expect failure {self._inspector.named('errors', self._error(as_error(last.value)).name)}"
        elif last.value is not None:
            yield f"expect result == {self._text(Typed(last.value, workflow.output))}"
        cells = {each.path: each.value for each in events if isinstance(each, h.CellSet)}
        for name, cell in workflow.cells.items():
            if cells.get(name) is not None and name not in ("result", "failure", "elapsed"):
                yield f"expect {name} == {self._text(Typed(cells[name], cell.type))}"


class _Function:
    """Runs a Python workflow with the options of `raftoral.testing.run`, and writes the same call."""

    IMPORTS: Final = {
        "datetime.": "import datetime",
        "Decimal(": "from decimal import Decimal",
        "Path(": "from pathlib import Path",
        "pytest.": "import pytest",
        "Money(": "from raftoral import Money",
        "WorkflowFailed": "from raftoral import WorkflowFailed",
        "load_file(": "from raftoral.registry.apps import load_file",
        **{
            f"{n}(": f"from raftoral.testing import {n}"
            for n in ("InTurn", "Request", "Signal", "Takes", "run")
        },
    }

    def __init__(self, history: History, code: PythonCode, file: Path | None) -> None:
        self._history, self._code, self._file = history, code, file

    def attempt(self, title: str, mocks: Mocks) -> Attempted:
        options = {name: value for name, value in self._options(mocks).items() if value}
        try:
            tested = run(self._code.workflow, **options)
        except Exception:
            return "", ()  # Also a bug in the workflow, on a way that the history did not take.
        last: Any = tested.events[-1]
        lines = ["tested = run(", f"    {self._code.workflow.function.__name__},"]
        lines += [*(f"    {name}={_python(value)}," for name, value in options.items()), ")"]
        lines.append(f"assert tested.status == {tested.status!r}")
        if tested.status == "completed":
            lines.append(f"assert tested.events[-1].value == {_python(last.value)}")
        elif isinstance(last, h.RunEnded):
            lines += [
                f"with pytest.raises(WorkflowFailed, match={re.escape(as_error(last.value).name)!r}):"
            ]
            lines += ["    _ = tested.result"]
        lines += [f"assert tested.cells == {_python(tested.cells)}"] * bool(tested.cells)
        name = re.sub(r"[^a-z0-9]+", "_", title.lower()).strip("_")
        return self._whole(
            f"def test_{name}() -> None:", "".join(f"\n    {line}" for line in lines)
        ), tested.events

    def _options(self, mocks: Mocks) -> dict[str, Any]:
        trace, times, spans = self._history.trace, self._history.times, self._history.spans()
        started: Any = trace.events[0]
        options: dict[str, Any] = {
            "input": started.input,
            "mocks": {},
            "signals": [],
            "updates": [],
            "callbacks": {},
        }
        for name, calls in mocks.items():
            turns = [
                Takes(_span(call.took), call.outcome) if call.took else call.outcome
                for call in calls
            ]
            options["mocks"][name] = InTurn(*turns) if len({*map(_python, turns)}) > 1 else turns[0]
        for event, time in zip(trace.events, times, strict=True):
            after = _span(time - times[0])
            if isinstance(event, h.SignalReceived):
                options["signals"].append(Signal(trace.name_of(event.path), event.value, after))
            elif isinstance(event, h.UpdateAnswered):
                options["updates"].append(Request(trace.name_of(event.path), event.value, after))
            elif (
                isinstance(event, h.CallbackEnded)
                and getattr(_outcome(event), "name", "") != "Timeout"
            ):
                options["callbacks"][event.path] = Takes(
                    _span(time - spans[event.path][0]), _outcome(event)
                )
            elif isinstance(event, h.CancelRequested):
                options["cancel_after"] = after
            elif isinstance(event, h.ValueRecorded | h.TimerStarted):
                options["clock"] = instant_of(times[0])
        return options

    def _whole(self, head: str, body: str) -> str:
        """Return the function behind the imports that the file lacks."""
        function, file = self._code.workflow.function, self._file or Path("test.py")
        known = source_of(str(file)).text if self._file and file.exists() else ""
        if head in known:
            raise UsageError(f"{file} has a test of this name; choose another title")
        home, name = Path(os.path.relpath(self._code.file, file.parent)), function.__name__
        own = f"from {function.__module__} import {name}"
        if "." not in function.__module__ and len(home.parts) > 1:
            own = f"{name} = load_file(Path(__file__).parent / {str(home)!r}).{name}"
        imports = [line for sign, line in self.IMPORTS.items() if sign in body + own]
        imports += [own] * (home != Path(file.name))
        missing = "".join(f"{line}\n" for line in imports if line not in known.splitlines())
        return ("\n\n" if known and missing else "") + f"{missing}\n\n{head}{body}\n"


def _python(value: Any) -> str:
    """Return the Python text of an option."""
    match value:
        case WorkflowFailed():
            return _called(
                "WorkflowFailed", value.name, value.message, *filter(None, [dict(value.details)])
            )
        case InTurn():
            return _called("InTurn", *value.outcomes)
        case Takes():
            return _called("Takes", value.span, value.result)
        case dict():
            return f"{{{', '.join(f'{key!r}: {_python(item)}' for key, item in value.items())}}}"
        case _:
            return repr(value)


def _called(name: str, *arguments: Any) -> str:
    return f"{name}({', '.join(map(_python, arguments))})"
