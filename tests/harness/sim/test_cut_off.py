"""Long reads at a simulated node that has lost contact with its group."""

from itertools import product
from types import SimpleNamespace

import pytest

from raftoral import ReceiveSignal, Registry, durable
from raftoral.errors import Unavailable
from raftoral.ids import GroupId, NodeId
from raftoral.interface.operations import runs, streams
from raftoral.runtime.base.subscriptions import CUT_OFF_S
from raftoral.runtime.handlers import Handlers
from tests.harness.sim.cluster import Options
from tests.harness.sim.faults import CALM
from tests.harness.sim.soak import quiet
from tests.harness.sim.stack.cluster import StackCluster

pytestmark = pytest.mark.long


STREAMS = {
    "stream": streams.ReadStream("r"),
    "watch": runs.Watch("r"),
    "follow": runs.Follow("r"),
    "changes": runs.Changes(),
}
CALLS = {"remote wait": runs.Show("r", 600), "waits": runs.WaitForAny(["r"], 25)}


@durable
def gate():
    """Wait for a signal."""
    yield from ReceiveSignal("open")


class Readers(StackCluster):
    """Nodes 1 to 3 are the members of one group, which has the live run ``r``. Node 4 may get a seat."""

    execution = (GroupId(1),)

    def __init__(self):
        super().__init__(0, Options(nodes=4, faults=CALM, clients=0))
        self.outcomes = {}
        for node in self.nodes.values():
            node.start()
        self.advance(5)
        self.send(1, "start", lambda node: node.call(runs.Start("gate", [], "r", request="q")))
        self.advance(1)
        assert self.outcomes.pop("start") == "r"

    def registry(self):
        """Return the application of each node."""
        return Registry(workflows=[gate])

    def advance(self, seconds):
        """Let time pass."""
        self.events.run(self.events.now + seconds)

    def send(self, node, name, work):
        """Start a request, whose result or error goes into `outcomes`."""
        self.run_on(
            self.nodes[NodeId(node)],
            lambda engine: work(Handlers(engine)),
            lambda outcome: self.outcomes.update({name: outcome}),
        )

    def read_all(self, node):
        """Start a long read of each kind."""

        async def drain(items):
            return [each async for each in items]

        for name, op in STREAMS.items():
            self.send(node, name, lambda handlers, op=op: drain(handlers.stream(op)))
        for name, op in CALLS.items():
            self.send(node, name, lambda handlers, op=op: op.respond(handlers.call))

    def split(self, minority):
        """Cut the links between some nodes and the others."""
        for one in minority:
            for other in self.nodes.keys() - minority:
                self.network.cut(one, other)
                self.network.cut(other, one)


@pytest.fixture
def cluster(role, monkeypatch):
    """A cluster that is stopped after the test. Node 4 has no replica if the reader's role is ``none``."""
    if role == "none":
        monkeypatch.setattr(
            "raftoral.runtime.cluster.members.planner.next_move",
            lambda *_: SimpleNamespace(move=None),
        )
    with quiet():
        made = Readers()
        yield made
        for node in made.nodes.values():
            node.process.loop.die()
            node.process.loop.bury()


@pytest.mark.parametrize(
    ("role", "with_leader"),
    [("leader", False), ("follower", False), *product(("seat", "none"), (False, True))],
)
def test_long_reads_end_at_a_node_that_is_cut_off(cluster, role, with_leader):
    """Only a wait in the node's own process continues, since it has no other node to use."""
    leader = cluster.nodes[1].process.host.groups[1].leader
    node = {"leader": leader, "follower": leader % 3 + 1, "seat": 4, "none": 4}[role]
    assert cluster.engine_of(cluster.nodes[node]).services.routing.is_here(1) == (role != "none")
    via_member = role == "none" and with_leader
    cluster.read_all(node)
    cluster.send(node, "wait", lambda handlers: handlers.call(runs.Show("r", 600)))
    cluster.advance(1)
    cluster.split({node, leader} if with_leader else {node})
    if via_member:
        cluster.advance(25)
        assert cluster.outcomes.pop("waits").runs == []  # The group responded at its start.
        cluster.send(node, "waits", lambda handlers: CALLS["waits"].respond(handlers.call))
    cluster.advance(30 if role == "none" else CUT_OFF_S + 5)
    outcomes = cluster.outcomes
    for name in STREAMS.keys() - ({"changes"} if via_member else set()):
        assert isinstance(outcomes[name], Unavailable), name
    assert outcomes["waits"].runs == ["r"]
    if role == "none" and not with_leader:
        assert isinstance(outcomes["remote wait"], Unavailable)
    else:
        assert outcomes["remote wait"].unconfirmed
    assert "wait" not in outcomes

    cluster.network.heal()
    cluster.advance(5)
    cluster.send(node, "stream", lambda handlers: anext(handlers.stream(STREAMS["stream"]), "end"))
    cluster.send(node, "signal", lambda handlers: handlers.call(runs.Signal("r", "open", id="s")))
    cluster.advance(CUT_OFF_S + 5)
    assert (outcomes["wait"].status, outcomes["stream"]) == ("completed", "end")


@pytest.mark.parametrize("role", ["member"])
def test_a_short_partition_ends_no_read_and_a_long_one_refuses_a_watch(cluster):
    """A new watch does not even get the stale state."""
    cluster.read_all(2)
    cluster.split({2})
    cluster.advance(CUT_OFF_S / 2)
    cluster.network.heal()
    cluster.advance(CUT_OFF_S)
    assert cluster.outcomes == {}
    cluster.split({2})
    cluster.advance(CUT_OFF_S + 5)
    cluster.send(2, "late", lambda handlers: anext(handlers.stream(STREAMS["watch"])))
    cluster.advance(0.5)
    assert "no contact with a majority of group 1" in str(cluster.outcomes["late"])
