"""Whole nodes that add groups twice under all faults, while seats come and go and replicas move.

`growing_load` has the callers.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Final
from unittest.mock import patch

from raftoral import Registry
from raftoral.ids import GroupId, Index
from raftoral.machines import commands, context, send_queue
from raftoral.machines.records import heirs, purged_runs, runs
from raftoral.machines.records.generation_counters import is_kept
from raftoral.runtime.cluster import manager
from raftoral.runtime.control.sweeps import generation_counters
from tests.grown import watching_unlocated
from tests.harness.sim.mutants import Mutant
from tests.harness.sim.soak import Layer
from tests.harness.sim.stack import flows
from tests.harness.sim.stack.growing_load import (
    FLOWS,
    ONE_GROUP,
    STARTED_ONCE,
    GrowthPromises,
    Load,
)
from tests.harness.sim.stack.mutants import _returning
from tests.harness.sim.stack.seated import SeatedCluster

LOCATED: Final = "only the locator sees `Unlocated`"

COUNTS: Final = ((1, 2, 3), (1, 2, 4), (2, 3, 4))
"""The numbers of groups that a cluster has in turn."""


class GrowingCluster(SeatedCluster):
    """Four or five nodes, whose one or two groups become three or four."""

    forms_s = 2.5
    resize_probability = 0.1

    def __init__(self, seed, options) -> None:
        self.counts = COUNTS[seed // 3 % len(COUNTS)]
        self.sealed = self.counts[0]
        self._joined = set()
        self.execution = tuple(map(GroupId, range(1, self.sealed + 1)))
        nodes = options.nodes or 4 + (seed % 5 == 0)
        super().__init__(seed, replace(options, nodes=nodes, clients=0))
        self.promises = GrowthPromises(self.checkers, self.count, self.journal)
        self.faults = replace(  # A growth is short, and should meet them.
            self.faults,
            crash_rate=2 * self.faults.crash_rate,
            partition_rate=2 * self.faults.partition_rate,
        )
        self.load = Load(self)
        self.events.after(self.forms_s - 1.0, self.load.run)
        self.events.after(self.forms_s + self.random.uniform(0, self.seconds / 4), self._grow)

    def run(self, *arguments):
        """Run the seed. Leaders purge every second, so that ids become free within it."""
        with (
            patch.object(manager, "FORGET_EVERY_TICKS", 10),
            patch.object(generation_counters, "CHECK_EVERY_S", 1.0),
            watching_unlocated() as escaped,
        ):
            report = super().run(*arguments)
        if escaped and report.violation is None:
            return replace(report, violation=f"{LOCATED}: {escaped[0]}")
        return report

    def registry(self):
        """Return the application of a process."""
        return Registry(
            workflows=[flows.once, flows.wait, *FLOWS.values()],
            activities=flows.activities(self.journal, self._chance_of_activities),
            lint=False,
        )

    @property
    def is_loaded(self) -> bool:
        """Whether callers send requests: during the faults, and until the last growth has finished."""
        return self.clients_go_on or self.sealed < self.counts[-1]

    def any_node(self):
        """Return a random node, which may be down."""
        return self.nodes[self.random.choice(sorted(self.nodes))]

    def run_on(self, node, work, done) -> None:
        """Run work under the locator, like an operation: some callers use the services directly."""
        super().run_on(node, lambda at: at.services.routing.locator.run(partial(work, at)), done)

    def _race(self) -> None:
        """Do nothing: the load races ids."""

    def _lose_nodes(self) -> None:
        """Do nothing: the layer of seats checks what a cluster survives."""

    def _check_clocks(self) -> None:
        """Do nothing: that takes minutes after a sleep, and other layers do it."""

    def _grow(self) -> None:
        """Add groups without the command's checks, so that nodes may be down, and growths may overlap."""
        self.events.after(self.random.uniform(0.2, 1.0), self._grow)
        reached = len(self.execution) if self.random.random() < 0.1 else self.sealed
        if later := [each for each in self.counts if each > reached]:
            self._propose(commands.AddGroups(later[0]))

    def note(self, taken) -> None:
        """Check added groups like all others."""
        super().note(taken)
        match taken:
            case commands.AddNode(name=name):
                self._joined.add(name)
            case commands.Sealed(count) if count > self.sealed:
                self.sealed = count
                self.count["growths under faults"] += self.clients_go_on
            case commands.AddGroups(count):
                for group in map(GroupId, range(len(self.execution) + 1, count + 1)):
                    self.execution += (group,)
                    self.gids.append(group)
                    self.floors[group] = Index(0)
                    if len(self._joined) < commands.REPLICAS:
                        self.short.add(group)

    def _trouble(self) -> str | None:
        if self.sealed < self.counts[-1]:
            return f"{self.sealed} of {self.counts[-1]} groups take new ids"
        if self.load.is_waiting:
            return "a request has no response"
        return super()._trouble()

    def _unfinished(self) -> str | None:
        sending = [gid for gid in self.execution if send_queue.count(self._any_member(gid).state)]
        return super()._unfinished() or (f"groups {sending} have messages" if sending else None)


GROWTH: Final = Layer(
    "growth",
    GrowingCluster,
    (
        *(f"ended: {name}" for name in FLOWS),
        "crashes",
        "deletions",
        "free ids moved",
        "groups entered again",
        "growths under faults",
        "partitions",
        "raced starts",
        "refused: result_expired",
        "requests fenced",
        "runs started on seats",
        "snapshots installed",
    ),
)


def _holding(*finders):
    return lambda _right: lambda *where: any(find(*where) for find in finders)


GROWTH_MUTANTS: Final = {
    Mutant("create an id that has left", context, "check_stays", _returning(None)): ONE_GROUP,
    Mutant("let a reserved id leave", heirs, "holds", _holding(runs.find, is_kept)): STARTED_ONCE,
    Mutant(
        "let an id with children leave", heirs, "holds", _holding(runs.find, purged_runs.find)
    ): ONE_GROUP,
}
"""The planted bugs that random seeds find, each with the promise that it breaks. The tests have directed ones."""
