"""Commands that make forks, and that answer their open steps."""

from __future__ import annotations

import asyncio
import inspect
import re
import secrets
import traceback
from concurrent.futures import Future
from contextlib import closing
from contextvars import copy_context
from copy import deepcopy
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import RaftoralError, UsageError, WorkflowFailed
from raftoral.ids import Epoch, RunId
from raftoral.registry.app import Registry
from raftoral.registry.loader import Loader
from raftoral.replay import history as h
from raftoral.replay.context import ActivityContext, attempt_context
from raftoral.replay.failures import as_error, raised
from raftoral.replay.packing import pack_result
from raftoral.replay.waits import CallbackWait, ChildWait, ComputeWait
from raftoral.replay.wording import describe_call
from raftoral.values import millis_of, parse_span
from raftoral_repl import words
from raftoral_repl.breakpoints import near, stops_at
from raftoral_repl.commands.table import command, number
from raftoral_repl.forks import Forking
from raftoral_repl.trace import path_of
from raftoral_repl.words import Line

if TYPE_CHECKING:
    from raftoral.replay.waits import Wait
    from raftoral_repl.commands.table import Output
    from raftoral_repl.forks import History, Outcome
    from raftoral_repl.session import Session

_OUTCOME: Final = re.compile(r"(?:(\S+)\s+)??(result\s*=|returns\b|fails\b)\s*(.+)", re.DOTALL)
_ANSWERS: Final = (
    h.ActivityEnded
    | h.AttemptFailed
    | h.ChildEnded
    | h.CallbackEnded
    | h.SignalReceived
    | h.ValueRecorded
)


def _forked(
    session: Session, forking: Forking, change: str, cut: int, *, extends: bool = False
) -> Output:
    """Stand in the new history, where it differs. What ``extends`` a fork at its end makes no new one."""
    run, old = session.run, session.run.current
    change = " ".join(change.split())
    new = forking.finish(run.next_name, change)
    if extends and old.parent is not None:
        new.name, new.parent, new.change = old.name, old.parent, f"{old.change}; {change}"
        vars(old).update(vars(new))  # Marks and other forks refer to it.
        new = old
    session.switch(
        new,
        [*new.trace.event_stops, len(new.trace.stops) - 1][min(cut, len(new.trace.event_stops))],
    )
    yield f"{new.name} has {len(new.times)} events; you are at event {cut}"
    yield from words.ending(new)
    if _open_steps(new):
        yield Line("no recorded answer fits; go on with `answer`, `mock` or `real`", "note")


def _forking(session: Session, cut: int) -> closing[Forking]:
    trace = session.trace
    if cut > trace.stops[-1].position or (trace.problem and not trace.diverges):
        raise UsageError("the code does not come to this event")
    if isinstance(trace.events[cut - 1], h.RunEnded | h.ContinuedAsNew):
        raise UsageError("the run has ended here; go back first")
    return closing(Forking(session.run.current, cut))


def _event(session: Session, which: str | None) -> int:
    """Return an event by its number, or the last one of a key; without a name, the one here."""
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
    """Return what is answered, whether it fails, and the expression."""
    found = _OUTCOME.fullmatch(rest)
    if found is None:
        raise UsageError(f'write `{name} result = VALUE` or `{name} fails Error(message: "...")`')
    return found[1], found[2] == "fails", found[3]


def _outcome(session: Session, wait: Wait, fails: bool, text: str) -> Outcome:
    """Return the value or error of an expression, which sees the variables of the step."""
    trace, at = session.trace, session.trace.asked[wait.path][0]
    if not fails:
        return trace.look(at, lambda scope: trace.code.answer(text, scope, wait))
    if re.fullmatch(r"[A-Z]\w*", text):
        return WorkflowFailed(text)
    error = trace.look(at, lambda scope: trace.code.evaluate(text, scope)).value
    if not isinstance(error, str | Exception):
        raise UsageError("a step fails with an error or a text")
    return WorkflowFailed("Failed", error) if isinstance(error, str) else error


@command("edit", "[N|KEY] result = EXPR | fails ERROR")
def _edit(session: Session, rest: str) -> Output:
    """Fork with another answer in an event. If the step fails, its retries fail too."""
    which, fails, text = _split("edit KEY", rest)
    at = _event(session, which)
    event = session.trace.events[at]
    if not isinstance(event, _ANSWERS):
        raise UsageError(
            f"event {at} is a {type(event).__name__}; only what came from outside has a result to edit"
        )
    with _forking(session, at) as forking:
        wait = forking.replay.waits.get(event.path)
        if wait is None:
            raise UsageError(f"the code does not wait for `{event.path}` there")
        forking.drop(event)
        forking.answer(wait, _outcome(session, wait, fails, text), at=session.run.current.times[at])
        yield from _forked(session, forking, f"edit {rest}", at)


@command("drop", "[N|KEY]")
def _drop(session: Session, which: str) -> Output:
    """Fork without an event: the signal or the cancellation never comes, the step has no answer."""
    at = _event(session, which)
    event = session.trace.events[at]
    if isinstance(event, h.Yielded | h.RunStarted | h.TimerStarted):
        raise UsageError(
            f"event {at} is a {type(event).__name__}; only what came from outside can be dropped"
        )
    with _forking(session, at) as forking:
        forking.drop(event)
        yield from _forked(session, forking, f"drop {at}", at)


@command("signal", "NAME(ARGUMENTS)")
def _signal(session: Session, rest: str) -> Output:
    """Fork in which a signal arrives now."""
    found, code, cut = (
        re.fullmatch(r"([\w.-]+)\s*(?:\((.*)\))?", rest, re.DOTALL),
        session.trace.code,
        _now(session),
    )
    if found is None:
        raise UsageError("write a signal like a call: signal approved(...)")
    payload = session.trace.look(
        session.focus, lambda scope: code.payload(found[1], found[2] or "", scope)
    )
    with _forking(session, cut) as forking:
        forking.mail.append((found[1], payload))
        yield from _forked(session, forking, f"signal {rest}", cut)
    if session.run.current.mail:
        yield Line("the code has not taken the signal; see `mailbox`", "note")


@command("advance", "SPAN")
def _advance(session: Session, span: str) -> Output:
    """Fork in which no answer and no signal comes for so long (`3d`, `90m`), so that timers fire."""
    try:
        millis = millis_of(parse_span(span))
    except (ValueError, OverflowError):
        raise UsageError(f"a span is written like 3d or 1h30m, not `{span}`") from None
    with _forking(session, _now(session)) as forking:
        forking.advance(millis)
        yield from _forked(session, forking, f"advance {span}", _now(session))


@command("crash")
def _crash(session: Session, _: str) -> Output:
    """Fork in which the owner dies now: running attempts are lost, and another node replays."""
    with _forking(session, _now(session)) as forking:
        yield f"attempts that are lost: {', '.join(forking.crash()) or 'none'}"
        yield from _forked(session, forking, "crash", _now(session))


def _now(session: Session) -> int:
    return session.stop.position


# ------------------------------------------------------------------ past the recorded end
def _open_steps(history: History, name: str | None = None) -> list[Wait]:
    trace = history.trace
    return [
        wait
        for path, wait in trace.waits.items()
        if isinstance(wait, ComputeWait | ChildWait | CallbackWait)
        and (not name or name in (path, path.rpartition("/")[2], trace.name_of(path)))
    ]


def _open_step(session: Session, name: str | None) -> Wait:
    found = _open_steps(session.run.current, name)
    if not found:
        known = ", ".join(wait.path for wait in _open_steps(session.run.current)) or "none"
        raise UsageError(
            f"no such step is open at the end of this history (open: {known}); `edit` changes the past"
        )
    return found[0]


def _answered(session: Session, path: str, outcome: Outcome, change: str) -> Output:
    cut = session.trace.stops[-1].position
    with _forking(session, cut) as forking:
        forking.answer(forking.replay.waits[path], outcome, once=True)
        yield from _forked(session, forking, change, cut, extends=True)


@command("answer", "[KEY] result = EXPR | fails ERROR")
def _answer(session: Session, rest: str) -> Output:
    """Answer one attempt of a step that is open at the end; without a key, the first."""
    which, fails, text = _split("answer KEY", rest)
    wait = _open_step(session, which)
    return _answered(session, wait.path, _outcome(session, wait, fails, text), f"answer {rest}")


@command("mock", "ACTIVITY returns EXPR | fails ERROR")
def _mock(session: Session, rest: str) -> Output:
    """Answer an open call of an activity, and each later one that has no recorded answer."""
    which, fails, text = _split("mock ACTIVITY", rest)
    wait, cut = _activity(session, which), session.trace.stops[-1].position
    with _forking(session, cut) as forking:
        forking.mocks[wait.effect.call.activity] = _outcome(session, wait, fails, text)
        yield from _forked(session, forking, f"mock {rest}", cut, extends=True)


def _activity(session: Session, which: str | None) -> ComputeWait:
    wait = _open_step(session, which)
    if not isinstance(wait, ComputeWait):
        raise UsageError(f"`{wait.path}` is no activity; give it an `answer`")
    return wait


@command("real", "[KEY]")
def _real(session: Session, which: str) -> Output:
    """Call the activity of an open step in this process, once you say `yes`. Its idempotency key is the fork's own."""
    wait = _activity(session, which)
    if wait.effect.call.function is None or wait.effect.call.unbound:
        session.sources.activity(wait.effect.call.activity)
    session.unconfirmed = wait.path
    yield Line(
        f"this calls {describe_call(wait.call)} with all its effects; type `yes` to do it", "note"
    )


@command("yes")
def _yes(session: Session, _: str) -> Output:
    """Confirm the `real` just before."""
    path, session.unconfirmed = session.unconfirmed, ""
    if not path:
        raise UsageError("there is nothing to confirm")
    wait, run = _activity(session, path), session.run
    call = wait.effect.call
    function = (None if call.unbound else call.function) or session.sources.activity(call.activity)
    fork = run.current.name if run.current.parent else run.next_name
    # Never the key of the real run, also not one that the step chooses itself.
    own_id = run.ids.setdefault(fork, f"{run.view.run_id}-fork-{secrets.token_hex(4)}")
    context = ActivityContext(RunId(own_id), 0, path, wait.attempt, Epoch(0))
    context.memory.settle = _not_kept
    yield f"calling {call.activity} with the idempotency key {context.idempotency_key}"
    variables = copy_context()
    variables.run(attempt_context.set, context)
    outcome: Outcome
    try:
        result = variables.run(function, *deepcopy(call.args), **deepcopy(dict(call.kwargs)))
        if inspect.iscoroutine(result):
            result = variables.run(asyncio.run, result)
        definition = session.trace.code.definition
        outcome = Loader(Registry()).checked_result(
            definition, call.activity, pack_result(wait.effect, result)
        )
    except Exception as error:
        yield Line(
            str(error) if isinstance(error, RaftoralError) else traceback.format_exc().rstrip(),
            "error",
        )
        outcome = as_error(raised(error, call.errors))
    yield from _answered(session, path, outcome, f"real {path}")


def _not_kept(_part: str, _value: Any) -> Future[None]:
    done: Future[None] = Future()
    done.set_result(None)
    return done


# ------------------------------------------------------------------ the tree
@command("forks tree")
def _forks(session: Session, _: str) -> Output:
    """Show the tree of forks."""

    def below(history: History, indent: str) -> Output:
        last = history.trace.events[-1]
        state = (
            "diverges"
            if history.trace.problem
            else last.status
            if isinstance(last, h.RunEnded)
            else "open"
        )
        mark = ">" if history is session.run.current else " "
        yield f"{mark} {indent}{history.name} ({len(history.times)} events, {state})  {history.change}"
        for each in session.run.histories:
            if each.parent is history:
                yield from below(each, f"{indent}  ")

    return below(session.run.histories[0], "")


@command("fork", "NAME")
def _fork(session: Session, name: str) -> Output:
    """Go to another fork; `fork recorded` goes back to what really happened."""
    known = {each.name: each for each in session.run.histories}
    if name not in known:
        raise UsageError(f"there is no fork `{name}`{near(name, known) or '; `forks` lists them'}")
    session.switch(known[name], session.at)
    yield from words.stopped(session)
