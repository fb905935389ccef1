"""The whole stack as a layer of the simulator's command line."""

from __future__ import annotations

from typing import Final

from tests.harness.pauses import random_pauses
from tests.harness.sim.soak import Layer
from tests.harness.sim.stack.cluster import StackCluster
from tests.harness.sim.stack.resizing import ResizingCluster
from tests.harness.sim.stack.routine import RoutineCluster
from tests.harness.skipped_replays import relying_on_digests

RARE: Final = (
    "asked to cancel",
    "asked to pause",
    "asked to resume",
    "asked to terminate",
    "clocks set",
    "connections lost",
    "crashes",
    "crashes of all",
    "disks failed",
    "elections won",
    "frames cut",
    "frames doubled",
    "frames lost",
    "frames reordered",
    "late copies",
    "leadership handed over",
    "links clogged",
    "logs truncated",
    "machines asleep",
    "machines off",
    "migrated",
    "owners changed",
    "partitions",
    "partitions one way",
    "parts settled",
    "pauses",
    "refused: not_leader",
    "refused: proposal_unknown",
    "refused: run_ended",
    "repeated with the same id",
    "restarts",
    "runs cancelled",
    "runs completed",
    "runs terminated",
    "settled: AttemptClaimed",
    "settled: ChildRequested",
    "settled: ChildEnded",
    "settled: BranchesClosed",
    "settled: ActivityEnded",
    "settled: BranchesOpened",
    "settled: SignalReceived",
    "settled: TimerFired",
    "signals acknowledged",
    "sleeps of all machines",
    "snapshots installed",
    "starts acknowledged",
    "steps held",
    "takeovers from the dead",
    "takeovers from the silent",
    "verdicts in doubt",
    "verdicts: again",
    "verdicts: done",
    "verdicts: fail",
    "waits answered",
)
"""What a long soak must have seen; what stays at zero was not tested."""


class PausingCluster(StackCluster):
    """Whole nodes whose replays pause and rest at random."""

    def run(self, *args, **kwargs):
        """Run the seed, and count in ``pauses``."""
        with random_pauses(self.seed) as self.pauses:
            return super().run(*args, **kwargs)


class MarkingCluster(StackCluster):
    """Whole nodes on which each wake-up depends on the digest of an idle mark."""

    def run(self, *args, **kwargs):
        """Run the seed."""
        with relying_on_digests():
            return super().run(*args, **kwargs)


WORKFLOWS: Final = Layer("workflows", StackCluster, RARE)
SLICES: Final = Layer("slices", PausingCluster, RARE)
MARKS: Final = Layer("marks", MarkingCluster, RARE)
GROUPS: Final = Layer(
    "groups",
    ResizingCluster,
    (
        *RARE,
        "groups entered again",
        "groups grown",
        "groups left",
        "groups shrunk",
        "places moved",
        "two nodes lost",
        "zones set",
    ),
)
ROUTINE: Final = Layer(
    "routine",
    RoutineCluster,
    (
        "kills",
        "pauses",
        "places moved",
        "removals",
        "snapshots installed",
        "stops",
        "stops unheard",
    ),
)
