"""An id in two groups whose states were saved at different times."""

from itertools import count, product

import pytest

from raftoral.machines import commands, keyspace, reused_ids
from raftoral.machines.placement import chains, slot_of
from raftoral.machines.records import generation_counters, heirs, purged_runs
from raftoral.replay.history import RunEnded
from tests.machines.checks import check_indexes
from tests.machines.group import FAILED, Group

COUNTS = (1, 2)
MOVED = (each for each in map(str, count()) if chains(COUNTS)[slot_of(each)] == (1, 2))
REUSED, OTHER = next(MOVED), next(MOVED)


def parent(group):
    """A live run that has one child to start, and one to close."""
    group.start(REUSED)
    group.ask("closed", REUSED)
    group.apply(commands.MessagesDone([*group.waiting()]))
    group.settle(RunEnded("failed", FAILED), run_id=REUSED)
    again = commands.StartRun(REUSED, "w", 1, "m", b"\x80", 0, commands.RETRY_FAILED)
    assert group.apply(again)[1] == "started"
    group.ask("kid", REUSED)
    assert len(group.waiting()) == 2


def ended(group):
    """A run that waits for its purge."""
    group.start(REUSED)
    group.settle(RunEnded("completed", 1), run_id=REUSED)


def tombstone(group):
    """A reserved id."""
    ended(other := Group())
    purged_runs.add_tombstone(group.state, other.run(REUSED), deleted=True)


def counter(group):
    """The id of a purged run that may have descendants."""
    generation_counters._put(group.state, REUSED, generation_counters._Counter(3, 10**12))


@pytest.mark.parametrize(
    ("earlier", "later"), [*product([parent, ended, tombstone, counter], repeat=2)]
)
def test_only_the_later_group_keeps_the_id(earlier, later):
    """The earlier one sends nothing more for its run, and keeps its other runs."""
    old, new = Group(), Group()
    earlier(old)
    later(new)
    old.start(OTHER)
    old.ask("kid", OTHER)
    kept = [*new.state.scan(b"")]
    reported = reused_ids.keep_latest(COUNTS, {1: old.state, 2: new.state})
    assert reported == ([] if earlier is later is tombstone else [(REUSED, 1, 2)])
    assert [*new.state.scan(b"")] == kept
    assert not heirs.holds(old.state, REUSED)
    assert not [*old.state.scan(keyspace.run_prefix(REUSED))]
    assert [each.run_id for each in old.waiting().values()] == [f"{OTHER}/0/kid"]
    check_indexes(old.state)
    assert old.forget() == []
