"""Delivers the messages that a user sends in the debugger. An *update* is a signal that gets a response.

An order waits for a child, and the child waits for the signal `approve`. The user stands at the end of the order, and
types ``signal approve``. The order would never read it, so `send_message` gives it to the run that waits for it.
`deliver` then says if the code has not received a message, and how it has responded to an update.

The debugger has a tree of histories: the top-level run, ``session.run.root``, and its children. Two values say where a
message arrives:

- The ``route`` selects a history, ``root.at(route)``. It is ``()`` for the order, and ``("pay",)`` for the child of its
  step `pay`. A run that continues as new begins another history, its next *generation*, at ``(*route, NEXT)``.
- The ``cut`` is the number of events before the message. A history's ``times`` has one entry for each event, so
  ``cut == len(times)`` is its end.

A message ``with start`` also starts the run again if that completes without receiving it. `subscriptions` finds the
topics whose events a run would get.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Literal

from raftoral.errors import UsageError
from raftoral.owner.asks import is_subscription
from raftoral.replay import history as h
from raftoral.replay import topic_ids
from raftoral.replay.display.describe import error_line
from raftoral.replay.errors.failures import as_error
from raftoral.replay.waits import (
    AskWait,
    SignalWait,
    UpdateWait,
)
from raftoral_repl.commands.forking import (
    apply_and_report,
    change_point,
    follows_change,
    pending_nearest_first,
)
from raftoral_repl.commands.values import (
    in_scope,
)
from raftoral_repl.history import NEXT, History, Message, strip_restarts
from raftoral_repl.output import Line
from raftoral_repl.trace import path_of

if TYPE_CHECKING:
    from raftoral.values import Value
    from raftoral_repl.commands.table import Output
    from raftoral_repl.forks.builder import ForkBuilder
    from raftoral_repl.history import History, Route
    from raftoral_repl.session import Session


def _start_point(session: Session) -> tuple[Route, int]:
    """Return the route and position for a message `with start`, which only the top-level run can get."""
    run, cut = session.run, session.stop.position
    if strip_restarts(run.route):
        raise UsageError("only its parent starts a child; go `up`, or omit `with start`")
    route = run.route
    # After a change, the user stands at the changed event, and a message sent from there would undo that change. So in
    # a run that was read live from a cluster, which sets `now`, send it at the end instead.
    if run.root.now and follows_change(session, is_message=True):
        cut = len(run.current.times)
    # At the end of a generation, go on to the newest one.
    while cut == len(run.root.at(route).times) and NEXT in run.root.at(route).children:
        route = (*route, NEXT)
        cut = len(run.root.at(route).times)
    return route, cut


def send_message(session: Session, kind: Literal["signal", "update"], rest: str) -> Output:
    """Send a signal or update to the current run or, at the end of its history, to the run that waits for it."""
    match = re.fullmatch(r"([\w.-]+)\s*(?:\((.*)\))?(\s+with\s+start)?", rest, re.DOTALL)
    if match is None:
        raise UsageError(f"usage: {kind} NAME(ARGUMENTS) [with start]")
    name, arguments, with_start = match.groups()
    # `change_point` is where any change applies, usually the position at which the user stands.
    (route, cut), top = change_point(session, is_message=True), session.run.root
    if with_start:
        route, cut = _start_point(session)
    # At the end of the history, prefer a run that waits for a message of this name, which may be a child.
    elif cut == len(top.at(route).times):
        wait_type = SignalWait if kind == "signal" else UpdateWait
        waiting = (
            each for each in pending_nearest_first(session) if isinstance(each.wait, wait_type)
        )
        route = next((each.route for each in waiting if each.name == name), route)
        cut = len(top.at(route).times)
    message = evaluate_message(session, route, kind, name, arguments or "")
    # A message `with start` carries the input with which a completed run starts again.
    message = message._replace(start=top.started.input) if with_start else message
    yield from deliver(session, route, cut, f"{kind} {rest}", message, restarts=bool(with_start))


def evaluate_message(
    session: Session, route: Route, kind: Literal["signal", "update"], name: str, arguments: str
) -> Message:
    """Evaluate a message's arguments for the run at ``route``. Raises if a node would refuse the message."""
    code = session.run.root.at(route).trace.code
    payload = in_scope(session, lambda scope: code.payload(name, arguments, scope, kind))
    code.encode_message(kind, name, payload)
    return Message(kind, name, payload)


def deliver(
    session: Session,
    route: Route,
    cut: int,
    change: str,
    message: Message,
    *,
    restarts: bool = False,
) -> Output:
    """Put a message into the mailbox of the run at ``route``, and report what has become of it."""
    kind = message.kind

    def send(builder: ForkBuilder) -> None:
        builder.run.send(message)

    # This calls `send` at the cut, lets the code run on, and switches the session to the resulting history. With
    # `restarts`, the cut may lie after the end of the run. Its report is held back, to follow the message's outcome.
    lines = [*apply_and_report(session, route, cut, change, send, restarts=restarts)]
    # Find the receiver in the new tree, which may no longer have this route.
    target = dict(session.run.root.tree()).get(route, session.run.current)
    # A message with the same kind, name and payload is still in the mailbox of its newest generation.
    if any(each[:3] == message[:3] for each in target.newest.messages):
        yield Line(f"the code has not received the {kind}; see `mailbox`", "note")
    elif kind == "update":
        yield from describe_outcome(target, cut, message)
    yield from lines


def describe_outcome(history: History, cut: int, update: Message) -> Output:
    """Describe the outcome of an update that was received after ``cut`` events, or in a later generation."""
    notation, events = history.trace.code.notation, history.trace.events[cut:]

    def response(ok: bool, value: Value) -> str | Line:
        if ok:
            return f"the update returned {notation.value(value, 'response', update.name, 200)}"
        return Line(f"the update was rejected: {error_line(as_error(value), notation)}", "error")

    # A handler responds at once (`UpdateAnswered`), or the code accepts the update and responds later. This is then the
    # path of the step that has accepted it.
    accepted = ""
    for event in events:
        match event:
            case h.UpdateAnswered() if not accepted and event.value == update.payload:
                yield response(event.ok, event.answer)
                return
            case h.UpdateAccepted() if not accepted and event.value == update.payload:
                accepted = event.path
            case h.UpdateResponded() if event.accepted == accepted:
                yield response(event.ok, event.value)
                return
            # The code has abandoned this update, or the generation has ended. An end event has the empty path.
            case h.UpdateAbandoned() | h.RunEnded() | h.ContinuedAsNew() if accepted and path_of(
                event
            ) in ("", accepted):
                yield Line("the update was accepted, but is unanswered", "error")
                return
            case _:
                pass
    if accepted:
        yield Line("the update was accepted; `history` will show its response", "note")
    elif NEXT in history.children:
        yield from describe_outcome(history.children[NEXT], 0, update)


def subscriptions(run: History, cut: int) -> list[str]:
    """Return the hubs to which a run subscribes after ``cut`` events."""
    # A *hub* is the built-in run for one key of a topic. A run subscribes or unsubscribes with a step that sends a
    # request to the hub, an `AskWait`. `ended` has the paths of the requests that have succeeded before the cut.
    waits = (wait for _, wait in run.trace.steps.values() if isinstance(wait, AskWait))
    ended = {
        each.path for each in run.trace.events[:cut] if isinstance(each, h.AskEnded) and each.ok
    }
    # For each hub, the latest completed step: subscribing or unsubscribing.
    last = {
        wait.effect.target: wait.effect.name
        for wait in waits
        if wait.path in ended and is_subscription(wait)
    }
    return [hub for hub, step in last.items() if step == topic_ids.SUBSCRIBE]
