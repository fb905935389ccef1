"""A run that parks for an activity names the nodes that have it."""

from types import SimpleNamespace

import pytest

from raftoral import Registry
from raftoral.machines.cluster import planner
from raftoral.runtime.cluster import registration
from tests.harness.sim.stack.service import Service, work


class Specialized(Service):
    """Nodes 1 to 3 are the members and have only the workflow. Node 4 has both, and node 5 only the activity."""

    def make_process(self, node):
        """Return a new process of a node."""
        process = super().make_process(node)
        boot = process.boot

        def boot_as_itself():
            self.booting = node.id
            boot()

        process.boot = boot_as_itself
        return process

    def registry(self):
        """Return the application of the node that is starting."""
        activities = super().registry().activities.values() if self.booting > 3 else []
        return Registry(workflows=[work] if self.booting < 5 else [], activities=activities)


@pytest.mark.long
def test_the_reason_says_why_each_node_with_the_activity_cannot_run_it(monkeypatch):
    """On a member and on any other node. Once the upgrade is finished, they take the step instead."""
    monkeypatch.setattr(registration, "NEWEST", 4)
    monkeypatch.setattr(planner, "next_move", lambda *_: SimpleNamespace(move=None))
    cluster = Specialized(nodes=5)
    cluster.begin(1, "r", "work", 1)
    cluster.until(lambda: cluster.find("r").status == "parked")
    for number in (2, 5):
        views = cluster.ask(number, lambda engine: engine.services.lookup.show("r"))
        cluster.until(views.__len__)
        (view,) = views
        stored, _, added = view.reason.partition(". It is registered on ")
        assert stored == cluster.find("r").reason
        assert added.startswith(
            f"node 4 (n4), which is not a member of group {view.group}; "
            f"node 5 (n5), which lacks work version 1 and is not a member of group {view.group}."
        )
