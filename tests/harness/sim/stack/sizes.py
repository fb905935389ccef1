"""What whole nodes send for a step, an idle second and a scrape, which must not depend on the size of their cluster."""

from __future__ import annotations

from collections import Counter
from statistics import fmean
from typing import NamedTuple

from raftoral import CallWorkflow, Flow, Registry, durable
from raftoral.ids import MANAGEMENT, NodeId
from raftoral.machines.cluster import management
from raftoral.machines.commands import JOIN
from raftoral.transport.frame import Kind
from tests.harness.sim.stack.large import PERIOD_S, LargeCluster, nothing, plain

RUNS, STEPS = 24, 2


@durable
def parent(steps: int) -> Flow[None]:
    """Take the steps in a child, which is started by its name."""
    yield from CallWorkflow("child", "plain", steps)


class Traffic(NamedTuple):
    """Messages, besides the one heartbeat a second by which each pair of nodes detects a failure."""

    per_step_and_follower: float
    """Where there are over three nodes to a group, it has more than two followers."""
    per_idle_second: float
    """What one node sends."""
    idle_calls: float
    """The calls among those."""
    per_scrape: float
    to_bystanders: int
    """What the starts add to the traffic of group 0's learners in that group, apart from the node that takes them."""


class SizedCluster(LargeCluster):
    """Runs start without a version, through the last node."""

    def registry(self) -> Registry:
        """Return the application of each node."""
        return Registry(workflows=[plain, parent], activities=[nothing])

    def measure(self) -> Traffic:
        """Let the cluster settle, and return its traffic."""
        self.until(self.is_spread, 120)
        self.events.run(
            self.events.now + 1.5 * PERIOD_S
        )  # Nodes report the groups that they have left.
        idle, busy = self._count(lambda: None), self._count(self._start_runs)
        assert self.completed().total() == 2 * RUNS
        self.events.run(self.events.now + PERIOD_S / 2)
        scraped = self._count(self._scrape_all)
        followers = fmean(map(len, management.target_members(self.topology).values())) - 1
        node_seconds = len(self.nodes) * PERIOD_S
        return Traffic(
            (busy["all"] - idle["all"]) / (RUNS * STEPS * followers),
            idle["all"] / node_seconds,
            idle["calls"] / node_seconds,
            (scraped["calls"] - idle["calls"]) / len(self.nodes),
            busy["bystanders"] - idle["bystanders"],
        )

    def unreported(self) -> list[tuple[int, int, int]]:
        """Return each group, member and peer for which the peer could not prove a rollback of the member's disk."""
        groups = {number: self.engine_of(node).host.groups for number, node in self.nodes.items()}
        applied = {
            (gid, node): each.store.applied for node in groups for gid, each in groups[node].items()
        }
        self.events.run(self.events.now + 2.5)
        return [
            (gid, node, peer)
            for (gid, node), index in applied.items()
            for conf in [groups[node][gid].raw.conf]
            for peer in {*(conf.voters if gid == MANAGEMENT else conf.members())} - {node}
            if groups[peer][gid].store.acknowledged.get(node, (0, 0))[0] < index
        ]

    def _start_runs(self) -> None:
        for _ in range(RUNS):

            async def start(engine):
                requests = engine.services.requests
                await requests.start(
                    "parent", [STEPS], run_id=self.unique(), version=None, policy=JOIN
                )

            self.run_on(self.nodes[max(self.nodes)], start, lambda _response: None)
            self.events.run(self.events.now + 0.31)

    def _scrape_all(self) -> None:
        pages = []
        for node in self.nodes.values():
            self.run_on(node, lambda engine: engine.metrics(), pages.append)
        self.until(lambda: len(pages) == len(self.nodes), PERIOD_S / 2)
        assert all("raftoral_scrape_complete 1" in each for each in pages)

    def _count(self, work) -> Counter[str]:
        """Return the messages of one period that starts with ``work``."""
        counts, end = Counter(), self.events.now + PERIOD_S
        groups = management.target_members(self.topology).values()

        def count(sender: NodeId, to: NodeId, frame) -> None:
            is_near = any(sender in each and to in each for each in groups)
            if frame.kind is Kind.RAFT:
                counts["all"] += len(frame.body)
                if management.MANAGEMENT_VOTERS_MAX < to < max(self.nodes):
                    counts["bystanders"] += sum(
                        group == MANAGEMENT and message.type.name == "HEARTBEAT"
                        for group, message in frame.body
                    )
            elif frame.kind is not Kind.BEAT or is_near:
                counts["all"] += 1
                counts["calls"] += frame.kind is Kind.REQUEST

        self.network.on_arrival = count
        work()
        assert self.events.now <= end, "the work took longer than a period"
        self.events.run(end)
        self.network.on_arrival = lambda *_: None
        return counts
