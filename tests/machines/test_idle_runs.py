"""A run keeps its idle mark until something happens to it. `Group` checks the index after every command."""

import pytest

from raftoral.codec import pack
from raftoral.machines import commands
from raftoral.replay.history import ActivityEnded, ContinuedAsNew, RunEnded
from tests.machines.group import Group

WAKING = {
    "signal": lambda group: group.signal("go", "s-1"),
    "update": lambda group: group.apply(commands.Update("r", "add", "u-1", pack(1))),
    "step": lambda group: group.settle(ActivityEnded("a", b"call", True, 1, 1)),
    "cancel": lambda group: group.apply(commands.Cancel("r", "why")),
    "pause": lambda group: group.apply(commands.Pause("r", "why")),
    "terminate": lambda group: group.apply(commands.Terminate("r", "why")),
    "end": lambda group: group.settle(RunEnded("completed", 1)),
    "continue": lambda group: group.settle(ContinuedAsNew({"x": 2})),
}


def marked():
    """Return a group whose run is idle until time 5,000."""
    group = Group()
    group.start()
    assert group.apply(commands.MarkIdle(["r", "unknown"], [1, 1], [5_000, 5_000])) == ["ok"]
    assert group.run().idle_until == 5_000
    return group


@pytest.mark.parametrize("what", WAKING)
def test_an_event_or_a_message_clears_the_mark(what):
    """The next owner must not put such a run behind the idle ones."""
    group = marked()
    assert WAKING[what](group)[0] == "ok"
    assert not group.run().idle_until


def test_the_mark_moves_to_the_next_owner():
    """That is when it is needed."""
    group = marked()
    owner = group.run().owner
    group.apply(commands.TakeOver(owner, [1, 2, 3], 10))
    assert group.run().owner != owner
    assert group.run().idle_until == 5_000


def test_a_late_or_malformed_mark_changes_nothing():
    """The run has gone on since its owner evicted it."""
    group = marked()
    WAKING["step"](group)
    group.apply(commands.MarkIdle(["r"], [1], [9_000]))
    assert group.apply(commands.MarkIdle(["r"], [2], []))[:2] == ["refused", "usage"]
    assert not group.run().idle_until
