"""Lets a test address the children of its run by their steps instead of by their ids.

A test cannot know a child's id in advance, so it writes ``Signal("packed", child="parcel")``, where ``parcel`` is the
*path* (the unique name) of the step that starts the child. If that child is not running yet, the signal waits for it. A
*settled* event is one that is committed to a run's history.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, TypeAlias

from raftoral.errors import UsageError
from raftoral.replay.history import ChildRequested, RunEnded, RunStarted

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.replay.history import Event
    from raftoral.testing.world import World

Route: TypeAlias = tuple[str, ...]
"""The paths of the steps that lead from the run under test to one of its descendants."""


class Descendants:
    """Follows the children of the run ``top`` in a world. Pass every settled event to `on_settled`."""

    def __init__(self, world: World, top: str) -> None:
        self._world = world
        self.routes: dict[str, Route] = {top: ()}
        """The route of each run that was requested, by its id."""
        self._running: dict[Route, str] = {}
        """The id of the run that is live at each route."""
        self._waiting: dict[Route, list[Callable[[str], object]]] = {}
        """The messages for each route without a live run. Each is a function that takes the run's id."""

    def on_settled(self, run_id: str, event: Event) -> None:
        """Note the start or end of a child, and schedule the messages that have waited for it."""
        route = self.routes.get(run_id)
        if route is None:
            return
        if isinstance(event, ChildRequested):
            self.routes[event.id] = (*route, event.path)
        elif isinstance(event, RunStarted):
            self._running[route] = run_id
            for send in self._waiting.pop(route, ()):
                # Not at once: the world is still handling the command that has started the child.
                self._world.at("0s", partial(self.send, route, send))
        elif isinstance(event, RunEnded) and self._running.get(route) == run_id:
            del self._running[route]

    def send(self, route: Route, send: Callable[[str], object]) -> None:
        """Call ``send`` with the id of the child at ``route``, as soon as one is running there."""
        if route in self._running:
            send(self._running[route])
        else:
            self._waiting.setdefault(route, []).append(send)

    def check_all_sent(self) -> None:
        """Raise `UsageError` if a message is still waiting for its child."""
        for route in self._waiting:
            known = sorted({" > ".join(each) for each in self.routes.values() if each})
            raise UsageError(
                f"the test sends a message to the child `{' > '.join(route)}`, which is not running then or "
                f"later; the run's children are: {', '.join(known) or 'none'}"
            )
