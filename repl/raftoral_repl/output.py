"""Formats stops, events and source as lines of output. Each line has a style, which terminals map to a colour.

A *stop* is a point where the debugger can pause: a statement, an event, a raised error or the end of the history. A
*draft* is the source file that the user is editing. A *route* is the sequence of step paths from the top-level run to a
child run; `NEXT` in it leads to a run's next *generation*, after continue-as-new. A *fork* is an in-memory copy of a
history with a change applied, and a *local run* is one started in the debugger. A bug *parks* a run until its code is
fixed.

A `History` holds one generation of one run, and its `Trace` has the stops that a replay of it has found. In a
`Session`, ``run.histories[0]`` is the history as it was recorded, ``run.root`` is the selected one, which may be a
fork, and ``run.current`` is the child or generation in it that the user is looking at.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.registry import definition
from raftoral.replay.display.rewording import reword
from raftoral.replay.display.text import text_of, visible
from raftoral.replay.errors.failures import as_error
from raftoral.replay.history import RunEnded
from raftoral.replay.waiting import waits_in_source
from raftoral.values import format_span, instant_of, span_of
from raftoral_repl.forks.fork_run import DEPTH_MAX
from raftoral_repl.hints import pending_steps, suggest_commands
from raftoral_repl.history import NEXT, strip_restarts
from raftoral_repl.present import doubts, ignored_queues, may_be_full, mismatches

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from raftoral.interface.views import HistoryView
    from raftoral.registry.definition import Definition
    from raftoral_repl.controls import Controls
    from raftoral_repl.drafts import Draft
    from raftoral_repl.hints import PendingStep
    from raftoral_repl.history import History
    from raftoral_repl.session import Session
    from raftoral_repl.trace import Stop, Trace


class Line(NamedTuple):
    """A line of output. ``style`` is empty, "place", "source", "note", "changed" or "error"."""

    text: str
    style: str = ""


_LISTED_MAX: Final = 10
"""How many waits, or notes of one kind, are listed at the end of a history."""
_REASONS_MAX: Final = 5
"""How many doubts about a live run `describe_unknown` lists."""


def sanitize_lines(lines: Iterable[Line | str]) -> Iterator[Line]:
    """Split output into single lines and escape control characters, so a history cannot control the terminal."""
    for item in lines:
        text, style = (item, "") if isinstance(item, str) else item
        yield from (Line(visible(part.expandtabs(4)).rstrip(), style) for part in text.split("\n"))


def format_location(stop: Stop) -> str:
    """Format a stop's location, such as ``order.rwf:12 in pages[3]``."""
    return f"{Path(stop.file).name}:{stop.line} in {stop.frame.name}"


def format_statement(trace: Trace, stop: Stop) -> str:
    """Return the source line of a stop.

    A task, an activity that is run as a workflow, stops at its decorator. Then return the line of its ``def``.
    """
    lines = trace.code.lines(stop.file)
    text = "".join(lines[stop.line - 1 : stop.line]).strip()
    if not text.startswith("@"):
        return text
    later = map(str.strip, lines[stop.line :])
    return next((each for each in later if each.startswith(("def ", "async def "))), text)


def format_timestamp(millis: int) -> str:
    """Format a timestamp in UTC."""
    return text_of(instant_of(millis))


def format_elapsed(history: History, millis: int) -> str:
    """Format a timestamp relative to the start of the run, such as ``+1h4m``."""
    return f"+{format_span(span_of(millis - history.times[0]))}"


def format_event(history: History, number: int) -> str:
    """Format an event with its number and time."""
    return f"{number:>3} {format_elapsed(history, history.times[number]):>9}  {history.trace.describe(number)}"


def describe_changes(before: Mapping[str, str], after: Mapping[str, str]) -> Iterator[Line]:
    """Yield a line for each variable that is new or has changed."""
    for name, text in after.items():
        if before.get(name) != text:
            yield Line(
                f"  {name} = {text}{f'  (was {before[name]})' if name in before else ''}", "changed"
            )


def _is_recorded_code(code: Definition, view: HistoryView) -> bool:
    """Return whether a node would accept ``code`` as the run's code.

    Equal hashes suffice. But the run may have been recorded by a release of Raftoral that hashes the same Python code
    differently. So if the hashes differ, the recorded code is compared with ``code`` directly.
    """
    if code.meaning_hash == view.meaning_hash:
        return True
    # `ir` is the stored description of the recorded code. Without it there is nothing more to compare.
    if not (code.kind == view.kind == "python" and view.ir):
        return False
    recorded = replace(code, source=view.source, ir=view.ir)
    return not definition.describe_changes(recorded, code)


def describe_draft(draft: Draft) -> Iterator[Line | str]:
    """Yield a summary of a draft's workflows, and a hint on starting a run."""
    # How each workflow of the file is called, with its parameters.
    calls = [each.call_text(each.definition.name, each.inputs()) for each in draft.codes]
    yield f"{draft.path}: {', '.join(dict.fromkeys(calls)) or 'no workflow yet'}"
    starts = "`new NAME(ARGUMENTS)` starts a run; " if calls else ""
    yield Line(f"{starts}any other line is an expression; `help` lists the commands", "note")


def describe_opened(session: Session) -> Iterator[Line | str]:
    """Yield a summary of the opened run or draft, and the current position."""
    draft = session.sources.draft
    names = session.sources.rwf_workflows()
    if others := [name for name in names if draft and not draft.has_workflow(name)]:
        yield Line(f"`new` also starts the workflows of other files: {', '.join(others)}", "note")
    if session.opened is None:
        yield from describe_draft(session.draft)
        return
    view = session.run.view
    yield f"run {view.run_id} of {view.name} version {view.version}, {len(view.events):,} events"
    if limit := session.run.root.alarms.cancel_after:
        yield Line(f"it has a time limit of {format_span(span_of(limit))}; see `timers`", "note")
    if not _is_recorded_code(session.trace.code.definition, view):
        yield Line("this code differs from the code that the run was recorded with", "note")
    if session.run.difference:
        yield Line(session.run.difference, "note")
    last = session.trace.events[-1]
    if isinstance(last, RunEnded) and last.status in ("cancelled", "terminated"):
        reason = as_error(last.value).message
        yield Line(
            f"it was {last.status}{reason and ': '}{reason}; `goto cause` goes there", "note"
        )
    if unread := Counter(f"{each.kind} {each.name}" for each in session.run.root.messages):
        counts = (name if count == 1 else f"{name} ({count:,})" for name, count in unread.items())
        yield Line(f"its `mailbox` has: {', '.join(counts)}", "note")
    yield from _describe_mismatches(session)
    yield from describe_stop(session)


def describe_unknown(session: Session) -> Iterator[Line]:
    """Yield why a node may act differently from the current history."""
    reasons = _reasons_to_doubt(session)
    yield from (Line(f"cannot know what the node would do: {each}", "note") for each in reasons)
    yield from _describe_broken_files(session)
    yield from _describe_mismatches(session)


def _reasons_to_doubt(session: Session) -> list[str]:
    """Return what the debugger cannot know or does not imitate: the cluster's state, queues, and a history's limit."""
    run, reasons = session.run, []
    recorded = run.histories[0]
    is_live_on_cluster = run.attached and not recorded.has_ended
    if is_live_on_cluster:
        # `unknown` has what could not be read from the cluster. `doubts` yields the rules of a node that a fork does
        # not follow.
        distinct = dict.fromkeys([*run.unknown, *doubts(recorded, run.root, run.state)])
        reasons = [*distinct][:_REASONS_MAX]
    for name in ignored_queues(recorded, run.root, run.state, session.sources):
        reasons.append(f"the queue {name} may be full, and the debugger ignores it")
    # A recorded history shows what a node did. Only a fork (a history with a `parent`) or a local run has events that
    # the debugger has predicted. A node records more events than it does, and so may reach the limit on a history's
    # length sooner.
    predicted = run.root.tree() if run.root.parent or run.root.is_local else ()
    if any(may_be_full(each) for _, each in predicted):
        reasons.append(
            "the history is near or at its limit; a node may reach that at another step, and terminates the "
            "run at twice the limit"
        )
    return reasons


def _describe_broken_files(session: Session) -> Iterator[Line]:
    """Yield an error for each other source file that does not load, if it may have the code of a missing child."""
    broken = [each for each in session.sources.other_drafts if each.problem and not each.codes]
    if broken and any(_lacks_child(each) for _, each in session.run.root.tree()):
        for draft in broken:
            yield Line(f"the workflows of {draft.path} cannot run: {draft.problem}", "error")


def _lacks_child(history: History) -> bool:
    """Return whether a run has requested a child for which the debugger has no history."""
    requested = history.trace.child_stops.keys()
    return bool(requested - history.children)


def _describe_mismatches(session: Session) -> Iterator[Line]:
    """Yield an error for each activity whose function would not accept a step's arguments on a node."""
    found = mismatches(session.run.histories[0], session.run.root, session.sources)
    return (Line(each, "error") for each in found)


def describe_stop(session: Session, before: Stop | None = None) -> Iterator[Line | str]:
    """Yield the current position, the reason for stopping, and the variables changed since ``before``."""
    trace, stop = session.trace, session.trace.stops[session.focus]
    # Name the breakpoints that ended the last move. They belong to the current stop (`at`), so leave them out if the
    # user has selected another frame (`focus`).
    if session.focus == session.at:
        for number, point in session.hit:
            message = point.hits(trace)[session.at]
            yield Line(f"{point.kind} {number}, {point}{message and ': '}{message}", "note")
    yield Line(f"> {format_location(stop)}{_format_descent(session)}", "place")
    yield Line(f"  {format_statement(trace, stop)}", "source")
    if before is not None:
        yield from describe_changes(before.variables, stop.variables)
    yield from (f"  {name}: {text}" for name, text in session.evaluate_displays().items())
    if stop.kind == "event":
        yield f"  event {stop.position}: {trace.describe(stop.position)}"
    elif stop.kind == "raise":
        yield Line(f"  raises {stop.error}", "error")
        yield from _format_traceback(stop.traceback)
        if failed := session.failed_child():
            yield Line(
                f"  the error comes from the child `{failed}`; type `goto cause` or `open {failed}` to go there",
                "note",
            )
    elif stop.kind == "end":
        yield from describe_ending(session.run.current)


def _format_descent(session: Session) -> str:
    """Format where the user is below the top-level run, such as `` (child pay, generation 2)``; "" at the top."""
    child = "/".join(strip_restarts(session.run.route))
    generation = session.run.current.started.generation
    labels = [f"child {child}"] if child else []
    # Show the generation only if the user has gone past a continue-as-new to get here.
    if NEXT in session.run.route and generation > 0:
        labels.append(f"generation {generation}")
    return f" ({', '.join(labels)})" if labels else ""


def describe_ending(history: History) -> Iterator[Line]:
    """Yield the final state of a history: its divergence, its pending steps with hints, or its outcome."""
    trace = history.trace
    if trace.problem:
        yield Line(
            f"the code diverges from the history at event {trace.stops[-1].position}:", "error"
        )
        yield from (Line(f"  {line}") for line in trace.problem)
        return
    for route, descendant in history.tree():
        yield from (
            Line(f"{_run_label(route)} is parked by a bug: {reword(bug)}", "error")
            for bug in descendant.trace.bugs
        )
        if not descendant.has_ended:
            yield from (
                Line(e, "note") for e in describe_pause(descendant, descendant.controls, route)
            )
    # The run has not started, so it waits for nothing else.
    if history.controls.is_delayed:
        return
    yield from _describe_fork_notes(history)
    # The outcome below is that of the newest generation. If the history goes on in later ones, first say how this one
    # ended, unless the run is local.
    if NEXT in history.children and history.has_continued and not history.is_local:
        yield Line(
            f"the end of generation {history.started.generation}: {trace.describe(-1)}", "note"
        )
    yield from _describe_waits(history)
    if not history.newest.trace.waits and not history.newest.trace.bugs:
        yield from _describe_outcome(history)


def _describe_fork_notes(history: History) -> Iterator[Line]:
    """Yield what the user should know about how the debugger has run a fork or a local run."""
    # Messages to runs that the debugger is not running.
    for step in [*dict.fromkeys(history.undelivered)][:_LISTED_MAX]:
        yield Line(f"not delivered: {step}, which does not run in this session", "note")
    # Signals whose payloads were invalid.
    for signal in history.set_aside[:_LISTED_MAX]:
        yield Line(f"set aside: {signal}", "note")
    # Remarks on which version of its workflow a child was started with.
    for note in [*dict.fromkeys(history.version_notes)][:_LISTED_MAX]:
        yield Line(note, "note")


def _describe_outcome(history: History) -> Iterator[Line]:
    """Yield how the last generation of a run has ended, with the traceback of its error if it has one."""
    trace, elapsed = history.newest.trace, ""
    if history.is_local:
        elapsed = f" after {format_elapsed(history, history.newest.times[-1]).removeprefix('+')}"
    yield Line(f"the end{elapsed}: {trace.describe(-1)}", "note")
    # If the last event is a continue-as-new, the next generation is missing. That is normal for a recorded run. But the
    # debugger runs the generations of a local run itself, and stops only at its limit.
    is_at_limit = history.is_local or len(history.newest_route()) >= DEPTH_MAX
    if history.newest.has_continued and is_at_limit:
        yield Line("the debugger has reached its limit on generations", "note")
    if isinstance(last := trace.events[-1], RunEnded) and last.status != "completed":
        yield from _format_traceback(as_error(last.value).traceback)


def describe_pause(
    history: History, controls: Controls, route: tuple[str, ...] = ()
) -> Iterator[str]:
    """Yield a run's pause and its delay, with the commands that end them."""
    if controls.is_paused:
        yield f"{_run_label(route)} is paused, and starts no step until `resume`"
    if controls.is_delayed and (due := history.alarms.starts_at):
        yield f"the run is delayed until {format_timestamp(due)} ({format_elapsed(history, due)}); type `advance`"
    elif controls.is_delayed:
        yield "the run is delayed, and this history does not say until when; `resume` starts it"


def _describe_waits(history: History) -> Iterator[Line]:
    """Yield what a run and its descendants wait for, with the commands that end each wait.

    The output is limited to ten waits, with one hint per step name.
    """
    steps, hinted = [*pending_steps(history)], set()
    # The command `answer` gives a step its result. Without an argument it selects this step, whose hint can be shorter.
    first = next((each for each in steps if each.needs_result), None)
    # Each line with the steps that it describes. A step and its timeout share one line.
    waits: list[tuple[str, list[PendingStep]]] = []
    for route, group in groupby(steps, lambda step: step.route):
        by_path = {step.wait.path: step for step in group}
        trace = next(iter(by_path.values())).history.trace
        awaited = [trace.awaited(step.wait) for step in by_path.values()]
        waits += [
            (f"{_run_label(route)} waits for {text}", [by_path[path] for path in paths])
            for text, paths in waits_in_source(awaited, trace.code.notation)
        ]
    for text, members in waits[:_LISTED_MAX]:
        yield Line(text, "note")
        for step in members[:_LISTED_MAX]:
            name = step.name or step.wait.path
            if name not in hinted and (advice := suggest_commands(step, is_first=step is first)):
                hinted.add(name)
                yield Line(f"  {advice}")
    if len(waits) > _LISTED_MAX:
        yield Line(f"and for {len(waits) - _LISTED_MAX} more steps", "note")


def _run_label(route: tuple[str, ...]) -> str:
    return f"the child {'/'.join(strip_restarts(route))}" if strip_restarts(route) else "the run"


def _format_traceback(text: str) -> Iterator[Line]:
    return (Line(f"    {line}", "note") for line in text.splitlines() if line)
