"""The rule of placement for every group: a majority of its voters remains after the loss of any one zone.

A *zone* is a set of nodes that may fail together, such as a rack. A Raft group with voters in the zones a, a and b
survives the loss of any one node, but not that of zone a. So a zone may have only one of three voters, or two of five.

The functions take the zone of each node. Nodes without a zone have the empty one, and so count as one zone.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from raftoral.ids import NodeId


def limit(size: int) -> int:
    """Return how many of a group's ``size`` voters may be in one zone: fewer than half."""
    return max(0, size - 1) // 2


def critical(voters: Collection[str]) -> list[str]:
    """Return the zones without which a group has no majority."""
    return sorted(zone for zone, count in Counter(voters).items() if count > limit(len(voters)))


def capacity(nodes: Iterable[str], size: int) -> int:
    """Return how many of the nodes are within their zones' limits, for a group of ``size`` voters."""
    return sum(min(count, limit(size)) for count in Counter(nodes).values())


def spread(voters: Collection[str], size: int) -> int:
    """Score the voters of a group: one for each zone, and one for each voter within the limit for ``size``.

    For a ``size`` of 3, the zones a, a, b score 2 + 2, and a, b, c score 3 + 3. Replacing one voter never raises one of
    the two terms and lowers the other, so their sum is enough to compare. With a ``size`` of 0, only the zones count.
    """
    return len({*voters}) + capacity(voters, size)


def choose(nodes: Mapping[NodeId, str], size: int) -> list[NodeId]:
    """Return the first ``size`` nodes that are within their zones' limits; none if there are too few."""
    seen: Counter[str] = Counter()
    chosen = []
    for node, zone in nodes.items():
        seen[zone] += 1
        if seen[zone] <= limit(size):
            chosen.append(node)
    return chosen[:size] if len(chosen) >= size else []
