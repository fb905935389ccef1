"""Failed runs are counted by their causes."""

from dataclasses import make_dataclass

from raftoral import Compute
from raftoral.machines import commands
from raftoral.machines.records import counters
from raftoral.replay.calls.packing import call_bytes
from raftoral.replay.history import ActivityEnded, RunEnded
from tests.machines.group import Group


def test_a_failed_step_may_have_an_argument_with_a_default_value():
    """The activity's name then has a tag in the recorded call."""
    group, failure = Group(), ["Declined", "", {}]
    group.apply(commands.CountRuns(100))
    group.start()
    call = call_bytes(Compute("pay", "charge", make_dataclass("Card", [("tries", int, 0)])()))
    events = ActivityEnded("pay", call, False, failure, 1), RunEnded("failed", failure)
    assert group.settle(*events)[0] == "ok"
    ((cause, count),) = counters.causes(group.state)
    assert (cause.step, cause.detail, count) == ("charge", "Declined", 1)
