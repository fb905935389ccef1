"""Collects the history of every generation of every run in a test.

A run starts a new history, its next *generation*, when it continues as new or is retried, and that may use another
version of the code. The `World`, the in-memory cluster of a test, keeps the earlier histories but knows only a run's
current version. So this class notes the version at each start, for `Tested.histories`. An event is *settled* once it is
committed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.ids import RunId
from raftoral.machines.records import runs
from raftoral.replay.history import RunStarted
from raftoral.runtime.history.rhx import build_history_view

if TYPE_CHECKING:
    from raftoral.interface.views import HistoryView
    from raftoral.registry.definition import Definition
    from raftoral.replay.history import Event
    from raftoral.testing.world import World


class Generations:
    """Notes the code of each generation that starts in a world. Pass every settled event to `on_settled`."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._code: dict[tuple[RunId, int], Definition] = {}
        """The version of the workflow, by run id and generation."""

    def on_settled(self, run_id: str, event: Event) -> None:
        """Note the start of a generation, with the run's current version, which may be newer than the event's."""
        if isinstance(event, RunStarted):
            self._code[RunId(run_id), event.generation] = self._world.definition_of(run_id)

    def histories(self) -> tuple[HistoryView, ...]:
        """Return the histories in the order in which they started."""
        reader = self._world.reader
        return tuple(
            build_history_view(
                run_id, code, events, runs.event_times(reader, run_id, generation=number)
            )
            for (run_id, number), code in self._code.items()
            if (events := runs.history(reader, run_id, generation=number))
        )
