"""Commands that create forks and supply results for their pending steps."""

from __future__ import annotations

import re
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Final

from raftoral.errors import UsageError, WorkflowFailed
from raftoral.replay import history as h
from raftoral.replay.describe import describe_call, error_line
from raftoral.replay.failures import as_error
from raftoral.replay.text import short
from raftoral.replay.waits import CallbackWait, ComputeWait, SignalWait, UpdateWait
from raftoral.values import millis_of, parse_span
from raftoral_repl import words
from raftoral_repl.breakpoints import near, stops_at
from raftoral_repl.commands.calling import call, function_of
from raftoral_repl.commands.table import command, number
from raftoral_repl.fork_run import FAILURES_MAX
from raftoral_repl.forks import Forking
from raftoral_repl.hints import Open, open_steps
from raftoral_repl.history import BY_USER, NEXT
from raftoral_repl.rwf import RwfCode
from raftoral_repl.trace import path_of
from raftoral_repl.words import Line

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from raftoral.replay.waits import Wait
    from raftoral_repl.code import Code
    from raftoral_repl.commands.table import Output
    from raftoral_repl.history import History, Outcome, Route
    from raftoral_repl.session import Session
    from raftoral_repl.trace import Trace

_OUTCOME: Final = re.compile(r"(?:(\S+)\s+)??(result\s*=|returns\b|fails\b)\s*(.+)", re.DOTALL)
_ANSWERS: Final = (
    h.ActivityEnded
    | h.AttemptFailed
    | h.ChildEnded
    | h.CallbackEnded
    | h.SignalReceived
    | h.ValueRecorded
)


def _change(
    session: Session, route: Route, cut: int, change: str, do: Callable[[Forking], object]
) -> bool:
    """Apply a change to the run at ``route`` after ``cut`` events, and switch to the resulting history.

    A change at the end of a fork or a local run extends that history. Returns whether a new fork was created.
    """
    run, old = session.run, session.run.root
    trace = old.at(route).trace
    if cut > trace.stops[-1].position or (trace.problem and not trace.diverges):
        raise UsageError("the code does not come to this event")
    if isinstance(trace.events[cut - 1], h.RunEnded | h.ContinuedAsNew):
        raise UsageError("the run has ended here; go back first")
    change = " ".join(change.split())
    with closing(Forking(old, cut, route)) as forking:
        do(forking)
        new = forking.finish(run.next_name, change)
    extends = cut == len(trace.events) and (old.parent is not None or old.is_local)
    if extends:
        new.name, new.parent = old.name, old.parent
        new.change = f"{old.change}; {change}" if old.parent else old.change
        vars(old).update(vars(new))  # Update in place: marks and other forks refer to it.
        new = old
    if new.is_local:
        to_end(session, new, run.route if extends else route)
    else:
        trace = dict(new.tree()).get(route, new).trace
        at = [*trace.event_stops, len(trace.stops) - 1][min(cut, len(trace.event_stops))]
        session.switch(new, at, route)
    return not extends


def to_end(session: Session, top: History, route: Route = ()) -> None:
    """Go to the end of the run at ``route``, in its latest generation. If that run has finished, use its parent."""
    tree = dict(top.tree())
    while route and (route not in tree or tree[route].newest.is_over):
        route = route[:-1]
    while NEXT in tree[route].children:
        route = (*route, NEXT)
    session.switch(top, len(tree[route].trace.stops) - 1, route)


def _changed(
    session: Session, route: Route, cut: int, change: str, do: Callable[[Forking], object]
) -> Output:
    is_new = _change(session, route, cut, change, do)
    yield from call_allowed(session)
    top = session.run.root
    if top.is_local:
        yield from [f"this changes the past, so it is the new fork {top.name}"] * is_new
        yield from words.stopped(session)
    else:
        yield f"{top.name} has {len(session.run.current.times)} events; you are at event {cut}"
        yield from words.ending(top)


def _event(session: Session, which: str | None) -> int:
    """Return the number of the event that ``which`` names: a number, a key (its last event), or the current one."""
    trace = session.trace
    if not which:
        return min(session.stop.position - (session.stop.kind == "raise"), len(trace.events) - 1)
    if which.isdecimal():
        return number(which, "an event", len(trace.events))
    found = [
        trace.stops[at].position for at in stops_at(trace, which) if trace.stops[at].kind == "event"
    ]
    if len({path_of(trace.events[at]) for at in found}) != 1:
        raise UsageError(
            f"`{which}` is not one step; `history {which}` shows the numbers of its events"
        )
    return found[-1]


def _split(name: str, rest: str) -> tuple[str | None, bool, str]:
    """Parse ``[KEY] result = EXPR`` or ``[KEY] fails EXPR`` into the key, whether it fails, and the expression."""
    found = _OUTCOME.fullmatch(rest)
    if found is None:
        raise UsageError(f'write `{name} result = VALUE` or `{name} fails Error(message: "...")`')
    return found[1], found[2] == "fails", found[3]


def _outcome(trace: Trace, wait: Wait, fails: bool, text: str) -> Outcome:
    """Evaluate an expression in the scope of a step, as its result or (with ``fails``) its error."""
    code = trace.code
    return trace.look(
        trace.asked[wait.path][0],
        lambda scope: _error(code, text, scope) if fails else code.answer(text, scope, wait),
    )


def _error(code: Code, text: str, scope: Any) -> Exception:
    """Evaluate an expression as an error. An undeclared bare name denotes an exception of the activity."""
    if re.fullmatch(r"[A-Z]\w*", text):
        declared = (
            code.inspector.workflow.definitions.known.errors if isinstance(code, RwfCode) else {}
        )
        if text not in declared and (meant := near(text, declared, 0.85)):
            raise UsageError(f"no error {text} is declared{meant}")
        if text not in declared or not declared[text].fields:
            return WorkflowFailed(text)
        text += "()"
    error = code.evaluate(text, scope).value
    if not isinstance(error, str | Exception):
        raise UsageError("a step fails with an error or a text")
    return WorkflowFailed("Failed", error) if isinstance(error, str) else error


@command("edit", "[N|KEY] result = EXPR | fails ERROR")
def _edit(session: Session, rest: str) -> Output:
    """Fork the run with a different result for an event. If the step fails, its retries fail too."""
    which, fails, text = _split("edit KEY", rest)
    at = _event(session, which)
    event = session.trace.events[at]
    if not isinstance(event, _ANSWERS):
        raise UsageError(
            f"event {at} is a {type(event).__name__}; only what came from outside has a result to edit"
        )

    def edit(forking: Forking) -> None:
        wait = forking.run.replay.waits.get(event.path)
        if wait is None:
            raise UsageError(f"the code does not wait for `{event.path}` there")
        forking.run.drop(event)
        outcome = _outcome(session.trace, wait, fails, text)
        forking.run.answer(wait, outcome, at=session.run.current.times[at])

    return _changed(session, session.run.route, at, f"edit {rest}", edit)


@command("drop", "[N|KEY]")
def _drop(session: Session, which: str) -> Output:
    """Fork the run without an event: a signal or cancellation never arrives, or a step stays pending."""
    at = _event(session, which)
    event = session.trace.events[at]
    if isinstance(event, h.Yielded | h.RunStarted | h.TimerStarted):
        raise UsageError(
            f"event {at} is a {type(event).__name__}; only what came from outside can be dropped"
        )
    return _changed(session, session.run.route, at, f"drop {at}", lambda f: f.run.drop(event))


def _now(session: Session) -> tuple[Route, int]:
    """Return the route and position at which a change applies.

    This is the current position, unless the user is at the end of a finished run and another run of the tree is
    still waiting. Then it is the end of that run.
    """
    run, cut = session.run, session.stop.position
    if cut == len(run.current.times) and run.current.is_over:
        for step in _open_steps(session):
            return step.route, len(step.history.times)
    return run.route, cut


def _send(session: Session, noun: str, rest: str) -> Output:
    """Send a signal or update to the current run or, at the end of its history, to the run that waits for it."""
    found = re.fullmatch(r"([\w.-]+)\s*(?:\((.*)\))?", rest, re.DOTALL)
    if found is None:
        raise UsageError(f"write it like a call: {noun} approved(...)")
    name, (route, cut), top = found[1], _now(session), session.run.root
    if cut == len(top.at(route).times):
        kind = SignalWait if noun == "signal" else UpdateWait
        waiting = (each for each in _open_steps(session) if isinstance(each.wait, kind))
        route = next((each.route for each in waiting if each.name == name), route)
        cut = len(top.at(route).times)
    trace = top.at(route).trace
    at = session.focus if route == session.run.route else len(trace.stops) - 1
    payload = trace.look(at, lambda scope: trace.code.payload(name, found[2] or "", scope, noun))

    def send(forking: Forking) -> None:
        (forking.run.mail if noun == "signal" else forking.run.requests).append((name, payload))

    lines = [*_changed(session, route, cut, f"{noun} {rest}", send)]
    target = dict(session.run.root.tree()).get(route, session.run.current)
    if (name, payload) in (*target.newest.mail, *target.newest.requests):
        yield Line(f"the code has not taken the {noun}; see `mailbox`", "note")
    elif noun == "update":
        for event in target.trace.events[cut:]:
            if isinstance(event, h.UpdateAnswered) and event.value == payload:
                yield (
                    f"the update is answered: {short(event.answer, 200)}"
                    if event.ok
                    else Line(
                        f"the update is rejected: {error_line(as_error(event.answer))}", "error"
                    )
                )
                break
    yield from lines


@command("signal", "NAME(ARGUMENTS)")
def _signal(session: Session, rest: str) -> Output:
    """Send a signal now, to this run or to the child that waits for it."""
    return _send(session, "signal", rest)


@command("update", "NAME(ARGUMENTS)")
def _update(session: Session, rest: str) -> Output:
    """Send an update now, and show its response."""
    return _send(session, "update", rest)


@command("cancel")
def _cancel(session: Session, _: str) -> Output:
    """Cancel this run now. `Cancelled` is raised in its code, and its steps are compensated."""
    event = h.CancelRequested(BY_USER)
    return _changed(session, *_now(session), "cancel", lambda forking: forking.run.add(event))


@command("advance", "[SPAN]")
def _advance(session: Session, span: str) -> Output:
    """Advance the clock by a duration (`3d`, `90m`), or to the next timer if you give none.

    Timers fire, but no results or signals arrive during that time.
    """
    try:
        millis = millis_of(parse_span(span)) if span else None
    except (ValueError, OverflowError):
        raise UsageError(f"a span is written like 3d or 1h30m, not `{span}`") from None
    return _changed(session, *_now(session), f"advance {span}", lambda f: f.advance(millis))


@command("crash")
def _crash(session: Session, _: str) -> Output:
    """Crash the run's owner now. Attempts in flight are lost, and another node replays the run."""
    lost: list[str] = []
    lines = [*_changed(session, *_now(session), "crash", lambda f: lost.extend(f.run.crash()))]
    yield f"attempts that are lost: {', '.join(lost) or 'none'}"
    yield from lines


# ------------------------------------------------------------------ past the recorded end
def _open_steps(session: Session) -> list[Open]:
    """Return the pending steps of the whole tree, those of the current run and its children first."""
    run = session.run
    return sorted(open_steps(run.root), key=lambda each: each.route[: len(run.route)] != run.route)


def _named(session: Session, name: str | None) -> list[Open]:
    return [
        each
        for each in _open_steps(session)
        if (each.takes_answer or (name and each.wait.path in each.history.children))
        and (
            not name
            or name == each.name
            or "/".join(("", *each.route, each.wait.path)).endswith(f"/{name}")
        )
    ]


def _open_step(session: Session, name: str | None) -> Open:
    found = _named(session, name)
    if not found:
        known = ", ".join(each.wait.path for each in _named(session, None)) or "none"
        raise UsageError(
            f"no such step is open at the end of this history (open: {known}); `edit` changes the past"
        )
    return found[0]


def _answering(step: Open, outcome: Outcome) -> Callable[[Forking], None]:
    path = step.wait.path
    return lambda forking: forking.run.answer(forking.run.replay.waits[path], outcome, once=True)


def _end_of(step: Open) -> tuple[Route, int]:
    return step.route, step.history.trace.stops[-1].position


@command("answer", "[KEY] result = EXPR | fails ERROR")
def _answer(session: Session, rest: str) -> Output:
    """Give a result or an error to one attempt of a pending step. The default is the first pending step."""
    which, fails, text = _split("answer KEY", rest)
    step = _open_step(session, which)
    outcome = _outcome(step.history.trace, step.wait, fails, text)
    return _changed(session, *_end_of(step), f"answer {rest}", _answering(step, outcome))


@command("mock", "ACTIVITY returns EXPR | fails ERROR | real")
def _mock(session: Session, rest: str) -> Output:
    """Set the outcome of all calls of an activity or child that have no recorded result.

    With `real`, the activity itself is called each time, after you confirm once.
    """
    if found := re.fullmatch(r"(\S+)\s+real", rest):
        return _ask_for_all(session, found[1])
    which, fails, text = _split("mock ACTIVITY", rest)
    steps = [each for each in _named(session, which) if not isinstance(each.wait, CallbackWait)]
    if steps:
        step, trace = steps[0], steps[0].history.trace
        name, code, where = step.name, trace.code, _end_of(step)
        look = partial(trace.look, trace.asked[step.wait.path][0])
    else:
        name, code, where = which or "", _caller_of(session, which or ""), _last(session)
        look = partial(_outside, code)
    mock = look(lambda scope: _error(code, text, scope) if fails else code.mock(name, text, scope))
    session.real.discard(name)
    return _changed(session, *where, f"mock {rest}", lambda f: f.mocks.update({name: mock}))


def _outside(code: Code, look: Callable[[Any], object]) -> object:
    return look(code.outside())


def _last(session: Session) -> tuple[Route, int]:
    return next(map(_end_of, _open_steps(session)), (session.run.route, len(session.trace.events)))


def _caller_of(session: Session, name: str) -> Code:
    """Return a workflow that can call ``name``, an activity or child that no pending step is calling."""
    draft = session.sources.draft
    codes = [
        *(each.trace.code for _, each in session.run.root.tree()),
        *(draft.codes if draft else ()),
    ]
    known: dict[str, Code] = {each: code for code in reversed(codes) for each in code.mockable()}
    if name not in known:
        raise UsageError(
            f"the code calls no activity or workflow `{name}`{near(name, known)}"
            if name
            else "no activity is open; name one"
        )
    return known[name]


@command("real", "[KEY]")
def _real(session: Session, which: str) -> Output:
    """Call the activity of a pending step in this process, after you confirm with `yes`.

    The call has an idempotency key that is unique to the fork.
    """
    step = _open_step(session, which)
    if not isinstance(step.wait, ComputeWait):
        raise UsageError(f"`{step.wait.path}` is no activity; give it an `answer`")
    function_of(session, step.wait)

    def confirmed() -> Output:
        outcome = yield from call(session, step)
        change = f"real {step.wait.path}"
        yield from _changed(session, *_end_of(step), change, _answering(step, outcome))

    session.unconfirmed = confirmed
    called = describe_call(step.wait.call)
    yield Line(f"this calls {called} with all its effects; type `yes` to do it", "note")


def _ask_for_all(session: Session, name: str) -> Output:
    waits = [each.wait for each in _named(session, name) if isinstance(each.wait, ComputeWait)]
    if waits:
        function_of(session, waits[0])
        name = waits[0].effect.call.activity
    else:
        session.sources.activity(name)
    where = _last(session)

    def confirmed() -> Output:
        session.real.add(name)
        return _changed(session, *where, f"mock {name} real", lambda f: f.mocks.pop(name, None))

    session.unconfirmed = confirmed
    yield Line(f"each call of {name} will have all its effects; type `yes` to allow that", "note")


def call_allowed(session: Session) -> Output:
    """Call the pending activities that `mock ... real` has allowed."""
    while step := next(
        (
            each
            for each in _open_steps(session)
            if isinstance(each.wait, ComputeWait)
            and each.name in session.real
            and each.wait.attempt <= FAILURES_MAX
        ),
        None,
    ):
        outcome = yield from call(session, step)
        _change(session, *_end_of(step), f"real {step.wait.path}", _answering(step, outcome))


@command("yes")
def _yes(session: Session, _: str) -> Output:
    """Confirm the preceding `real` or `deploy`."""
    confirmed, session.unconfirmed = session.unconfirmed, None
    if confirmed is None:
        raise UsageError("there is nothing to confirm")
    return confirmed()


# ------------------------------------------------------------------ the tree
@command("forks tree")
def _forks(session: Session, _: str) -> Output:
    """Show the tree of forks."""

    def below(history: History, indent: str) -> Output:
        last = history.newest.trace.events[-1]
        state = (
            "diverges"
            if history.trace.problem
            else last.status
            if isinstance(last, h.RunEnded)
            else "open"
        )
        mark = ">" if history is session.run.root else " "
        yield f"{mark} {indent}{history.name} ({len(history.times)} events, {state})  {history.change}"
        for each in session.run.histories:
            if each.parent is history:
                yield from below(each, f"{indent}  ")

    return below(session.run.histories[0], "")


@command("fork", "NAME")
def _fork(session: Session, name: str) -> Output:
    """Switch to another fork. `fork recorded` returns to the recorded history."""
    known = {each.name: each for each in session.run.histories}
    if name not in known:
        raise UsageError(f"there is no fork `{name}`{near(name, known) or '; `forks` lists them'}")
    session.switch(known[name], session.at, session.run.route)
    yield from words.stopped(session)
