"""Which receipts a restored cluster covers."""

import pytest

from raftoral.machines.placement import slot_of
from raftoral.runtime.transactions.lost_rows import Restores
from raftoral.transactions import outbox, relay

IDS = {1 + slot_of(each) % 2: each for each in "abcdefgh"}
"""An id of each founding group."""

RESTORES = Restores([{"a": 500, "b": 800}, {"a": 600, "b": 900}, {"b": 300}, {}], 2, 100)
"""Cluster `a` was restored as `b`, which added group 3 with a slow clock. This one comes from `b`, and added 4."""


@pytest.mark.parametrize(
    ("receiver", "founding", "lost_from"),
    [
        ("a", 1, 500),  # The form that release 0.5 writes.
        ("a", 2, 600),
        ("b", 2, 900),
        ("b/3", 1, 300),
        ("a/3", 1, 0),
        ("b/4", 2, 0),
        ("b/9", 2, 0),
        ("other", 1, 800),
        ("other/3", 1, 100),
        ("other/9", 1, 100),
    ],
)
def test_a_receipt_is_compared_with_the_clock_that_it_was_read_from(receiver, founding, lost_from):
    """A group that the backup lacked has lost all its rows, unless its cluster is older than all ancestors."""
    lacks = [RESTORES.lacks(receiver, IDS[founding], at) for at in (lost_from - 1, lost_from)]
    assert lacks == [False, True]
    assert RESTORES.first_loss(receiver) <= lost_from


def test_the_rows_of_an_id_that_has_moved_keep_their_order():
    """Each later group has a slower clock."""
    receipts = [("a", 8), ("a", 9), ("a/3", 5), ("a/10", 2), (None, None)]
    rows = [outbox.Entry(0, "signal", "r", at, "", 0, receiver, "") for receiver, at in receipts]
    assert sorted(rows[3:] + rows[1:3] + rows[:1], key=relay._earlier_delivery) == rows
