"""Read-only commands that inspect and compare runs.

A *stop* is a point where the debugger can pause: ``session.at`` indexes the current one, and ``session.focus`` that
of the selected frame. A *position* is a count of events. A *route* is the sequence of step paths from the top-level
run to a child run; `NEXT` in a route leads to the run's next history, after a continue-as-new. A *fork* is an in-memory
copy of a history with a change applied. A step's *path* is its unique name in the run, and a ``wait`` is a pending
step.

The commands show values (`vars` to `undisplay`), the location (`list`, `where`, `children`), and the history (`history`
to `retries`). `diff` comes last. Each gets the text after its name, and yields lines. Its docstring is its help text,
and ``@command`` has its name, its aliases and its usage. They read these members of the session:

    run.current        the selected history; `run.root` is the top-level one, and `newest` a run's last history
    trace              the recorded replay of that history, with its `events` and its `stops`
    code               the workflow's code, which evaluates expressions and formats values in its language
    with_scope(f)      replays to the selected frame, and returns what `f` returns for that frame's scope
    names              the values that the user has kept with `let`
"""

from __future__ import annotations

import re
from contextlib import closing, suppress
from copy import deepcopy
from difflib import unified_diff
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import UsageError
from raftoral.replay import history as h
from raftoral.replay.display.describe import field_text
from raftoral.replay.display.text import TEXT_MAX
from raftoral.replay.errors.failures import as_error
from raftoral.replay.waiting import waits_in_source
from raftoral.values import format_span, span_of
from raftoral_repl import output
from raftoral_repl.breakpoints import stops_at
from raftoral_repl.commands.move import resolve_target
from raftoral_repl.commands.table import command, parse_number
from raftoral_repl.controls import NEVER
from raftoral_repl.forks.builder import ForkBuilder
from raftoral_repl.handles import handle_notes
from raftoral_repl.history import NEXT
from raftoral_repl.languages.base import VALUE_WIDTH
from raftoral_repl.output import Line
from raftoral_repl.trace import path_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.lang.inspecting import Typed
    from raftoral_repl.commands.table import Output
    from raftoral_repl.history import History, Route
    from raftoral_repl.languages.base import Code
    from raftoral_repl.session import Session

CONTEXT: Final = 20
"""Number of events or steps to list on each side of the current one."""
BAR_WIDTH: Final = 30
_ONE_LINE_WIDTH: Final = 60
"""`pp` expands a value whose text is longer than this."""
_INDENT_MAX: Final = 12
"""`pp` expands no value at this indent, which is six levels deep."""
_LINES_AROUND: Final = 5
_VERSION: Final = re.compile(r"v\d+|.*\.(rwf|py(:[a-zA-Z_]\w*)?)")
"""A version of the code, as in ``v2``, ``order.rwf``, ``order.py`` or ``shop.py:order``."""
# The argument of `let`: `NAME = EXPR`, but not the comparison `NAME == EXPR`.
LET: Final = re.compile(r"([^\W\d]\w*)\s*=(?!=)\s*(.+)", re.DOTALL)


@command("vars v a args locals")
def _vars(session: Session, _: str) -> Output:
    """Show the variables of this frame. Long values are truncated; `print` shows more."""
    variables = session.trace.stops[session.focus].variables
    yield from [f"{name} = {text}" for name, text in variables.items()] or ["no variables here"]


@command("print p", "EXPR")
def _print(session: Session, text: str) -> Output:
    """Show the value of an expression, written in the workflow's language."""
    code = session.code
    yield from session.with_scope(
        # `handle_notes` adds a hint if the workflow's code would need `total.value` where the user has written `total`.
        lambda scope: [code.text(code.evaluate(text, scope)), *handle_notes(text, scope.frame)]
    )


@command("let", "NAME = EXPR")
def _let(session: Session, rest: str) -> Output:
    """Keep the value of an expression for later commands, in any frame, fork or run.

    A variable or a definition of the same name hides it.
    """
    if (match := LET.fullmatch(rest)) is None:
        raise UsageError("usage: let NAME = EXPR")
    name, expression = match.groups()
    code = session.code
    # `let` also works while no run is open.
    variables = session.trace.stops[session.focus].variables if session.opened else {}
    if name in variables or code.defines(name):
        raise UsageError(
            f"`{name}` has a meaning here, which `let` cannot change; choose another name"
        )
    value = session.with_scope(lambda scope: _copy_of(code.evaluate(expression, scope)))
    session.keep(name, value)
    yield f"{name} = {code.text(value, VALUE_WIDTH)}"


def _copy_of(typed: Typed) -> Typed:
    """Return a copy of a value, or the value itself if it cannot be copied.

    The replay that has produced it is closed next. That runs the workflow's `finally` blocks, which may change it.
    """
    with suppress(Exception):
        return typed._replace(value=deepcopy(typed.value))
    return typed


@command("pp", "EXPR")
def _pp(session: Session, text: str) -> Output:
    """Pretty-print a large value, with one line per field or item."""
    code = session.code
    yield from session.with_scope(
        lambda scope: [
            *_pretty_lines(code, text, code.evaluate(text, scope), indent=""),
            *handle_notes(text, scope.frame),
        ]
    )


def _pretty_lines(code: Code, name: str, value: Typed, indent: str) -> Iterator[str]:
    """Yield a value on one line if it is short, or else its type followed by its indented parts."""
    is_long = len(code.text(value, _ONE_LINE_WIDTH)) > _ONE_LINE_WIDTH
    parts = [*code.parts(value)] if is_long and len(indent) < _INDENT_MAX else []
    yield f"{indent}{name}: {code.type_of(value) if parts else code.text(value)}"
    for key, part in parts:
        yield from _pretty_lines(code, key, part, f"{indent}  ")


@command("whatis", "EXPR")
def _whatis(session: Session, text: str) -> Output:
    """Show the type of an expression."""
    code = session.code
    yield session.with_scope(lambda scope: code.type_of(code.evaluate(text, scope)))


@command("display", "[EXPR]")
def _display(session: Session, text: str) -> Output:
    """Show an expression after each move."""
    if text:
        # This raises if the expression has no value at any statement, so such an expression is not added.
        session.trace.evaluate_everywhere(text, session.names)
        if text not in session.displays:
            session.displays.append(text)
    values = session.evaluate_displays()
    yield from (f"{each}: {values.get(each, 'no value here')}" for each in session.displays)


@command("undisplay", "[EXPR]")
def _undisplay(session: Session, text: str) -> Output:
    """Stop displaying an expression, or all expressions."""
    session.displays = [each for each in session.displays if text not in ("", each)]
    return _display(session, "")


@command("list l ll", "[LINE[, LAST]]")
def _list(session: Session, rest: str) -> Output:
    """Show the source around this statement, or around a line."""
    stop = session.trace.stops[session.focus]
    lines = session.trace.code.lines(stop.file)
    words = rest.replace(",", " ").split()
    bounds = [parse_number(each, "a line") for each in words] or [stop.line]
    if len(bounds) > 1:
        first, last = bounds[:2]
    else:
        (middle,) = bounds
        first, last = middle - _LINES_AROUND, middle + _LINES_AROUND
    if first > len(lines):
        raise UsageError(f"{stop.file} has {len(lines)} lines")
    for line_number in range(max(1, first), min(len(lines), last) + 1):
        yield Line(
            f"{line_number:>4} {'->' if line_number == stop.line else '  '} {lines[line_number - 1]}",
            "source",
        )


@command("where w bt")
def _where(session: Session, _: str) -> Output:
    """List the frames: the current one, the enclosing ones, and those of other branches."""
    for count, at in enumerate(session.frames()):
        stop = session.trace.stops[at]
        marker = ">" if at == session.focus else " "
        yield f"{marker} {count} {output.format_location(stop)}: {output.format_statement(session.trace, stop)}"
    run = session.run
    # In a child run, go on with the statement that has called it in each ancestor, the nearest first. A `NEXT` in the
    # route is no call, since it stays within one run.
    for depth, path in reversed([*enumerate(run.route)]):
        if path != NEXT:
            parent = run.root.at(run.route[:depth]).trace
            stop = parent.stops[parent.child_stops[path]]
            yield f"  called at {output.format_location(stop)}: {output.format_statement(parent, stop)}"


@command("children")
def _children(session: Session, _: str) -> Output:
    """Show the run and its children as a tree. `open STEP` enters a child."""
    run = session.run

    def subtree(route: Route, history: History, label: str, indent: str) -> Output:
        # For a history that has ended, show the description of its last event, without the name of that event's type.
        state = (
            history.trace.describe(-1).removeprefix("RunEnded ") if history.has_ended else "running"
        )
        yield f"{'>' if route == run.route else ' '} {indent}{label}  {history.trace.code.definition}  {state}"
        # `child_stops` has, for each child, the stop at the event that has requested it.
        for path, at in history.trace.child_stops.items():
            if path in history.children:
                yield from subtree((*route, path), history.children[path], path, f"{indent}  ")
                continue
            # The debugger lacks this child's history, so describe the child from the parent's events.
            request: Any = history.trace.events[history.trace.stops[at].position]
            ends = (
                e for e in history.trace.events if isinstance(e, h.ChildEnded) and e.path == path
            )
            state = next(("completed" if each.ok else "failed" for each in ends), "unfinished")
            # A run is `attached` if it was read from a cluster, which may still have the child's history.
            note = "not fetched" if run.attached else "history unavailable"
            yield f"  {indent}  {path}  {request.name}  {state} ({note})"
        # The run has continued as new. Its next history is the same run, so it is not indented further.
        if NEXT in history.children:
            yield from subtree((*route, NEXT), history.children[NEXT], label, indent)

    # A *local* run was started in the debugger, and is shown by its history's name.
    return subtree((), run.root, run.root.name if run.root.is_local else run.view.run_id, indent="")


@command("history", "[all|/TEXT|KEY|event:KIND]")
def _history(session: Session, rest: str) -> Output:
    """List events with their times: those around the current one, all of them, or those that match."""
    trace, here = session.trace, session.stop.position
    chosen: Sequence[int] = range(len(trace.events))
    if not rest:
        chosen = chosen[max(0, here - CONTEXT) : here + CONTEXT]
    elif rest[0] == "/":
        chosen = [at for at in chosen if rest[1:].lower() in trace.describe(at).lower()]
    # `rest` names a step, an activity or a kind of event. Keep the positions of the events that match it.
    elif rest != "all":
        chosen = [
            trace.stops[at].position
            for at in stops_at(trace, rest)
            if trace.stops[at].kind == "event"
        ]
    yield from (
        f"{'>' if at == here else ' '}{output.format_event(session.run.current, at)}"
        for at in chosen
    )
    if len(chosen) < len(trace.events):
        yield Line(f"{len(chosen):,} of {len(trace.events):,} events", "note")


@command("show", "N")
def _show(session: Session, selector: str) -> Output:
    """Show one event with all its fields."""
    event_number = parse_number(selector, "an event", len(session.trace.events))
    event = session.trace.events[event_number]
    yield f"{type(event).__name__} at {output.format_timestamp(session.run.current.times[event_number])}"
    notation = session.trace.code.notation
    for name, value in h.shown_fields(event).items():
        yield f"  {name}: {field_text(event, name, value, notation)}"


@command("timeline")
def _timeline(session: Session, _: str) -> Output:
    """Draw the start and duration of the steps around the current one."""
    history = session.run.current
    spans = history.spans()
    # `spans` has (start time, end time) by path, in the order of the requests. Count the steps that were requested
    # before the current stop, to find the middle of the part to show.
    started = sum(at < session.at for at, _ in history.trace.steps.values())
    shown = [*spans.items()][max(0, started - CONTEXT) : started + CONTEXT]
    start = min((start_time for _, (start_time, _) in shown), default=0)
    total = max(1, max((end_time for _, (_, end_time) in shown), default=0) - start)
    for path, (start_time, end_time) in shown:
        # Scale both times to columns of the bar. Even a step that takes no time gets one "#".
        left, right = (
            min(BAR_WIDTH - 1, (each - start) * BAR_WIDTH // total)
            for each in (start_time, end_time)
        )
        duration = (
            "pending"
            if path in history.trace.waits
            else format_span(span_of(end_time - start_time))
        )
        bar = " " * left + "#" * (right - left + 1)
        yield f"{output.format_elapsed(history, start_time):>9} |{bar:{BAR_WIDTH}}| {path} {duration}"
    if not shown:
        yield "the run has not waited for any step"


@command("mailbox")
def _mailbox(session: Session, _: str) -> Output:
    """List the signals and updates that the code has not received yet.

    An export or an ended run has only those that the code receives later.
    """
    history = session.run.current
    # At the current stop, the messages that later events record have not been received yet.
    lines = [
        f"received later: {output.format_event(history, at).strip()}"
        for at, event in enumerate(history.trace.events)
        if at >= session.stop.position and isinstance(event, h.MailReceived)
    ]
    # The messages that no event records. Each starts with its role ("signal" or "update"), its name and its payload.
    label = "never received" if history.newest.has_ended else "unread"
    lines += [
        f"{label}: {name} {history.trace.code.notation.value(payload, role, name)}"
        for role, name, payload, *_ in history.newest.messages
    ]
    # Add any notes on why a node may act differently from what is shown here.
    yield from output.describe_unknown(session)
    yield from lines or ["the code receives no more signals or updates in this history"]


@command("timers")
def _timers(session: Session, _: str) -> Output:
    """List the active timers, deadlines and retry delays, and the run's pause, delay and time limit."""
    history = session.run.current
    with closing(session.trace.replay(session.stop.position)) as replay:
        # Describe each pending step as the source has it. Several waits may share one text, such as a step and the
        # timer that races against it.
        awaited = [*map(session.trace.awaited, replay.waits.values())]
        waits = waits_in_source(awaited, session.trace.code.notation)
        texts = {path: each.text for each in waits for path in each.paths}
        lines = []
        for wait in replay.waits.values():
            for field, verb in (("due", "ends"), ("not_before", "retries")):
                due = getattr(wait, field, None)
                # `DUE_MAX`, the end of the year 9999, means never.
                if due and due < h.DUE_MAX:
                    when = f"{output.format_timestamp(due)} ({output.format_elapsed(history, due)})"
                    lines.append(f"{when} {verb} {texts[wait.path]}")
    yield from sorted([*lines, *_control_lines(session)]) or ["no active timers"]


def _control_lines(session: Session) -> Iterator[str]:
    """Yield the run's pause, delay and time limit at the current position. A temporary fork computes them."""
    # A fork that is cut off here, and changes nothing, has the run's state at this position. It needs at least the
    # first event, which starts the run.
    history, cut = session.run.current, max(1, session.stop.position)
    with closing(ForkBuilder(history, cut, **session.lookups)) as builder:
        controls, due = builder.run.controls, builder.run.cancels_at()
    yield from output.describe_pause(history, controls)
    limit = f"the time limit of {format_span(span_of(history.alarms.cancel_after))}"
    # `due` is when the time limit cancels the run, or None if no limit applies.
    if due == NEVER:
        yield f"{limit} is suspended while the run waits for an operator"
    elif due:
        yield f"{output.format_timestamp(due)} ({output.format_elapsed(history, due)}) {limit} cancels the run"


@command("retries", "[KEY]")
def _retries(session: Session, key: str) -> Output:
    """List the failed attempts, each with its time, its error, and the line of the activity that raised it."""
    history, trace, count = session.run.current, session.trace, 0
    for stop in stops_at(trace, key) if key else trace.event_stops:
        # `key` may also select a statement after the last event, whose position has no event. So stay within the list.
        index = min(trace.stops[stop].position, len(trace.events) - 1)
        match event := trace.events[index]:
            # A held step gets no further attempt until an operator decides.
            case h.AttemptFailed(attempt=attempt, error=failed) if event.held:
                error, outlook = as_error(failed), "held"
            case h.AttemptFailed(_path, attempt, failed, retry_at):
                error = as_error(failed)
                outlook = f"retried at {output.format_elapsed(history, retry_at)}"
            case h.ActivityEnded(ok=False, value=value, attempts=attempt):
                error, outlook = as_error(value), "not retried"
            case _:
                continue
        count += 1
        elapsed = output.format_elapsed(history, history.times[index])
        yield f"{path_of(event)}: attempt {attempt} at {elapsed}, {outlook}"
        details = trace.code.notation.value(error.details, "error", error.name, TEXT_MAX)
        yield Line(f"  {error} {details if error.details else ''}", "error")
        if error.where:
            yield f"  raised at {error.where}"
        yield from (f"  {line}" for line in error.traceback.splitlines())
    if not count:
        yield "no failed attempts"


@command("diff", "[A [B]]")
def _diff(session: Session, rest: str) -> Output:
    """Compare two positions (any target of `goto`), two histories, or two versions (`v2` or a file).

    One argument is compared with the current position, history or version. Without arguments, a fork is compared
    with its parent.
    """
    run, names = session.run, rest.split()
    # `parent` is the history from which a fork was made.
    if not names and run.root.parent is not None:
        names = [run.root.parent.name]
    if not 1 <= len(names) <= 2:
        raise UsageError(
            "`diff` needs one or two positions, histories or versions, as in `diff 3 7`"
        )
    old, new = _diff_sides(session, names)
    # Drop the two header lines and the `@@` lines. Without context (`n=0`), each other line starts with "-" or "+".
    diff = [*unified_diff(old, new, n=0, lineterm="")]
    lines = [line for line in diff[2:] if not line.startswith("@")]
    yield from (
        Line(f"{line[0]} {line[1:]}", "error" if line[0] == "-" else "changed") for line in lines
    )
    if not lines:
        yield "no difference"


def _diff_sides(session: Session, names: list[str]) -> list[list[str]]:
    """Return the two texts to compare, as lines: the events of histories, sources, or the variables at positions."""
    run = session.run
    histories = {each.name: each for each in run.histories}
    if all(name in histories for name in names):
        # The current history is the second one, if only one is named.
        names.append(run.root.name)
        return [
            [*map(trace.describe, range(len(trace.events)))]
            for trace in (histories[name].trace for name in names[:2])
        ]
    if all(_VERSION.fullmatch(name) for name in names):
        # With one name, the current code is the first side. With two, it drops out.
        codes = [session.trace.code, *(session.sources.code(run.view, name) for name in names)]
        return [code.definition.source.splitlines() for code in codes[-2:]]
    code = session.trace.code
    # Otherwise the names are positions. With one name, the selected frame's stop is the second side.
    stops = [*(resolve_target(session, name) for name in names), session.focus]
    return [
        session.trace.with_scope(
            at,
            lambda scope: [f"{n} = {code.text(v)}" for n, v in code.variables(scope.frame).items()],
        )
        for at in stops[:2]
    ]
