"""Many whole nodes with default settings and no faults: who owns the runs, and what a checkpoint sends."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial

from raftoral import Checkpoint, Compute, Flow, Registry, activity, durable, scope
from raftoral.groups.config import HostConfig
from raftoral.ids import MANAGEMENT, GroupId, NodeId
from raftoral.machines.cluster import management
from raftoral.machines.placement import slot_of
from raftoral.machines.records import runs
from raftoral.machines.runs import listing
from raftoral.raft.messages import ConfState
from raftoral.transport.frame import encode
from tests.harness.sim.cluster import Options
from tests.harness.sim.faults import CALM
from tests.harness.sim.stack.cluster import StackCluster

PERIOD_S = 10.0
"""The period of the idle traffic. It comes in bursts, so only whole periods can be compared."""


@activity("nothing")
async def nothing() -> None:
    """Do nothing."""


@durable
def plain(steps: int) -> Flow[None]:
    """Take steps."""
    for step in range(steps):
        with scope(str(step)):
            yield from Compute("step", nothing)


@durable
def progress(steps: int) -> Flow[None]:
    """Set a checkpoint after each step."""
    done = yield from Checkpoint("done", 0)
    for step in range(steps):
        with scope(str(step)):
            yield from Compute("step", nothing)
        yield from done.set(step + 1)


class LargeCluster(StackCluster):
    """The groups start on three nodes, and the other nodes join at once."""

    join_every_s = 0.05

    def __init__(self, nodes: int, groups: int) -> None:
        self.execution = tuple(map(GroupId, range(1, groups + 1)))
        super().__init__(0, Options(nodes=nodes, faults=CALM, clients=0))
        self.shape = replace(self.shape, host=HostConfig())
        self.network.on_arrival = lambda *_: None
        for node in self.nodes.values():
            node.start()

    def management_members(self) -> ConfState:
        """Return as many voters as group 0 has in a real cluster."""
        nodes, voters = tuple(sorted(self.nodes)), management.MANAGEMENT_VOTERS_MAX
        return ConfState(nodes[:voters], learners=nodes[voters:])

    def registry(self) -> Registry:
        """Return the application of each node."""
        return Registry(workflows=[plain, progress], activities=[nothing])

    @property
    def topology(self):
        """The newest state of group 0."""
        return self._any_member(MANAGEMENT).state

    def until(self, condition, seconds: float) -> None:
        """Let time pass until a condition holds."""
        limit = self.events.now + seconds
        while True:
            self.events.run(self.events.now + 0.25)
            assert self.checkers.violation is None, self.checkers.violation
            if condition():
                return
            assert self.events.now < limit, f"not within {seconds} s"

    def is_spread(self) -> bool:
        """Return whether every node is up in a group, and no group is changing."""
        up = {g: {*runs.members_up(self._any_member(g).state)} for g in self.execution}
        targets = management.target_members(self.topology)
        return (
            set().union(*up.values()) == self.nodes.keys()
            and up == {group: {*members} for group, members in targets.items()}
            and len(management.stable_groups(self.topology)) == len(self.execution)
        )

    def complete(self, run_ids: list[str], flow: str, steps: int) -> None:
        """Start runs through node 1, and wait until all have completed."""
        expected = self.completed().total() + len(run_ids)
        for run_id in run_ids:
            self.run_on(
                self.nodes[NodeId(1)],
                lambda engine, run_id=run_id: self.start(engine, run_id, flow, steps),
                lambda _response: None,
            )
        self.until(lambda: self.completed().total() == expected, 30)

    def completed(self) -> Counter[NodeId]:
        """Return how many runs each node has completed."""
        states = [self._any_member(gid).state for gid in self.execution]
        found = (run for state in states for run in listing.newest_first(state))
        return Counter(run.owner for run in found if run.status == runs.COMPLETED)

    def bytes_per_step(self, *flows: str, rounds: int = 8, steps: int = 25) -> list[float]:
        """Return what a step of each workflow adds to the idle traffic.

        Each group has one run at a time, so no entry is shared.
        """
        self.events.run(self.events.now + PERIOD_S)  # The traffic that follows earlier runs ends.
        idle = self._bytes_in_period(lambda: None)
        busy = [self._bytes_in_period(partial(self._load, flow, rounds, steps)) for flow in flows]
        return [(each - idle) / (rounds * len(self.execution) * steps) for each in busy]

    def _load(self, flow: str, rounds: int, steps: int) -> None:
        for _ in range(rounds):
            by_group = {}
            while len(by_group) < len(self.execution):
                run_id = self.unique()
                by_group[management.group_of_slot(self.topology, slot_of(run_id))] = run_id
            self.complete([*by_group.values()], flow, steps)

    def _bytes_in_period(self, work) -> int:
        """Return the bytes that all nodes send in one period that starts with ``work``."""
        sizes: list[int] = []
        self.network.on_arrival = lambda _sender, _to, frame: sizes.append(len(encode(frame)))
        end = self.events.now + PERIOD_S
        work()
        assert self.events.now <= end, "the work took longer than a period"
        self.events.run(end)
        return sum(sizes)

    def close(self) -> None:
        """End all processes."""
        for node in self.nodes.values():
            node.process.loop.die()
            node.process.loop.bury()
