"""Group 0 with a planner that moves members."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from raftoral.ids import NodeId
from raftoral.machines import commands
from raftoral.machines.cluster import management, planner
from tests.machines.group_zero import Zero

if TYPE_CHECKING:
    from collections.abc import Collection


class Planned(Zero):
    """Group 0 with a planner, and groups that do at once what they are meant to."""

    def nodes(self, count: int, *zones: str) -> None:
        """Add nodes, in the zones in turn."""
        for _ in range(count):
            new = self.add(f"n{self.index}")[1]
            if zones:
                self.apply(commands.SetZone(new, zones[new % len(zones)]))

    def told(self) -> None:
        """Have all groups tell that they are as they are meant to be, and nodes close what they left."""
        for group, members in management.target_members(self.state).items():
            self.place(group, self.index, *members)
            told = management.last_placement(self.state, group)
            assert told is not None
            for node in management.moved_out_nodes(self.state, group):
                self.apply(commands.Closed(group, node, told[0]))
        for group, node in management.seats(self.state):
            self.apply(commands.Promoted(group, node))

    def settle(self, heard: Collection[int] | None = None) -> int:
        """Move until nothing is left to move; return how many moves that took."""
        alive = [NodeId(each) for each in heard or self.ids()]
        for moves in range(500):
            self.told()
            move = planner.next_move(self.state, alive).move
            if move is None:
                return moves
            assert self.apply(move) == ["ok"], move
        raise AssertionError("the planner does not come to an end")

    def leave(self, node: int) -> None:
        """Remove a node, and wait until the others have taken its replicas."""
        assert self.remove(node, *self.ids())[0] == "ok"
        self.told()
        assert self.forget(node) == ["ok"]

    def places(self) -> Counter[NodeId]:
        """Return how many places each node has."""
        return Counter(node for each in management.groups(self.state).values() for node in each)
