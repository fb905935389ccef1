"""A run that moves to another version takes that version's searchable checkpoints and retention."""

from raftoral.codec import pack
from raftoral.ids import Index, Version
from raftoral.machines import commands
from raftoral.machines.records import runs, search
from raftoral.replay.history import CellSet, ContinuedAsNew, RunEnded
from tests.machines.group import Group, R

DAY = 86_400_000


def migrate(group, *settings):
    """Move the run to version 2."""
    run = group.run()
    command = commands.Migrate(R, run.epoch, run.chain, Version(2), "n", Index(0), *settings)
    assert group.apply(command) == ["ok", 2]


def started():
    """Return a group whose run is searched by `old`."""
    group = Group()
    group.apply(commands.StartRun(R, "w", Version(1), "m", pack({}), Index(0), search=["old"]))
    group.settle(CellSet("old", 1), CellSet("new", "a"), CellSet("new", "b"))
    return group


def test_the_index_follows_the_new_version():
    """Values from before the migration are indexed too."""
    group = started()
    migrate(group, ["new", "later"], DAY, DAY)
    assert search.cells(group.state, group.run()) == {"new": pack("b")}
    group.settle(CellSet("later", 3), CellSet("old", 2))
    assert search.cells(group.state, group.run()) == {"new": pack("b"), "later": pack(3)}
    migrate(group, [], DAY, DAY)
    assert not [key for key, _ in group.state.scan(b"") if b"later" in key]


def test_a_migration_of_an_earlier_release_keeps_the_settings():
    """Its command has no settings."""
    group = started()
    migrate(group)
    assert (group.run().search, group.run().retention) == (("old",), commands.RETENTION_MS)


def test_retention_follows_the_new_version_but_an_id_is_never_released_earlier():
    """Whoever started the run relies on the reservation of its id."""
    group = started()
    migrate(group, [], 90 * DAY, 100 * DAY)
    assert (group.run().retention, group.run().id_retention) == (90 * DAY, 100 * DAY)
    migrate(group, [], DAY, DAY)
    assert (group.run().retention, group.run().id_retention) == (DAY, 100 * DAY)


def test_a_run_with_a_shorter_retention_still_outlives_its_earlier_generations():
    """Their expiry was fixed when they ended."""
    group = started()
    group.settle(ContinuedAsNew({}))
    migrate(group, [], 1, 1)
    group.settle(RunEnded("completed", None))
    assert [generation for _, generation, _ in runs.expiring_histories(group.state)] == [0, 1]
    assert group.forget() == ["r"]
