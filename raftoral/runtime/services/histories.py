"""The earlier import path of `Steps`, which `follow` yields."""

from raftoral.runtime.views import Steps

__all__ = ["Steps"]
