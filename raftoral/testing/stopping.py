"""Ends a test before its run has ended: at a time, or at continue-as-new.

A workflow that renews a subscription every month never ends, and the virtual clock of the test's `World` would skip
ahead forever. So a test may say ``stop_after="90d"``, or ``generations=3``. A *generation* is one history of a run;
continue-as-new starts the next. An event is *settled* once it is committed.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Final

from raftoral.replay.effects import as_span
from raftoral.replay.history import ContinuedAsNew
from raftoral.testing.mocks import Takes

if TYPE_CHECKING:
    from raftoral.replay.effects import Span
    from raftoral.replay.history import Event
    from raftoral.testing.world import World
    from raftoral.values import Value

FOREVER: Final = "9999d"


def in_flight(*_args: object, **_kwargs: object) -> Takes:
    """Mock an attempt that does not end by itself."""
    return Takes(FOREVER)


class Stop:
    """Stops a world after that many ``generations`` of a run, unless that is 0. Pass every event to `on_settled`."""

    def __init__(self, world: World, run_id: str, generations: int) -> None:
        self._world, self._run_id, self._generations = world, run_id, generations
        self._is_due: list[bool] = []
        """Gets one item when the duration has passed. It is a list so that a lambda can set it."""
        self.inputs: list[Value] = []
        """The input of each continue-as-new."""

    def on_settled(self, run_id: str, event: Event) -> None:
        """Note a continue-as-new."""
        if run_id == self._run_id and isinstance(event, ContinuedAsNew):
            self.inputs.append(event.input)

    def run(self, duration: Span | None) -> None:
        """Run the world. All that happens at the end of the ``duration`` is included."""
        if duration is not None:
            # Stop one millisecond late, so that everything that is due at the end of `duration` has happened. `clock`
            # subtracts that millisecond again.
            after = as_span(duration) + timedelta(milliseconds=1)
            self._world.at(after, lambda: self._is_due.append(True))
        self._world.run(
            until=lambda: bool(self._is_due) or 0 < self._generations <= len(self.inputs)
        )

    @property
    def clock(self) -> int:
        """The time at which the test has ended."""
        return self._world.clock - len(self._is_due)
