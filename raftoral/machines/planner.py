"""Plan replica moves that spread the groups evenly over nodes and zones.

The functions are pure. Group 0's leader calls `next_move` and proposes the move that it returns. Invariants:

- Nothing moves while a node is leaving.
- Only a few groups change at a time.
- No move reduces the number of zones that a group spans, unless the group shrinks and has to lose one.
- Groups reach the cluster's number of replicas before anything moves for balance.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftoral.ids import NOBODY
from raftoral.machines import management
from raftoral.machines.commands import MoveMember

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from raftoral.ids import GroupId, NodeId
    from raftoral.kv import Reader

MOVES_MAX: Final = 4
"""How many groups may change their members at the same time."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The next move, or None, with a human-readable reason."""

    move: MoveMember | None
    why: str


def next_move(
    reader: Reader, heard: Collection[NodeId], up: Collection[NodeId] | None = None
) -> Plan:
    """Return the next move towards a balanced cluster.

    ``heard`` are the nodes that have responded recently. ``up`` are those that respond now; by default all of them.
    """
    up = heard if up is None else up
    if leaving := management.leaving(reader):
        return Plan(None, f"nothing moves while node {leaving[0]} leaves")
    meant = management.groups(reader)
    resting = [
        each for each in management.resting(reader) if management.incoming(reader, each) not in up
    ]
    changing = sorted(meant.keys() - {*resting})
    for group in changing:
        if (back := _taken_back(reader, group, meant[group], heard)) is not None:
            return back
    if len(changing) >= MOVES_MAX:
        return Plan(None, f"groups {_listed(changing)} are changing; others wait for them")
    board = _Board(reader, {group: meant[group] for group in resting}, places(reader, heard))
    found = board.resized(up) or board.without_silent() or board.more_zones() or board.more_even()
    return found or Plan(None, "the places are spread as evenly as they can be")


def places(reader: Reader, heard: Collection[NodeId]) -> Counter[NodeId]:
    """Return the number of replicas, possibly 0, on each node in ``heard`` that may vote."""
    found = Counter({node: 0 for node in management.may_vote(reader) if node in heard})
    for members in management.groups(reader).values():
        found.update(node for node in members if node in found)
    return found


def leaders(meant: Mapping[GroupId, Collection[NodeId]]) -> dict[GroupId, NodeId]:
    """Return the preferred leader of each group, spread as evenly as the memberships allow.

    The result depends only on the memberships, so a crash does not affect groups that the node is not in.
    """
    has = Counter(node for members in meant.values() for node in members)
    leads: Counter[NodeId] = Counter()
    chosen: dict[GroupId, NodeId] = {}

    def first(group: GroupId) -> NodeId:
        return min(meant[group], key=lambda node: (leads[node], has[node], node))

    for group in meant:
        if meant[group]:
            chosen[group] = first(group)
            leads[chosen[group]] += 1
    changed = True
    while changed:  # Each change narrows the gap between two nodes, so the loop terminates.
        changed = False
        for group, leader in chosen.items():
            if leads[leader] - leads[other := first(group)] > 1:
                leads[leader] -= 1
                leads[other] += 1
                chosen[group], changed = other, True
    return chosen


def _taken_back(
    reader: Reader, group: GroupId, members: Collection[NodeId], heard: Collection[NodeId]
) -> Plan | None:
    """Return a plan that reverts a move whose target node has stopped responding; None if there is none."""
    for silent in sorted({*members} - {*heard}):
        for before in management.moved_out(reader, group):
            if before in heard and management.may_enter(reader, group, before):
                why = f"node {silent} was to come into group {group} and does not answer"
                return Plan(MoveMember(group, silent, before), why)
    return None


class _Board:
    """Finds moves, given the stable groups and the number of replicas on each eligible node."""

    def __init__(
        self, reader: Reader, groups: dict[GroupId, list[NodeId]], load: Counter[NodeId]
    ) -> None:
        self._reader = reader
        self._groups = groups
        self._load = load
        self._zones = {node.id: node.zone for node in management.nodes(reader)}
        self._ranked = sorted(load, key=lambda node: (load[node], node))

    def resized(self, up: Collection[NodeId]) -> Plan | None:
        """Return a move that takes a group closer to the cluster's number of replicas."""
        for group, members in self._groups.items():
            why = f"it has {len(members)} of {management.replicas(self._reader)} replicas"
            if management.may_shrink(self._reader, members):
                # Remove an unresponsive member first: removing another could leave no spare voter.
                *_, out = max(
                    (each not in up, self._gain(group, each, NOBODY), self._load[each], each)
                    for each in members
                )
                return Plan(MoveMember(group, out, NOBODY), why)
            if management.may_grow(self._reader, members):
                fit = [
                    (-self._spread([*members, each]), self._load[each], each)
                    for each in self._ranked
                    if each in up and self._has_room(group, each)
                ]
                if fit:
                    return Plan(MoveMember(group, NOBODY, min(fit)[-1]), why)
        return None

    def without_silent(self) -> Plan | None:
        """Return a move that replaces a node that has not responded for a long time."""
        for group, members in self._groups.items():
            for out in members:
                fit = [into for into in self._ranked if self._fits(group, out, into)]
                if out not in self._load and fit:
                    into = max(fit, key=lambda each: self._gain(group, out, each))
                    why = f"node {out} is in group {group} and has not answered for long"
                    return Plan(MoveMember(group, out, into), why)
        return None

    def more_zones(self) -> Plan | None:
        """Return a move that spreads a group over one more zone."""
        count = len({self._zones[node] for node in self._ranked})
        for group, members in self._groups.items():
            if self._spread(members) >= min(count, len(members)):
                continue
            for into in self._ranked:
                for out in [node for node in reversed(self._ranked) if node in members]:
                    if self._fits(group, out, into) and self._gain(group, out, into) > 0:
                        why = (
                            f"group {group} is in {self._spread(members)} zones, and can be in more"
                        )
                        return Plan(MoveMember(group, out, into), why)
        return None

    def more_even(self) -> Plan | None:
        """Return a move from a node to one that has at least two fewer replicas."""
        load = self._load
        for into in self._ranked:
            for out in reversed(self._ranked):
                if load[out] - load[into] < 2:
                    break
                for group in self._groups:
                    if self._fits(group, out, into) and self._gain(group, out, into) >= 0:
                        why = f"node {out} has {load[out]} places, node {into} has {load[into]}"
                        return Plan(MoveMember(group, out, into), why)
        return None

    def _fits(self, group: GroupId, out: NodeId, into: NodeId) -> bool:
        return out in self._groups[group] and self._has_room(group, into)

    def _has_room(self, group: GroupId, into: NodeId) -> bool:
        return into not in self._groups[group] and management.may_enter(self._reader, group, into)

    def _gain(self, group: GroupId, out: NodeId, into: NodeId) -> int:
        """Return the number of zones that a group would gain by the move; negative for a loss."""
        members = self._groups[group]
        after = [into if node == out else node for node in members]
        return self._spread(after) - self._spread(members)

    def _spread(self, members: Collection[NodeId]) -> int:
        return len({self._zones[node] for node in members if node in self._zones})


def _listed(groups: Collection[GroupId]) -> str:
    return ", ".join(map(str, groups))
