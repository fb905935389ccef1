"""Application nodes and one storage-only node, under all faults. Afterwards, each node in turn is down."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Final

from raftoral import Registry
from raftoral.machines import events
from raftoral.runtime.cluster.manager import Manager
from raftoral.runtime.cluster.storage_only import StorageOnly
from raftoral.runtime.engine import Engine
from raftoral.values import millis_of
from tests.harness.sim.mutants import Mutant
from tests.harness.sim.soak import Layer
from tests.harness.sim.stack.cluster import ENDS_S, StackCluster
from tests.harness.sim.stack.mutants import _returning
from tests.harness.sim.stack.process import StackProcess, Watched

OWNS_NONE: Final = "a storage-only node owns no run"
STARTS_NONE: Final = "a storage-only node starts no run"
SURVIVES_ONE: Final = "with any one node down, every run ends"

ITS_RETENTION: Final = timedelta(days=3)
"""A setting that only the storage-only node has, so that a run shows which node has started it."""
LOAD_S: Final = 2.0


class PairedProcess(StackProcess):
    """A process that has its node's role, and checks the owner and the origin of each run."""

    def new_engine(self, config, registry, parts):
        """Give the storage-only node no application."""
        if self.node.id == self.stack.storage_only:
            config = replace(config, storage_only=True, retention=ITS_RETENTION)
            registry = Registry()
        return super().new_engine(config, registry, parts)

    def _watch(self, group) -> None:
        super()._watch(group)
        cluster = self.stack

        def observe(_index, _at, _command, _result, emitted) -> None:
            for event in emitted:
                if isinstance(event, events.RunCreated | events.OwnerChanged):
                    if event.run.owner == cluster.storage_only:
                        cluster.checkers.fail(OWNS_NONE, event.run.id)
                    if event.run.retention == millis_of(ITS_RETENTION):
                        cluster.checkers.fail(STARTS_NONE, event.run.id)

        group.machine = Watched(group.machine, observe)


class PairedCluster(StackCluster):
    """Three nodes, or four for every fourth seed. Any of them may be the storage-only one."""

    converge_elections = 100

    def __init__(self, seed, options) -> None:
        self._down = None
        nodes = options.nodes or (3 if seed % 4 else 4)
        super().__init__(seed, replace(options, nodes=nodes))
        self.storage_only = self.random.choice(sorted(self.nodes))

    def make_process(self, node):
        """Return a new process of a node."""
        return PairedProcess(node, self)

    def engine_of(self, node):
        """Return the engine that callers may use. The storage-only node would refuse them."""
        return None if node.id == self.storage_only else super().engine_of(node)

    def _restart(self, node) -> None:
        if node is not self._down:
            super()._restart(node)

    def _converge(self, chaos) -> float:
        took = super()._converge(chaos)
        for node in self.random.sample([*self.nodes.values()], len(self.nodes)):
            if self._holds():
                self._lose(node)
                super()._converge(chaos)
        return took

    def _lose(self, lost) -> None:
        """Kill a node under load, often while another lags, and restart it only when every run has ended."""
        others = sorted(self.nodes.keys() - {lost.id, self.storage_only})
        if self.random.random() < 0.7:
            lagging = self.random.choice(others)
            for peer in self.nodes.keys() - {lagging}:
                self.network.cut(lagging, peer)
                self.network.cut(peer, lagging)
        self.clients_go_on = True
        for client in self.clients:
            client.begin()
        self.events.run(self.events.now + LOAD_S * (1 + self.random.random()))
        self._down = lost
        lost.crash()
        self.network.heal()
        self.count["logs only on the storage-only node"] += sum(
            self._last_index(self.storage_only, gid) > max(self._last_index(n, gid) for n in others)
            for gid in self.execution
        )
        self.events.run(self.events.now + LOAD_S)
        self.clients_go_on = False
        self._await_ends()
        self.count["nodes down until all runs ended"] += 1
        self._down = None
        lost.start()

    def _last_index(self, node, gid) -> int:
        member = self.nodes[node].member(gid)
        return member.raw.status().last if member else 0

    def _await_ends(self) -> None:
        limit = self.events.now + ENDS_S
        while self._holds():
            is_idle = all(each.is_idle for each in self.clients)
            if not (trouble := self._unfinished() if is_idle else "a caller has no response"):
                return
            if self.events.now > limit:
                self.checkers.fail(SURVIVES_ONE, f"without node {self._down.id}: {trouble}")
            self.events.run(self.events.now + 0.25)
            self._compare()


PAIR: Final = Layer(
    "storage-only",
    PairedCluster,
    (
        "crashes",
        "logs only on the storage-only node",
        "nodes down until all runs ended",
        "partitions",
        "settled: ChildEnded",
        "snapshots installed",
    ),
)


def _as_application_node(right):
    def init(self, node, incarnation, config, *rest):
        right(self, node, incarnation, replace(config, storage_only=False), *rest)

    return init


def _with_leaders_work(_right):
    return lambda self, group, is_leader: self.services.on_leadership(group, is_leader)


def _without_campaigns(right):
    def tick(self):
        for group in self._host.groups.values():
            group.raw.may_lead = False
        right(self)

    return tick


PAIR_MUTANTS: Final = (
    Mutant("publish a storage-only node", Manager, "__init__", _as_application_node),
    Mutant("start runs as a storage-only leader", Engine, "_on_leadership", _with_leaders_work),
    Mutant("never campaign as a storage-only node", StorageOnly, "tick", _without_campaigns),
    Mutant("stay a storage-only leader", StorageOnly, "_is_serving", _returning(False)),
)
