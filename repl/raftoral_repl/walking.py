"""Traverses the stops of a tree of runs. A child's stops follow the event that requested the child."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

from raftoral_repl.history import NEXT

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftoral_repl.history import History, Route

Enters: TypeAlias = "Callable[[Route, History, str], History | None]"
"""Returns the child of a step if the walk should descend into it, else None."""
Walk: TypeAlias = "Iterator[tuple[Route, History, int]]"


def walk(top: History, route: Route, at: int, direction: int, enters: Enters) -> Walk:
    """Yield the stops after (1) or before (-1) ``at``, up to the end or start of the top-level run."""
    yield from _within(route, top.at(route), at, direction, enters)
    for depth in reversed(range(len(route))):
        above, path = top.at(route[:depth]), route[depth]
        door = len(above.trace.stops) - 1 if path == NEXT else above.trace.requests[path]
        if direction < 0:
            yield route[:depth], above, door
        yield from _within(route[:depth], above, door, direction, enters, skips=True)


def _within(
    route: Route, history: History, at: int, direction: int, enters: Enters, *, skips: bool = False
) -> Walk:
    """Yield the stops of one run and its children. With ``skips``, omit the child that starts at ``at``."""
    last = len(history.trace.stops) - 1
    doors = history.trace.doors

    def below(stop: int) -> Walk:
        path = doors.get(stop, NEXT)
        child = history.children.get(NEXT) if path == NEXT else enters(route, history, path)
        if child is not None:
            start = 0 if direction > 0 else len(child.trace.stops)
            yield from _within((*route, path), child, start, direction, enters)

    if direction > 0 and not skips and (at in doors or at == last):
        yield from below(at)
    for stop in range(at + 1, last + 1) if direction > 0 else range(at - 1, 0, -1):
        is_door = stop in doors or stop == last
        if is_door and direction < 0:
            yield from below(stop)
        yield route, history, stop
        if is_door and direction > 0:
            yield from below(stop)
