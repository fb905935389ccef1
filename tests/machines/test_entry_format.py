"""`apply` is told the format of an entry from format 5 on, and infers it for earlier ones."""

import pytest

from raftoral.formats import NEWEST, OLDEST
from raftoral.machines import commands, entry_format
from raftoral.machines.base import Unreadable
from raftoral.machines.starts.retries import retried_on
from tests.machines.group import Group


@pytest.mark.parametrize("number", range(OLDEST, NEWEST + 1))
def test_only_entries_from_format_5_on_have_a_header(number):
    """Earlier releases could not read one."""
    command = commands.Resume("r").encode()
    entry = entry_format.header(number) + command
    assert (entry == command) == (number < 5)
    assert entry_format.split(entry) == (number if number >= 5 else entry_format.UNSTATED, command)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "wrap",
    [
        lambda data: data,
        lambda data: commands.Many([data]),
        lambda data: commands.By("ops", data),
        lambda data: commands.Delivered(2, 1, 1, data),
    ],
    ids=["alone", "many", "by", "delivered"],
)
@pytest.mark.parametrize(
    ("number", "flag", "recorded"), [(3, False, 0), (4, True, 1), (5, False, 1)]
)
def test_a_stated_format_needs_no_flag_in_the_command(number, flag, recorded, wrap):
    """A retry records its version from format 4 on."""
    group = Group(cluster_format=number)
    group.start()
    group.apply(commands.Terminate("r", "stuck"))
    group.apply(wrap(commands.RetryRun("r", 0, thorough=True, keeps_refusals=flag).encode()))
    assert group.run().generation == 1
    assert retried_on(group.state, group.run(), 0) == recorded


def test_an_entry_of_a_newer_format_stops_the_node():
    """Its command may be known, and still mean something else."""
    group = Group()
    before = [*group.state.scan(b"")]
    group.cluster_format = NEWEST + 1
    assert group.start()[0] == "refused"
    assert group.events == [Unreadable(f"a command of format {NEWEST + 1}")]
    assert [*group.state.scan(b"")] == before


@pytest.mark.parametrize("length", [1, 2])
def test_a_header_without_a_command_is_refused(length):
    """Damaged bytes stop no node."""
    group = Group()
    assert group.apply(entry_format.header(NEWEST)[:length])[:2] == ["refused", "usage"]
    assert group.events == []
