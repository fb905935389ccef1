"""The earlier module of `Page`. Pickles that earlier releases wrote name it."""

from raftoral.interface.pagination import Page

__all__ = ["Page"]
