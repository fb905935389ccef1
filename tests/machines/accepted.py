"""The helpers of `test_accepted.py` that other tests use too."""

from raftoral.machines import commands


def join(zero, name):
    """Add a node, and return its id."""
    return zero.apply(commands.AddNode(name, name, f"{name}:1", ""))[1]
