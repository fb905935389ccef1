"""Fires the schedules of a `World`, the in-memory cluster in which tests run.

A registry declares a report for every night, and a test calls ``world.advance("3d")``. It should see three runs, or
fewer if they overlap and the schedule skips. The times come from a node's `Calendar`, and the decisions from its state
machine. This module only does what a node's timer would: it stores each schedule (`PutSchedule`), and proposes `Fired`
when the virtual clock reaches the next time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.codec import pack_value
from raftoral.convert import PLAIN_VALUES
from raftoral.ids import Index, Millis
from raftoral.machines.commands import Fired, PutSchedule
from raftoral.machines.records import runs
from raftoral.machines.schedules import schedules
from raftoral.runtime.schedules.calendars import Calendar
from raftoral.runtime.schedules.specs import Schedule, stored_form

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.registry.definition import Definition
    from raftoral.registry.loader import Loader
    from raftoral.testing.world import World


class WorldSchedules:
    """The schedules of a world. ``definition`` finds a workflow by its name and version."""

    def __init__(
        self, world: World, loader: Loader, definition: Callable[[str, int], Definition]
    ) -> None:
        self._world = world
        for each in world.registry.schedules.values():
            assert isinstance(each, Schedule), "no other class declares a schedule"
            spec, code = each.spec, definition(each.name, each.version)
            # A workflow in Raftoral's own language `.rwf` takes plain data, so convert objects for it.
            given = PLAIN_VALUES.encode(spec.input) if code.kind == "rwf" else spec.input
            # Raise now if the input does not fit the workflow's parameters.
            loader.checked_input(code, loader.bind(code, given, spec.parameters), for_caller=True)
            # `Calendar.after` is exclusive, and the schedule may fire at `start_at` itself. A time of 0 means never.
            after = Millis(max(world.clock, spec.start_at - 1))
            next_at = Calendar(spec.when, spec.zone).after(after) or Millis(0)
            # Store the settings. `instead_of` is the revision that they replace, which is 0 for a new schedule.
            stored = stored_form(spec, pack_value(given), spec.parameters)
            world.propose(
                PutSchedule(each.id, stored.encode(), instead_of=Index(0), next_at=next_at)
            )

    def next_time(self) -> Millis | None:
        """Return when the next schedule is due, if any is."""
        return next((at for at, _ in schedules.by_due(self._world.reader)), None)

    def fire(self) -> bool:
        """Fire one due time. Return False if there is none."""
        world = self._world
        at, name = next(schedules.by_due(world.reader), (None, ""))
        if (
            at is None
            or at > world.clock
            or (schedule := schedules.find(world.reader, name)) is None
        ):
            return False
        next_at = Calendar(schedule.plan.when, schedule.plan.zone).after(at) or Millis(0)
        # The schedule's live runs that count for its overlap rule.
        live = (
            runs.find(world.reader, runs.check_known_id(each))
            for each in schedules.occupants(world.reader, schedule)
        )
        # The overlap rule may skip this time because of such a run. But if that run is *parked* (blocked until its code
        # is fixed or an operator acts), a bug would cost every run until its repair. `is_kept` makes the time count as
        # missed instead, so that the schedule can catch up on it.
        is_kept = any(run is not None and run.status == runs.PARKED for run in live)
        # With `recorded`, the state machine remembers the time, and starts no run for one that has fired before.
        world.propose(Fired(name, schedule.revision, at, next_at, recorded=True, is_kept=is_kept))
        return True

    def owns(self, run_id: str) -> bool:
        """Return whether a run, or its ancestor, was started by one of these schedules."""
        # The id of a scheduled run is `SCHEDULE@TIME`, and a child's id continues it after a slash.
        schedule, has_time, _ = run_id.partition("/")[0].rpartition("@")
        return bool(has_time) and schedule in self._world.registry.schedules
