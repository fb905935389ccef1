"""Filters find a run between two generations by the checkpoints of the previous one."""

import pytest

from raftoral.codec import pack
from raftoral.machines import commands
from raftoral.machines.records import search
from raftoral.replay.history import CellSet, ContinuedAsNew, RunEnded
from raftoral.replay.rules import CURRENT, RELEASE_0_4
from tests.machines.group import Group

BOTH = {"customer": pack("ada"), "stage": pack("done")}


def continued(rules=CURRENT):
    """Return a group whose run has set two searchable checkpoints, and has continued as new."""
    group = Group()
    start = commands.StartRun("r", "w", 1, "m", pack({}), 0, search=[*BOTH], rules=rules.number)
    group.apply(start)
    group.settle(CellSet("customer", "ada"), CellSet("stage", "done"), ContinuedAsNew({}))
    assert group.run().generation == 1
    return group


def indexed(group):
    """Return the checkpoints by which filters find the run."""
    return search.cells(group.state, group.run())


def test_they_stay_until_the_new_generation_has_set_its_own():
    """Those that it has not set by its first wait are dropped."""
    group = continued()
    assert indexed(group) == BOTH
    group.settle(CellSet("customer", "bob"), caught_up=True)
    assert indexed(group) == {"customer": pack("bob")}


@pytest.mark.parametrize("end", [ContinuedAsNew({}), RunEnded("completed", None)])
def test_they_do_not_outlive_a_generation_that_ends_by_itself(end):
    """Its code has run, and has not set them."""
    group = continued()
    group.settle(end)
    assert indexed(group) == {}


def test_a_run_that_is_stopped_in_between_keeps_them():
    """So a deletion by filter finds it."""
    terminated, cancelled = continued(), continued()
    terminated.apply(commands.Terminate("r", "why"))
    cancelled.apply(commands.Cancel("r", "why"))
    cancelled.settle(caught_up=True)
    cancelled.settle(RunEnded("cancelled", ["Cancelled", "why", {}]))
    assert [each.run().status for each in (terminated, cancelled)] == ["terminated", "cancelled"]
    assert indexed(terminated) == indexed(cancelled) == BOTH


def test_earlier_rules_drop_them_at_once():
    """Nodes of release 0.4 apply the same entry."""
    assert indexed(continued(RELEASE_0_4)) == {}
