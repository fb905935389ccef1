"""Moving groups whose number of replicas changes between three and five, under all faults.

The operator also proposes moves that add or drop a member at random, as a planner with an old view would. In the end
every group has the number of voters that was set last, and the cluster survives as many failures as its status says.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import Unavailable
from raftoral.ids import MANAGEMENT, NO_NODE, GroupId, NodeId
from raftoral.interface.views import ClusterView
from raftoral.machines import commands
from raftoral.machines.cluster import management
from tests.harness.sim.cluster import CONVERGES
from tests.harness.sim.stack.moving import MovingCluster

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from raftoral.machines.command_codec import Command
    from raftoral.runtime.engine import Engine
    from tests.harness.sim.chaos import Chaos
    from tests.harness.sim.cluster import Options
    from tests.harness.sim.node import SimNode

KEEPS_VOTERS: Final = "a group that has had three voters never has fewer"
HAS_REPLICAS: Final = "in the end every group has the cluster's number of replicas"
SURVIVES: Final = "the cluster survives as many failures as its status says"

RESIZES_S: Final = 60.0
"""How long all groups may take to change without faults, in virtual time."""


class ResizingCluster(MovingCluster):
    """Five or six nodes, five execution groups of three or five."""

    resize_probability = 0.7

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        self._lost: list[SimNode] = []
        self.short: set[GroupId] = set()
        """The groups that were added before three nodes had joined, until they have three voters."""
        if self.random.random() < self.resize_probability:
            self.events.after(3.0, self._resize)

    def _resize(self) -> None:
        if not self.clients_go_on:
            return
        random = self.random
        self.events.after(random.expovariate(1.0), self._resize)
        group, node = random.choice(self.execution), random.choice(sorted(self.nodes))
        command: Command = commands.MoveMember(group, *random.sample((node, NO_NODE), 2))
        if random.random() < 0.3:
            command = commands.SetReplicas(random.choice((3, 5, 5)))
        self.run_on(
            self.nodes[random.choice(sorted(self.nodes))],
            lambda engine: engine.host.propose(MANAGEMENT, command.encode(), timeout=1.0),
            lambda _result: None,
        )

    def note(self, taken: Command) -> None:
        """Count groups that grow and shrink too."""
        super().note(taken)
        if isinstance(taken, commands.MoveMember) and not (taken.out and taken.into):
            self.count["groups shrunk" if taken.out else "groups grown"] += 1

    def _voters(self, gid: GroupId) -> tuple[NodeId, ...]:
        """Return the newest voters that any member has applied."""
        conf = self.checkers.newest_membership(gid)
        return (conf or self._any_member(gid).raw.conf).voters

    def _compare(self) -> None:
        super()._compare()
        for gid in self.execution:
            conf = self.checkers.newest_membership(gid)
            if conf is None:
                continue
            if len(conf.voters) >= commands.REPLICAS:
                self.short.discard(gid)
            elif gid not in self.short:
                self.checkers.fail(KEEPS_VOTERS, f"group {gid} has {conf.voters}")

    def _trouble(self) -> str | None:
        if (trouble := super()._trouble()) is not None:
            return trouble
        wanted = min(management.replicas(self._any_member(MANAGEMENT).state), len(self.nodes))
        for gid in self.execution:
            if len(self._voters(gid)) != wanted:
                return f"{HAS_REPLICAS}: group {gid} has {self._voters(gid)}, not {wanted}"
        return None

    # -------------------------------------------------------------- two failures
    def _converge(self, chaos: Chaos) -> float:
        took = super()._converge(chaos)
        if self._holds():
            self._lose_nodes()
        return took

    def _lose_nodes(self) -> None:
        if len(self.nodes) >= 5:
            self._lose_two()

    def _lose_two(self) -> None:
        """Grow to five replicas, and kill two nodes as soon as a status says that this is safe."""
        *self._lost, asked = (self.nodes[n] for n in self.random.sample(sorted(self.nodes), 3))
        limit = self.events.now + RESIZES_S
        grow = commands.SetReplicas(5).encode()
        self._ask(asked, lambda engine: engine.services.routing.propose(MANAGEMENT, grow), limit)
        while self._holds():
            view = self._ask(asked, lambda engine: engine.view(), limit)
            if isinstance(view, ClusterView) and view.survives == 2:
                break
        if small := [gid for gid in self.gids if len(self._voters(gid)) < 5]:
            self.checkers.fail(SURVIVES, f"groups {small} have fewer than five voters")
        self.count["two nodes lost"] += 1
        self._continue_without_lost(SURVIVES)

    def _continue_without_lost(self, promise: str) -> None:
        """Check that every group works while the lost nodes are down."""
        for node in self._lost:
            node.crash()
        limit = self.events.now + RESIZES_S
        for gid in self.gids:
            member = next(node for node in self.nodes.values() if self._votes(node, gid))
            self._ask(member, _barrier(gid), limit, promise)
        for node in self._lost:
            node.start()
        self._lost = []

    def _votes(self, node: SimNode, gid: GroupId) -> bool:
        return node not in self._lost and node.id in self._voters(gid)

    def _restart(self, node: SimNode) -> None:
        if node not in self._lost:
            super()._restart(node)

    def _ask(
        self,
        node: SimNode,
        work: Callable[[Engine], Coroutine[Any, Any, object]],
        limit: float,
        promise: str = CONVERGES,
    ) -> object:
        """Return the result of a call, which is repeated while it is unavailable."""
        results: list[object] = []
        self.run_on(node, work, results.append)
        while self._holds():
            self.events.run(self.events.now + 0.02)
            if self.events.now > limit:
                self.checkers.fail(promise, f"node {node.id} still says {results!r:.300}")
            elif results and isinstance(results[0], Unavailable):
                results.clear()
                self.run_on(node, work, results.append)
            elif results:
                return results[0]
        return None


def _barrier(gid: GroupId) -> Callable[[Engine], Coroutine[Any, Any, object]]:
    """Return a call that succeeds only if a group has a leader that a majority follows."""
    return lambda engine: engine.services.routing.barrier(gid)
