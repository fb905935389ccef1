"""Traverses the stops of a tree of runs. A child's stops follow the event that requested the child.

If a parent has the stops 0 to 3, and requests a child at stop 1, the order is:

    parent 0, parent 1, child 1, child 2, ..., parent 2, parent 3

A *stop* is a point where the debugger can pause; ``at`` is an index into one run's stops. A *route* is the sequence
of step paths from the top-level run to a descendant. A run's next generation (after continue-as-new) is treated as
a child with the path `NEXT`, which follows the run's last stop.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

from raftoral_repl.history import NEXT

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftoral_repl.history import History, Route

ChildResolver: TypeAlias = "Callable[[Route, History, str], History | None]"
"""Returns the child of a step if the walk should descend into it, else None."""
Walk: TypeAlias = "Iterator[tuple[Route, History, int]]"


def walk(top: History, route: Route, at: int, direction: int, resolve_child: ChildResolver) -> Walk:
    """Yield (route, history, stop index) for each stop after or before stop ``at`` of the run at ``route``.

    ``direction`` is 1 for forwards and -1 for backwards. When that run is exhausted, the walk continues in its
    parent, up to the end or start of the top-level run ``top``.
    """
    yield from _walk_run(route, top.at(route), at, direction, resolve_child)
    for depth in reversed(range(len(route))):
        parent, path = top.at(route[:depth]), route[depth]
        # The parent's stop after which the child's stops come.
        entry = len(parent.trace.stops) - 1 if path == NEXT else parent.trace.child_stops[path]
        # Backwards, the stop that has requested the child comes next. Forwards, it has been passed already.
        if direction < 0:
            yield route[:depth], parent, entry
        yield from _walk_run(
            route[:depth], parent, entry, direction, resolve_child, skip_child=True
        )


def _walk_run(
    route: Route,
    history: History,
    at: int,
    direction: int,
    resolve_child: ChildResolver,
    *,
    skip_child: bool = False,
) -> Walk:
    """Yield the stops of one run and its children. With ``skip_child``, omit the child that starts at ``at``."""
    last = len(history.trace.stops) - 1
    # The path of each step that requests a child, by the stop at which it does.
    entries = history.trace.child_at_stop

    def walk_child(stop: int) -> Walk:
        # `stop` either requests a child, or is the run's last one.
        path = entries.get(stop, NEXT)
        child = history.children.get(NEXT) if path == NEXT else resolve_child(route, history, path)
        if child is not None:
            # A walk leaves out the stop at which it starts. So start at stop 0, or one beyond the last.
            start = 0 if direction > 0 else len(child.trace.stops)
            yield from _walk_run((*route, path), child, start, direction, resolve_child)

    # Going forwards from a stop that has a child, that child's stops come first.
    if direction > 0 and not skip_child and (at in entries or at == last):
        yield from walk_child(at)
    # Stop 0 is the event that starts a run, and is never visited.
    for stop in range(at + 1, last + 1) if direction > 0 else range(at - 1, 0, -1):
        is_entry = stop in entries or stop == last
        if is_entry and direction < 0:
            yield from walk_child(stop)
        yield route, history, stop
        if is_entry and direction > 0:
            yield from walk_child(stop)
