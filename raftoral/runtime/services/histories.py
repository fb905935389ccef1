"""The earlier import path of `Steps`, which `follow` yields."""

from raftoral.interface.views import Steps

__all__ = ["Steps"]
