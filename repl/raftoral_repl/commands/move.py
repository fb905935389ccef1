"""The debugger's commands that move through a run and between its frames: `step`, `next`, `goto`, `up` and so on.

The debugger has already replayed the whole history into a *trace*, a list of *stops*: the statements, events and errors
at which it can pause. So a move, forwards or backwards, only changes an index. ``session.at`` is the current stop, and
``session.focus`` that of the selected frame. Stop 0 is the event that starts a run, so its code begins at stop 1.

A run and its children form a tree of histories, from ``session.run.root`` down to ``session.run.current``. A *route* is
the sequence of step paths that leads there, such as ``("ship", "label")``. `NEXT` in a route leads to the same run's
next history, after a continue-as-new, and ``newest`` is the last of those.

A *live* run is still going on in a cluster, and may get new events. A *frame* is a function call or a parallel branch.

A command yields its output. Its docstring is its help text. `command` takes its name with aliases, and its usage.
"""

from __future__ import annotations

from bisect import bisect_left
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.errors import RaftoralError, UsageError
from raftoral.values import millis_of, millis_since_epoch, parse_span
from raftoral_repl import output
from raftoral_repl.breakpoints import stops_at
from raftoral_repl.commands.table import command, parse_number
from raftoral_repl.history import NEXT
from raftoral_repl.incidents import fetch_children
from raftoral_repl.output import Line

if TYPE_CHECKING:
    from raftoral_repl.commands.table import Handler, Output
    from raftoral_repl.session import Move, Session


class _Spelling(NamedTuple):
    """How a move is typed and described. Aliases are separated by spaces."""

    aliases: str
    reverse_aliases: str
    usage: str
    help: str


_MOVES: Final[dict[Move, _Spelling]] = {
    "step": _Spelling(
        "s",
        "rs back",
        "[N]",
        "Go to the next statement, entering branches, functions and children.",
    ),
    "next": _Spelling("n", "rn", "[N]", "Go to the next statement of this frame."),
    "event": _Spelling("e", "re", "[N]", "Go to the next event of the history."),
    "continue": _Spelling("c cont", "rc", "[N]", "Go to the next breakpoint, or to the end."),
    "finish": _Spelling(
        "r return", "rf", "", "Continue until this branch, function or child returns."
    ),
    "until": _Spelling(
        "",
        "ru",
        "[LINE]",
        "Continue until this frame reaches LINE or a later line, for example to leave a loop.",
    ),
}


def is_move(line: str) -> bool:
    """Return whether a line is a move, which an empty line repeats."""
    return line.split()[0].removeprefix("reverse-") in _MOVES


def _move_handler(move: Move, direction: int) -> Handler:
    """Return the command handler for a move, forwards (1) or backwards (-1)."""

    def run(session: Session, rest: str) -> Output:
        argument = parse_number(rest, "a line" if move == "until" else "a count") if rest else 0
        before, history_before = session.trace.stops[session.focus], session.run.current
        # A live run may have new events. Fetch them first if the move may need them: `continue` can run to the end, and
        # any other move needs them when the user stands there already.
        if direction > 0 and session.is_live and (move == "continue" or session.stop.kind == "end"):
            try:
                if (view := session.fetch_update()) is not None:
                    session.apply_update(view)
            except RaftoralError as error:
                yield Line(f"{error}; showing the history as it was last fetched", "error")
        # The argument of `until` is a line. That of the other moves is a count.
        repetitions = 1 if move == "until" else argument or 1
        for _ in range(repetitions):
            start = session.run.route, session.at
            session.move(move, direction, argument)
            # `step 5` ends early if it gets no further, or has `hit` a breakpoint. `continue 5` goes on to the fifth
            # breakpoint.
            if (session.run.route, session.at) == start or (session.hit and move != "continue"):
                break
        # Show which variables have changed, unless the move has led into another history.
        yield from output.describe_stop(
            session, before if session.run.current is history_before else None
        )
        is_in_root = not session.run.route
        if direction < 0 and is_in_root and session.at <= 1:
            yield Line("at the start of the run", "note")

    return run


# Register the forward moves, and then the reverse ones.
for _move, _each in _MOVES.items():
    command(f"{_move} {_each.aliases}", _each.usage, _each.help)(_move_handler(_move, 1))
for _move, _each in _MOVES.items():
    _names = f"reverse-{_move} {_each.reverse_aliases}"
    command(_names, _each.usage, f"Like `{_move}`, but backwards.")(_move_handler(_move, -1))


@command("run restart")
def _run(session: Session, _: str) -> Output:
    """Go from the start to the first breakpoint."""
    session.enter((), at=0)
    session.move("continue", direction=1)
    yield from output.describe_stop(session)


@command("reverse-run")
def _reverse_run(session: Session, _: str) -> Output:
    """Go from the end to the last breakpoint."""
    session.enter((), len(session.run.root.trace.stops) - 1)
    session.move("continue", direction=-1)
    yield from output.describe_stop(session)


@command("goto g", "N|:LINE|KEY|TIME|'MARK|start|end|cause")
def _goto(session: Session, target: str) -> Output:
    """Go to an event by number, key or time (`+2h`, `2026-11-03T10:00`), to a line, or to what stopped the run."""
    before, history_before = session.stop, session.run.current
    # A *mark* is a position that the user has named with `mark`. It may be in another history, so switch to that.
    if target[0] == "'" and target[1:] in session.run.marks:
        history, route, at = session.run.marks[target[1:]]
        session.switch(history, at, route)
    elif target == "cause":
        yield from _to_cause(session)
    else:
        session.go(resolve_target(session, target))
    yield from output.describe_stop(
        session, before if session.run.current is history_before else None
    )


def _to_cause(session: Session) -> Output:
    """Go to what failed, parked, held or cancelled the run, descending into the children that it came from.

    Suppose that an order has failed because its child `ship` has, and that one because its child `label` has. This goes
    to the order's error, then to that of `ship`, and ends at the statement of `label` that has raised.
    """
    run = session.run
    # `failed_child` returns a child's path if the user stands at an error that came from that child. Otherwise first go
    # to the cause in this run.
    if not session.failed_child():
        yield from _to_nearest_cause(session)
    # Then follow the error down, for as long as it has come from a child.
    while path := session.failed_child():
        try:
            child = session.child(run.route, path).newest
        except RaftoralError as error:
            yield Line(str(error), "note")
            return
        session.enter(next(route for route, each in run.root.tree() if each is child))
        # A child without an error of its own may have been cancelled or terminated (`interruption`). If it has neither,
        # stay at the stop where it was entered.
        session.go(child.trace.cause or child.trace.interruption() or session.at)


def _to_nearest_cause(session: Session) -> Output:
    """Go to the current run's own error, or else to a run in its tree that is stuck.

    A run is stuck if a bug has *parked* it, or if a step is *held* for an operator. A trace's ``cause`` is the stop
    that has raised the error which ended or parked its run.
    """
    run = session.run
    newest = run.root.newest_route(run.route)
    # The run is live and has no error of its own, so it may be waiting for a child that is stuck. Fetch the
    # children from the cluster.
    if not (run.current.newest.has_ended or run.current.newest.trace.cause):
        yield from fetch_children(session, run.root)
    tree = [*run.current.tree(run.route)]
    parked = [route for route, each in tree if each.trace.bugs]
    # A run that has ended waits for no held step.
    is_live = not run.current.newest.has_ended
    held = [route for route, each in tree if each.is_held] if is_live else []
    # The run's own error comes first, then a parked run of its tree, and then a held one.
    candidates = [newest] if run.current.newest.trace.cause else [*parked, *held, newest]
    session.enter(candidates[0], session.at)
    session.go(resolve_target(session, "cause"))


def resolve_target(session: Session, target: str) -> int:
    """Resolve a `goto` target to a stop of the current history. If several stops match, return the next."""
    history, trace = session.run.current, session.trace
    # The stop for each event number. Number 0 leads to the start of the code, and the number after the last event to
    # the end.
    by_event = [1, *trace.event_stops[1:], len(trace.stops) - 1]
    if target == "cause":
        # `interruption` is the stop of a held step, or of the event that has cancelled or terminated the run.
        if (cause := trace.cause or trace.interruption()) is None:
            raise UsageError(
                "this run has not failed, and is not held, cancelled or parked by a bug; "
                "use `catch` to stop at handled errors"
            )
        return cause
    if target == "start":
        return by_event[0]
    if target == "end":
        return by_event[-1]
    # A mark. The result must be a stop of the current history, so a mark in another one is refused here.
    if target.startswith("'"):
        marked, route, at = session.run.marks.get(target[1:], (None, (), 0))
        if marked is not session.run.root or route != session.run.route:
            raise UsageError(f"this history has no mark `{target[1:]}`; `info` lists the marks")
        return at
    if target.isdecimal():
        return by_event[parse_number(target, "a position", len(by_event))]
    if (timestamp := _parse_time(target, history.times[0])) is not None:
        # `times` has the time of each event. Go to the first event at or after the timestamp, or else to the end.
        return by_event[min(bisect_left(history.times, timestamp), len(by_event) - 1)]
    # What remains is a line (`:12` or `line 12`), or the name of a step, an activity or a function.
    stops = stops_at(trace, target.replace("line ", ":", 1))
    if not stops:
        raise UsageError(f"this history never reaches {target}")
    return next((at for at in stops if at > session.at), stops[0])


def _parse_time(text: str, start: int) -> int | None:
    """Parse an ISO timestamp, or an offset from ``start`` such as ``+2h``, to milliseconds; None if invalid."""
    with suppress(ValueError, OverflowError):
        if text.startswith("+"):
            return start + millis_of(parse_span(text[1:]))
        at = datetime.fromisoformat(text)
        return millis_since_epoch(at if at.tzinfo else at.replace(tzinfo=UTC))
    return None


@command("mark", "NAME")
def _mark(session: Session, name: str) -> Output:
    """Name the current position, for `goto 'NAME` and `diff`."""
    session.run.marks[name] = session.run.root, session.run.route, session.at
    yield f"`goto '{name}` returns here"


@command("frame f", "[N|BRANCH]")
def _frame(session: Session, selector: str) -> Output:
    """Select one of the frames that `where` lists."""
    frames = session.frames()
    # A frame's name may be a path such as `ship/label`, which `label` selects too. If no name matches, the selector
    # must be a number.
    matches = [
        at for at in frames if f"/{session.trace.stops[at].frame.name}".endswith(f"/{selector}")
    ]
    if selector:
        session.focus = (
            matches[0] if matches else frames[parse_number(selector, "a frame", len(frames))]
        )
    yield from output.describe_stop(session)


@command("up u")
def _up(session: Session, _: str) -> Output:
    """Select the enclosing frame, or go to the statement that called this child."""
    route = session.run.route
    # The parent has called only the run's first history, so go back over each continue-as-new.
    while route[-1:] == (NEXT,):
        route = route[:-1]
    # `caller` is the stop of the enclosing frame, or -1 in the outermost frame of a run.
    if (caller := session.trace.stops[session.focus].caller) >= 0:
        session.focus = caller
    elif route:
        # `child_stops` has the stop at which the parent has requested each child, by the path of that step.
        parent_route, path = route[:-1], route[-1]
        parent = session.run.root.at(parent_route).trace
        request = parent.stops[parent.child_stops[path]]
        # A stop's `statement` is the stop of the statement that it belongs to.
        session.enter(parent_route, request.statement)
    else:
        raise UsageError("this is the outermost frame")
    yield from output.describe_stop(session)


@command("down d")
def _down(session: Session, _: str) -> Output:
    """Select the inner frame, or enter the child that this statement calls."""
    stops = session.trace.stops
    inner = [at for at in session.frames() if stops[at].frame.parent is stops[session.focus].frame]
    if inner:
        session.focus = inner[0]
    # `child_calls` has the path of the child that each statement has started.
    elif path := session.trace.child_calls.get(stops[session.focus].statement):
        # This adds the child's history to the tree, from the cluster if necessary, or raises if it has none.
        session.child(session.run.route, path)
        session.enter((*session.run.route, path))
    else:
        raise UsageError("this is the innermost frame")
    yield from output.describe_stop(session)
