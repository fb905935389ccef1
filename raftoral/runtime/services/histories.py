"""The earlier import path of `Steps`, which `follow` yields."""

from raftoral.runtime.history.histories import Steps

__all__ = ["Steps"]
