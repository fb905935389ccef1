"""Group 0's record of the code that nodes have run."""

from raftoral.ids import Index
from raftoral.machines import commands
from raftoral.machines.rebootstrap import reset_topology
from raftoral.registry import accepted
from tests.machines.accepted import join
from tests.machines.versions import Versions


def accept(zero, node, digest):
    """Record that a node runs some code for versions 1 and 2."""
    assert zero.apply(commands.AcceptCode("w", digest, node, 1, 2, digest, b"", False)) == ["ok"]


def test_a_later_node_may_run_recorded_code_until_it_has_run_any():
    """After that it is part of a rollout like the others."""
    zero = Versions()
    first, second = join(zero, "first"), join(zero, "second")
    accept(zero, first, "old")
    accept(zero, second, "old")
    accept(zero, first, "new")
    later = join(zero, "later")
    may_run = [bool(accepted.find(zero.state, "w", "new", each)) for each in (first, second, later)]
    assert may_run == [True, False, True]
    accept(zero, later, "old")
    assert not accepted.find(zero.state, "w", "new", later)


def test_a_later_node_may_roll_back_to_code_that_all_earlier_members_have_run():
    """It has replaced a node, or is the first of a restored cluster."""
    zero = Versions()
    for node in (join(zero, "first"), join(zero, "second")):
        accept(zero, node, "old")
        accept(zero, node, "new")
    accept(zero, later := join(zero, "later"), "new")
    assert accepted.find(zero.state, "w", "old", later)
    restored = reset_topology(zero.state, Index(zero.index), "restored", "a")
    accept(zero, restored, "new")
    assert accepted.find(zero.state, "w", "old", restored)


def test_a_restored_cluster_starts_on_the_code_of_its_backup():
    """Other code is checked."""
    zero = Versions()
    accept(zero, join(zero, "first"), "old")
    node = reset_topology(zero.state, Index(zero.index), "restored", "a")
    assert accepted.find(zero.state, "w", "old", node)
    assert not accepted.find(zero.state, "w", "new", node)
    assert accepted.is_editable(zero.state, "w", 1)
