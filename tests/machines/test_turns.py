"""The messages by which a run regains its limits after a hold, when they race, repeat or are lost."""

import pytest

from raftoral.formats import NEWEST
from raftoral.machines import commands, rebootstrap, send_queue
from raftoral.machines.context import CommandContext
from raftoral.machines.runs import held_runs
from raftoral.machines.schedules.schedules import run_id_of
from tests.machines.group import Group, command_of
from tests.machines.scheduling import DAY, NINE, carry, fire, put

CHILD = "r/0/kid"
FIRST, SECOND = (run_id_of("nightly", NINE + day * DAY) for day in (0, 1))


def mark(group, run_id, *holder):
    """Set or lift a run's mark, as its owner does."""
    run = group.run(run_id)
    assert group.apply(commands.MarkHeld(run.id, run.epoch, run.length, [*holder])) == ["ok"]


def two_held_nights(cluster_format=NEWEST):
    """Return a group with a schedule whose two runs are held."""
    group = Group(cluster_format=cluster_format)
    put(group)
    for day, run_id in enumerate((FIRST, SECOND)):
        group.now = NINE + day * DAY
        fire(group)
        carry(group)
        mark(group, run_id, run_id)
        carry(group)
    return group


def statuses(group):
    """Return the statuses of the schedule's runs."""
    return [group.run(each).status for each in (FIRST, SECOND)]


@pytest.mark.parametrize(("cluster_format", "second"), [(6, "running"), (7, "paused")])
def test_runs_wait_for_turns_only_after_the_upgrade(cluster_format, second):
    """A node of release 0.7 could not apply those entries."""
    group = two_held_nights(cluster_format)
    for run_id in FIRST, SECOND:
        mark(group, run_id)
    assert {each.turn != "" for each in group.said()} == {cluster_format == 7}
    carry(group)
    assert statuses(group) == ["running", second]


def test_a_repeated_report_of_a_hold_frees_no_place():
    """A new leader delivers the messages again that its predecessor had not marked as done."""
    group = two_held_nights()
    mark(group, FIRST)
    mark(group, SECOND)
    carry(group)
    group.apply(commands.Terminate(SECOND, ""))
    carry(group)
    mark(group, FIRST, FIRST)
    mark(group, FIRST)
    pending = group.waiting()
    for number, message in [*pending.items(), *[*pending.items()][:1]]:
        group.apply(commands.Delivered(1, number, min(pending), command_of(message)))
    group.apply(commands.MessagesDone([*pending]))
    group.now += DAY
    fire(group)
    assert not any(isinstance(each, send_queue.Begin) for each in group.waiting().values())


def test_a_restore_asks_for_a_lost_turn_again():
    """The schedule's group may have been saved before the request reached it."""
    group = two_held_nights()
    mark(group, FIRST)
    mark(group, SECOND)
    group.apply(commands.MessagesDone([*group.waiting()]))
    rebootstrap.reconcile(CommandContext(group.state, group.index, group.now, format=NEWEST))
    carry(group)
    assert sorted(statuses(group)) == ["paused", "running"]


def test_a_parent_is_not_marked_once_its_child_has_continued():
    """Its owner saw the child held. The mark would return the permit under which the child works."""
    group = Group(cluster_format=NEWEST)
    group.start()
    group.ask()
    carry(group)
    mark(group, CHILD, CHILD)
    carry(group)
    mark(group, CHILD)
    assert held_runs.waits_for(group.run(CHILD)) == "parent"
    carry(group)
    mark(group, "r", CHILD)
    assert (group.run().held, group.run(CHILD).status) == ((), "running")
