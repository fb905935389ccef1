"""Periodically looks for cached runs whose owner has something to do and does not do it.

A run's *owner* is the node that executes it. Suppose that a bug in Raftoral makes the owner forget to wake a run when
its timer is due. The run would show as running forever, and no error would point to it. So every five seconds this
check samples the runs in memory (the *cached* ones) for work that is overdue. Such a run is a *suspect*. If seven
consecutive checks find it unchanged, it has *stalled*, and is *parked*: it stops, and shows the operator a description
of that work. The check reports and does not repair, since a silent repair would hide the bug.

It is independent of the code that drives the runs, so that it also finds that code's bugs. It costs nothing per step,
and examines a bounded number of runs at a time.

A run that is not in memory (an *evicted* one) can only be examined by replaying it, so a check may load one. That also
schedules its wake-ups again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.machines.records.park_kinds import Kind
from raftoral.owner import stalls

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from raftoral.ids import RunId
    from raftoral.runtime.execution.driver.driver import CachedRun

CHECK_EVERY_S: Final = 5.0

SIGHTINGS_MIN: Final = 7
"""How many consecutive checks must find a run unchanged. Checks are counted, so a frozen process parks nothing."""

LOAD_SHARE: Final = 0.001
"""The share of the time that one group may spend on loading evicted runs for the check."""

RUNS_PER_CHECK: Final = 64
"""How many runs one check examines, in addition to the suspects of the previous check."""


class StallCheck:
    """Finds the stalled runs in the cache of one executor."""

    def __init__(self, cache: Mapping[RunId, CachedRun], evicted: Collection[RunId]) -> None:
        self.due_at = 0.0
        """The time of the next check, on the loop's clock."""
        self.have_stalled: set[RunId] = set()
        """The cached runs that have ever stalled on this node."""
        self._loaded_at = 0.0
        """When a check last asked for an evicted run to be loaded."""
        self._cache = cache
        self._evicted = evicted
        self._unchecked: list[RunId] = []
        """The cached runs that the current round has yet to examine. When none is left, a new round starts."""
        self._unchecked_evicted: list[RunId] = []
        """The same for the evicted runs."""
        self._reported: list[RunId] = []
        """The runs that `report` has marked since the last check."""
        self._suspects: dict[RunId, tuple[object, int]] = {}
        """For each suspect, its state and the number of consecutive checks that found it in that state."""

    def check(self, now: float, *, may_act: bool, replay_s: float = 0.0) -> list[RunId]:
        """Mark the runs that have stalled. Return the runs to process: those, and an evicted one to load.

        ``may_act`` is false while something else explains a lack of progress, such as an election or a full disk.
        ``replay_s`` is how long an evicted run may take to load.
        """
        self.due_at = now + CHECK_EVERY_S
        suspects, self._suspects = self._suspects, {}
        self.have_stalled = {each for each in self.have_stalled if each in self._cache}
        # Examine nothing. `_suspects` stays empty, so the count of each suspect starts again afterwards.
        if not may_act:
            return []
        unchecked = self._unchecked or [*self._cache]
        batch, self._unchecked = unchecked[:RUNS_PER_CHECK], unchecked[RUNS_PER_CHECK:]
        stalled, self._reported = [each for each in self._reported if each in self._cache], []
        for run_id in dict.fromkeys((*suspects, *batch)):
            cached = self._cache.get(run_id)
            if cached is None or not (neglected := _neglected_work(cached)):
                continue
            # `core` is the run's state machine, and `run` its stored record.
            run = cached.core.run
            # Any sign of life changes this: a new owner (`epoch`), an event in the history (`length`) or outside it,
            # such as a heartbeat (`events_beside`), or another try of a failed action (`retries`).
            state = (run.epoch, run.length, run.events_beside, cached.retries, neglected)
            previous, sightings = suspects.get(run_id, (None, 0))
            sightings = sightings + 1 if state == previous else 1
            if sightings < SIGHTINGS_MIN:
                self._suspects[run_id] = state, sightings
            else:
                # An obstacle is a reason why a run cannot continue. For this kind, the run parks when it is processed
                # next.
                cached.core.obstacles.add(Kind.STALLED, stalls.REASON + neglected)
                self.have_stalled.add(run_id)
                stalled.append(run_id)
        # Keep to `LOAD_SHARE`: if a replay takes 0.1 s, load at most one run in 100 s.
        if now - self._loaded_at < replay_s / LOAD_SHARE:
            return stalled
        self._loaded_at = now
        return stalled + self._next_evicted()

    def report(self, cached: CachedRun, why: str) -> None:
        """Mark a run that another check has found to be stalled, for the reason ``why``. The next check returns it."""
        cached.core.obstacles.add(Kind.STALLED, stalls.REASON + why)
        self.have_stalled.add(cached.id)
        self._reported.append(cached.id)

    def _next_evicted(self) -> list[RunId]:
        """Return the next evicted run in turn, or nothing if none is evicted."""
        if self._evicted and not self._unchecked_evicted:
            # Start anywhere, or a node that restarts often would always sample the same runs. The microseconds of the
            # clock serve as a random number.
            ids, first = [*self._evicted], int(self._loaded_at * 1e6) % len(self._evicted)
            self._unchecked_evicted = ids[first:] + ids[:first]
        while self._unchecked_evicted:
            if (run_id := self._unchecked_evicted.pop()) in self._evicted:
                return [run_id]
        return []


def _neglected_work(cached: CachedRun) -> str:
    """Describe the run's overdue work. Return an empty string if there is none, or if the run has an excuse."""
    vault = cached.vault
    if vault is not None and (vault.busy or vault.problem or vault.backlog):
        # The run is encrypted, and waits for the application's codec to encrypt or decrypt values.
        return ""
    return cached.core.describe_overdue_work()
