"""The records of bars that have yet to be written."""

from raftoral.machines import commands
from raftoral.machines.runs import pending_bars
from tests.machines.group import Group


def test_a_record_belongs_to_one_generation_and_outlives_the_runs_end():
    """Repeated commands change nothing."""
    group = Group()
    group.start()
    for run_id, generation, keys in [("r", 0, 0), ("r", 0, 7), ("r", 1, 0), ("unknown", 0, 0)]:
        assert group.apply(commands.AddPendingBar(run_id, generation, "pay", keys)) == ["ok"]
    run = group.run()
    group.apply(commands.Terminate("r", "stop"))
    assert [record for _, record in pending_bars.scan(group.state)] == [(run, "pay", 0)]
    for _ in range(2):
        assert group.apply(commands.RemovePendingBar("r", 0, "pay")) == ["ok"]
    assert not [*pending_bars.scan(group.state)]
