"""Adding groups in the simulator: under all faults, without any, and with one node that lags."""

import gc
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from raftoral.ids import MANAGEMENT
from raftoral.machines import commands
from raftoral.machines.cluster import added_groups
from raftoral.raft.messages import ConfState, SnapshotMeta
from raftoral.runtime.base.locating import Confirm, Locator
from raftoral.runtime.cluster import growth
from tests.harness.sim.calls import Calls
from tests.harness.sim.cluster import CONVERGES, Options
from tests.harness.sim.faults import CALM
from tests.harness.sim.mutants import Mutant, planted
from tests.harness.sim.soak import hunt, quiet
from tests.harness.sim.stack.growing import GROWTH, GROWTH_MUTANTS, GrowingCluster
from tests.harness.sim.stack.growing_load import FOUND

# A violation ends the simulation at once, before the tasks of that moment have started.
pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")]

IDS = [f"order-{number}" for number in range(8)]


@pytest.fixture(autouse=True)
def _quiet_and_collected():
    with quiet():
        yield
    gc.collect()


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("seed", [1, 2, 4, 6])
def test_groups_are_added_under_all_faults(seed):
    """Both growths finish, and no id is lost or runs twice."""
    report = GrowingCluster(seed, Options(seconds=7.0)).run()
    assert report.violation is None, report.violation
    assert report.count["raced starts"]


@pytest.mark.release
def test_a_group_that_is_added_to_two_nodes_gets_its_third_voter():
    """With this seed, the growth comes before the other nodes have joined."""
    assert GrowingCluster(17, Options(seconds=7.0)).run().violation is None


@pytest.mark.release
@pytest.mark.parametrize("mutant", GROWTH_MUTANTS, ids=lambda mutant: mutant.name)
def test_random_seeds_catch_a_planted_bug(mutant):
    """It breaks the promise that it is about."""
    first = {
        "create an id that has left": 12,  # With seed 10, a caller misses its run first.
        "let a reserved id leave": 8,
        "let an id with children leave": 9,
    }.get(mutant.name, 7)
    assert hunt(mutant, range(first, 40), 7.0, GROWTH).violation.startswith(GROWTH_MUTANTS[mutant])


class Directed(GrowingCluster):
    """Four nodes and one group, without faults. The test is the only operator."""

    def __init__(self, story):
        super().__init__(1, Options(nodes=4, faults=CALM, seconds=0))
        self._story = story

    is_loaded = False

    def _grow(self):
        pass

    _reseat = _disturb = _resize = _grow

    def _heal(self, chaos):
        self.wait(lambda: all(not self.engine_of(each).waiting for each in self.nodes.values()))
        self._story(self)
        self.counts = (len(self.execution),)
        super()._heal(chaos)

    def wait(self, holds):
        """Run until something holds."""
        self._wait(lambda: not holds() and "the story is stuck", 30.0, CONVERGES)

    def sleep(self, seconds):
        """Let time pass."""
        self.events.run(self.events.now + seconds)

    def call(self, work):
        """Return the result of a call on node 4, which must succeed."""
        result = self._ask(self.nodes[4], work, self.events.now + 30.0)
        assert not isinstance(result, Exception), result
        return result

    def grow(self, count, *, wait=True):
        """Add groups as the command does."""
        self.call(lambda engine: engine.services.growth.grow(count, wait=wait))

    def start_all(self):
        """Start a run for each of `IDS`."""
        for each in IDS:
            self.call(lambda engine, run_id=each: self.start(engine, run_id, "sim.once", 1))

    def read_all(self, node):
        """Send a request for each of `IDS` to a node, which must find the run."""

        def check(view):
            self.count["runs read"] += 1
            if isinstance(view, Exception):
                self.checkers.fail(FOUND, repr(view))

        for each in IDS:
            self.run_on(node, lambda engine, run_id=each: Calls(engine).history(run_id), check)
        self.sleep(0.05)

    @contextmanager
    def lagging(self, gid):
        """Yield a follower that receives no message of one group meanwhile."""
        node = next(self.nodes[n] for n in (1, 2, 3) if not self.nodes[n].leads)
        with patch.object(node.member(gid).raw, "step", lambda _message: None):
            yield node
        self.wait(lambda: self.count["runs read"] == len(IDS))


def test_no_call_fails_during_two_growths():
    """Ids are fenced, runs from before complete, and reserved ids stay reserved; the callers notice nothing."""

    def story(cluster):
        cluster.is_loaded = True
        cluster.load.run()
        for count in (2, 4):
            cluster.sleep(3)
            for _ in range(6):
                cluster.load.race(pause_s=4)
            cluster.grow(count)
        cluster.sleep(10)  # Long enough for the load to start an id again whose run was purged.
        cluster.is_loaded = False

    cluster = Directed(story)
    report = cluster.run()
    assert (report.violation, report.count["calls failed"]) == (None, 0)
    assert report.count["requests fenced"]
    assert report.count["refused: result_expired"]
    assert {*cluster.promises.groups.values()} == {1, 2, 3, 4}


def a_replica_misses_the_seal(cluster):
    """To that replica, ids seem to stay that have been started in the new group."""
    with cluster.lagging(1) as node:
        cluster.grow(2)
        cluster.start_all()
        cluster.read_all(node)


def a_node_misses_the_new_groups(cluster):
    """It routes by the old number of groups, so starts must stay there until it knows."""
    with cluster.lagging(MANAGEMENT) as node:
        cluster.grow(2, wait=False)
        cluster.sleep(6)
        cluster.start_all()
        cluster.read_all(node)


def a_first_member_returns(cluster):
    """It has deleted the group's data, and must wait for a snapshot."""
    cluster.grow(2)
    first = cluster._voters(2)
    (other,) = cluster.nodes.keys() - {*first}
    for out, into in ((first[0], other), (other, first[0])):
        cluster.sleep(2)
        cluster._propose(commands.MoveMember(2, out, into))
        cluster.wait(lambda: (2, first[0]) in cluster._left)
    cluster.wait(lambda: cluster.nodes[first[0]].member(2))


def _unconfirmed(right):
    return lambda self, group, run_ids, _confirm: right(self, group, run_ids, Confirm.NEVER)


def _bootstrap_always(_right):
    def bootstrap_state(routing, _store, group):
        first = added_groups.first_members(routing.topology, group)
        return SnapshotMeta(1, 1, ConfState(tuple(first))) if routing.node in first else None

    return bootstrap_state


@pytest.mark.release
@pytest.mark.parametrize(
    ("story", "mutant", "violation"),
    [
        (
            a_replica_misses_the_seal,
            Mutant("say that an id stays without a barrier", Locator, "serve_left", _unconfirmed),
            f"{FOUND}: UnknownRun",
        ),
        (
            a_node_misses_the_new_groups,
            Mutant("seal before every node knows", growth, "unaware_nodes", lambda _: lambda _: []),
            f"{FOUND}: UnknownRun",
        ),
        (
            a_first_member_returns,
            Mutant("bootstrap a group again", growth, "bootstrap_state", _bootstrap_always),
            "group 2 is already initialized",
        ),
    ],
    ids=["stays", "unaware", "bootstrap"],
)
def test_a_directed_story_catches_a_planted_bug(story, mutant, violation):
    """The story keeps all promises without the bug."""
    assert Directed(story).run().violation is None
    with planted(mutant):
        assert violation in str(Directed(story).run().violation)
