"""The helpers of `test_health.py` that other tests use too."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftoral.ids import Millis
from raftoral.interface.views import GroupView, NodeView

DAY = 86_400_000

NOW = Millis(1_000 * DAY)


def node(number: int, **facts: Any) -> NodeView:
    """Return a healthy node."""
    name, at = "abcde"[number - 1], f"127.0.0.1:{7399 + number}"
    return replace(NodeView(number, name, at, "", True, number == 1, "voter", [0, 1]), **facts)


def group(number: int, *members: int, **facts: Any) -> GroupView:
    """Return a group at rest."""
    return replace(GroupView(number, [*members], [], 1, 1, 1, 1, member=True), **facts)


THREE = [node(1), node(2), node(3)]

GROUPS = [group(0, 1, 2, 3), group(1, 1, 2, 3)]
