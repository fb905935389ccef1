"""Debugger commands that manage breakpoints.

Each handler receives the rest of the input line and yields its output. Its docstring is its help text.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from raftoral.errors import UsageError
from raftoral_repl import output
from raftoral_repl.breakpoints import Breakpoint
from raftoral_repl.commands.table import command, parse_number
from raftoral_repl.incidents import count_unfetched

if TYPE_CHECKING:
    from raftoral_repl.commands.table import Output
    from raftoral_repl.session import Session


def _describe(session: Session, breakpoint_id: int) -> str:
    """Return a line such as ``break 1, charge: 2 hits in this history``. It counts the hits in children too."""
    point = session.breakpoints[breakpoint_id]
    count = sum(len(point.hits(history.trace)) for _, history in session.run.root.tree())
    state = (
        f"{count:,} {'hit' if count == 1 else 'hits'} in this history"
        if point.enabled
        else "disabled"
    )
    # The histories of some children have not been fetched from the cluster.
    if point.enabled and (missing := count_unfetched(session.run.root)):
        state += f"; {'1 child was' if missing == 1 else f'{missing:,} children were'} not searched"
    return f"{point.kind} {breakpoint_id}, {point}: {state}"


def _add(session: Session, rest: str, *, once: bool) -> Output:
    """Add a breakpoint from ``LOCATION [if CONDITION]``. With ``once``, it is removed after its first hit."""
    # As in pdb, a comma may replace the `if`.
    place, *condition = re.split(r"\s+if\s+|,\s*", rest, maxsplit=1)
    yield _describe(session, session.add(Breakpoint("break", place, "".join(condition), once)))


@command("break b", "[[FILE:]LINE|FUNCTION|KEY|ACTIVITY|event:KIND [if EXPR]]")
def _break(session: Session, rest: str) -> Output:
    """Stop at a line, in a function, or at the events of a step, an activity or an event kind.

    Without arguments, list the breakpoints.
    """
    return _add(session, rest, once=False) if rest else _info(session, "")


@command("tbreak", "LINE|KEY|ACTIVITY|event:KIND [if EXPR]")
def _tbreak(session: Session, rest: str) -> Output:
    """Like `break`, but remove the breakpoint after its first hit."""
    return _add(session, rest, once=True)


@command("watch", "EXPR")
def _watch(session: Session, expression: str) -> Output:
    """Stop at each statement that changes a value. To find the last change: `watch status`, then `rc`."""
    yield _describe(session, session.add(Breakpoint("watch", expression)))


@command("catch", "[ERROR]")
def _catch(session: Session, name: str) -> Output:
    """Stop where an error is raised, even if the code handles it."""
    yield _describe(session, session.add(Breakpoint("catch", name)))


@command("info i", "[breakpoints]")
def _info(session: Session, _: str) -> Output:
    """List breakpoints and marks."""
    yield from [_describe(session, each) for each in session.breakpoints] or ["no breakpoints"]
    # A mark is a position that the user has named: a top-level history, the route from there to one of its descendants
    # (empty for itself), and the index of a stop in that run's trace.
    for name, (history, route, at) in session.run.marks.items():
        yield f"mark {name}: {output.format_location(history.at(route).trace.stops[at])} of {history.name}"


def _parse_numbers(session: Session, rest: str) -> list[int]:
    """Parse a list of breakpoint numbers. An empty list means all breakpoints."""
    numbers = {parse_number(word, "a breakpoint") for word in rest.split()}
    if unknown := numbers - session.breakpoints.keys():
        raise UsageError(f"there is no breakpoint {min(unknown)}; `info` lists them")
    return sorted(numbers or session.breakpoints)


@command("delete clear", "[N...]")
def _delete(session: Session, rest: str) -> Output:
    """Remove the given breakpoints, or all."""
    for breakpoint_id in _parse_numbers(session, rest):
        yield f"{session.breakpoints.pop(breakpoint_id).kind} {breakpoint_id} removed"


@command("disable", "[N...]")
def _disable(session: Session, rest: str) -> Output:
    """Disable the given breakpoints, or all, until you `enable` them."""
    for breakpoint_id in _parse_numbers(session, rest):
        session.breakpoints[breakpoint_id].enabled = False
        yield _describe(session, breakpoint_id)


@command("enable", "[N...]")
def _enable(session: Session, rest: str) -> Output:
    """Enable the given breakpoints, or all."""
    for breakpoint_id in _parse_numbers(session, rest):
        session.breakpoints[breakpoint_id].enabled = True
        yield _describe(session, breakpoint_id)
