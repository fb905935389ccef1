"""Moving groups in zones of unequal size, under all faults. In the end the largest zone is lost."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from itertools import combinations
from typing import Final

from raftoral.ids import MANAGEMENT, GroupId
from raftoral.machines.cluster import management, planner, zones
from raftoral.runtime.cluster.members import Members
from tests.harness.sim.mutants import Mutant
from tests.harness.sim.soak import Layer
from tests.harness.sim.stack.mutants import _returning
from tests.harness.sim.stack.resizing import RESIZES_S, ResizingCluster

SURVIVES_ZONE: Final = "where the nodes allow it, a majority survives the loss of any zone"
REPORTED: Final = "doctor reports the zones exactly if one of them cannot be lost"

LAYOUTS: Final = ("aaabbc", "aabc", "aaabc", "aaabb", "aaaabcd", "aaabcbc")
SETTLES_S: Final = 10.0


def _survives(voters) -> bool:
    return 2 * max(Counter(voters).values()) < len(voters)


class ZonedCluster(ResizingCluster):
    """Four to seven nodes in two to four zones, and two execution groups of three or five."""

    execution = (GroupId(1), GroupId(2))

    def __init__(self, seed, options) -> None:
        self._layout = LAYOUTS[seed % len(LAYOUTS)]
        super().__init__(seed, replace(options, nodes=options.nodes or len(self._layout)))

    def zone_of(self, node) -> str:
        """Return the zone that a node is started with."""
        return self._layout[(node - 1) % len(self._layout)]

    def _lose_nodes(self) -> None:
        """Check the law against an exhaustive search, then stop the largest zone."""
        self.events.run(self.events.now + SETTLES_S)
        layout = [*map(self.zone_of, self.nodes)]
        size = min(management.replicas(self._any_member(MANAGEMENT).state), len(layout))
        is_possible = any(map(_survives, combinations(layout, size)))
        for gid in self.gids:
            voters = [*map(self.zone_of, self._voters(gid))]
            if is_possible and not _survives(voters):
                self.checkers.fail(SURVIVES_ZONE, f"group {gid} votes in {voters} of {layout}")
        limit = self.events.now + RESIZES_S
        view = self._ask(self.nodes[1], lambda engine: engine.view(), limit)
        if not self._holds():
            return
        codes = [each.code for each in view.warnings if each.code.startswith("zone")]
        if codes != ([] if is_possible else ["zones_too_small"]):
            self.checkers.fail(REPORTED, f"{codes} for {size} replicas in {layout}")
        self.count["zones lost" if is_possible else "zones too small"] += 1
        if is_possible:
            self._lost = [node for node in self.nodes.values() if self.zone_of(node.id) == "a"]
            self._continue_without_lost(SURVIVES_ZONE)


ZONES: Final = Layer(
    "zones",
    ZonedCluster,
    ("crashes", "groups grown", "partitions", "places moved", "zones lost", "zones too small"),
)

ZONE_MUTANTS: Final = (
    Mutant("let the oldest nodes vote in group 0", zones, "choose", _returning([])),
    Mutant("demote no voter of group 0", Members, "_demote", _returning(False)),
    Mutant("move replicas regardless of zones", planner._MoveFinder, "_spread", _returning(0)),
)
