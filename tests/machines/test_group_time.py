"""`SetTimeBack` in the state machines. tests/runtime/cluster/test_group_times.py has its effects on whole runs."""

from raftoral.codec import pack
from raftoral.ids import Index, Millis, NodeId
from raftoral.kv import MemoryKeyValue
from raftoral.machines import commands, group_time
from raftoral.machines.cluster.machine import Management
from raftoral.machines.context import CommandContext
from raftoral.machines.rebootstrap import reset_topology
from raftoral.machines.runs import owners, retention
from tests.machines.group import Group, R

RIGHT, AHEAD = Millis(1_000_000), 9_000_000


def set_back_group():
    """Return a group with the run `R`, which started before the time was set back."""
    group = Group(members=1)
    group.now = AHEAD
    group.start()
    assert group.apply(commands.SetTimeBack(RIGHT)) == ["ok", AHEAD - RIGHT]
    return group


def test_entries_in_flight_and_duplicates_do_not_move_the_time_again():
    """The leader stamped them before it applied the command."""
    group = set_back_group()
    assert group.apply(commands.SetTimeBack(RIGHT), at=AHEAD + 5_000) == ["ok", 0]
    assert group_time.now(group.state) == RIGHT + 5_000
    assert group.machine.clock(group.state) == AHEAD + 5_000


def test_a_restart_of_an_owner_is_dated_in_the_time_of_each_run():
    """Otherwise it would seem to precede the steps of old runs, or to follow those of new ones for good."""
    group = set_back_group()
    group.start("new")
    group.apply(commands.Publish(NodeId(1), "again"), at=AHEAD + 11)
    assert owners.owner_loss_times(group.state, group.run()) == (AHEAD + 10,)
    assert owners.owner_loss_times(group.state, group.run("new")) == (RIGHT + 10,)


def test_the_age_of_a_group_keeps_growing():
    """Retention is measured by it."""
    group = Group()
    group.now = AHEAD
    group.forget()
    before = retention.age(CommandContext(group.state, Index(0), Millis(AHEAD)))
    group.apply(commands.SetTimeBack(RIGHT))
    context = CommandContext(group.state, Index(0), Millis(RIGHT + 7), offset=AHEAD - RIGHT)
    assert retention.age(context) == before + 7


def test_a_fork_cannot_be_ahead_beyond_what_a_history_stores():
    """`apply` refuses it instead of raising."""
    group = set_back_group()
    fork = commands.Adopt("fork", R, 1, 0, "w", 1, "m", 0, [b""], ahead=2**62)
    assert group.apply(fork) == [
        "refused",
        "usage",
        "the time of a fork must be before the year 10000",
    ]


def test_a_restored_cluster_keeps_the_corrected_time():
    """Group 0 is otherwise rebuilt."""
    state, machine = MemoryKeyValue(), Management()
    for command in (commands.FormCluster("old", 1), commands.SetTimeBack(RIGHT)):
        assert machine.apply(Index(1), Millis(AHEAD), command.encode(), state)[0][0] == "ok"
    reset_topology(state, Index(2), "new", "a")
    assert group_time.now(state) == RIGHT


def test_a_delay_keeps_its_length_and_a_date_its_time():
    """Neither run starts early."""
    group = Group(members=1)
    group.now = AHEAD
    for run_id, time in (("span", {"delay": 60_000}), ("date", {"start_at": AHEAD + 60_000})):
        group.apply(commands.StartRun(run_id, "w", 1, "m", pack({}), 0, **time))
    group.apply(commands.SetTimeBack(RIGHT))

    def statuses_at(log_time):
        for run_id in ("span", "date"):
            group.apply(commands.RingAlarm(run_id, False), at=log_time)
        return [group.run(each).status for each in ("span", "date")]

    assert statuses_at(AHEAD + 59_000) == ["paused", "paused"]
    assert statuses_at(AHEAD + 61_000) == ["running", "paused"]
    assert statuses_at(2 * AHEAD - RIGHT + 61_000) == ["running", "running"]
