"""Keeping a node out of every group, for tests of the calls that a non-member forwards."""

from unittest.mock import patch

from raftoral.machines.cluster import planner


def without_seats():
    """Return a context manager, or decorator, under which the nodes of this process plan no seats."""
    return patch.object(planner._SeatFinder, "next_change", lambda *_: None)
