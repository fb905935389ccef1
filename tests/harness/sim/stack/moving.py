"""Whole nodes whose groups move: more nodes and groups, a planner at work, and an operator who disturbs it.

Nodes join one after the other and get their share. Meanwhile the operator moves places by chance, so that
nodes leave groups and come back to them, under all faults of the other layers. In the end every place must
be where it is meant to be, and the nodes must have equally many.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftoral.ids import MANAGEMENT, GroupId, Index, NodeId
from raftoral.machines import commands
from raftoral.machines.cluster import management, planner
from tests.harness.sim.stack.cluster import StackCluster

if TYPE_CHECKING:
    from raftoral.machines.base import Result
    from raftoral.machines.command_codec import Command
    from raftoral.runtime.engine import Engine
    from tests.harness.sim.cluster import Options

COUNTED: Final = {
    commands.MoveMember.tag: "places moved",
    commands.Closed.tag: "groups left",
    commands.SetZone.tag: "zones set",
}
ZONES: Final = ("east", "west", "north")


class MovingCluster(StackCluster):
    """Five or six nodes, five execution groups of three."""

    execution = tuple(map(GroupId, range(1, 6)))
    converge_elections = 100
    moves_per_s = 0.5

    def __init__(self, seed: int, options: Options) -> None:
        self._counted = Index(0)
        self._left: set[tuple[GroupId, NodeId]] = set()
        super().__init__(seed, replace(options, nodes=options.nodes or 5 + seed % 2))
        self.zones = self.random.random() < 0.5
        self.events.after(5.0, self._disturb)

    def on_management(self, index: Index, command: bytes, result: Result) -> None:
        """Count what group 0 has taken, each entry once."""
        if index <= self._counted or result[0] != "ok":
            return
        self._counted = index
        self.note(commands.decode(command))

    def note(self, taken: Command) -> None:
        """Count a command that group 0 has accepted."""
        if taken.tag in COUNTED:
            self.count[COUNTED[taken.tag]] += 1
        if isinstance(taken, commands.Closed):
            self._left.add((taken.group, taken.node))
        elif isinstance(taken, commands.MoveMember) and (taken.group, taken.into) in self._left:
            self.count["groups entered again"] += 1

    def _disturb(self) -> None:
        """Move a place, or a node to another zone, as long as the faults last."""
        if not self.clients_go_on:
            return
        random = self.random
        self.events.after(random.expovariate(self.moves_per_s), self._disturb)
        nodes = [node for node in self.nodes.values() if self.engine_of(node) is not None]
        if not nodes:
            return
        group = random.choice(self.execution)
        out, into = random.sample(sorted(self.nodes), 2)
        command: Command = commands.MoveMember(group, out, into)
        if self.zones and random.random() < 0.2:
            command = commands.SetZone(out, random.choice(ZONES))

        async def ask(engine: Engine) -> object:
            return await engine.host.propose(MANAGEMENT, command.encode(), timeout=1.0)

        self.run_on(random.choice(nodes), ask, lambda _result: None)

    def _trouble(self) -> str | None:
        """Return what is not well yet; the places belong to it."""
        if (trouble := super()._trouble()) is not None:
            return trouble
        state = self._any_member(MANAGEMENT).store.machine
        plan = planner.next_move(state, self.nodes.keys())
        if plan.move is not None:
            return f"{plan.move} is to come: {plan.why}"
        for group, members in management.target_members(state).items():
            told = management.last_placement(state, group)
            if told is None or told[1] != sorted(members):
                return f"group {group} is meant to be {members}, and told {told}"
        return None
