"""Which node gets which place next, so that groups are spread evenly over nodes and zones.

Pure: group 0's leader asks it and proposes the one move that it names. The rules it keeps: nothing moves
while a node leaves; few groups change at a time; no move lowers the number of zones that a group is in,
unless the group shrinks and has to lose one. Groups get the cluster's number of replicas before anything moves for balance.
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
"""How many groups change their members at once."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The next move, or None, and the reason in words."""

    move: MoveMember | None
    why: str


def next_move(
    reader: Reader, heard: Collection[NodeId], up: Collection[NodeId] | None = None
) -> Plan:
    """Return the next step towards equal places, given the nodes that were ``heard`` lately.

    ``up`` are those of them that respond now; by default all.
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
    """Return how many places each node has that may vote and was ``heard`` lately; 0 included."""
    found = Counter({node: 0 for node in management.may_vote(reader) if node in heard})
    for members in management.groups(reader).values():
        found.update(node for node in members if node in found)
    return found


def leaders(meant: Mapping[GroupId, Collection[NodeId]]) -> dict[GroupId, NodeId]:
    """Return which member is to lead each group: as evenly as the members allow.

    It depends on the members alone, so a crash changes nothing for groups that it does not touch.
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
    while changed:  # Each turn brings two nodes nearer to each other, so it ends.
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
    """Return the way back from a move to a node that has been silent since."""
    for silent in sorted({*members} - {*heard}):
        for before in management.moved_out(reader, group):
            if before in heard and management.may_enter(reader, group, before):
                why = f"node {silent} was to come into group {group} and does not answer"
                return Plan(MoveMember(group, silent, before), why)
    return None


class _Board:
    """The groups at rest, and the places of all nodes that can have some."""

    def __init__(
        self, reader: Reader, groups: dict[GroupId, list[NodeId]], load: Counter[NodeId]
    ) -> None:
        self._reader = reader
        self._groups = groups
        self._load = load
        self._zones = {node.id: node.zone for node in management.nodes(reader)}
        self._ranked = sorted(load, key=lambda node: (load[node], node))

    def resized(self, up: Collection[NodeId]) -> Plan | None:
        """Return a move that brings a group nearer to the cluster's number of replicas."""
        for group, members in self._groups.items():
            why = f"it has {len(members)} of {management.replicas(self._reader)} replicas"
            if management.may_shrink(self._reader, members):
                # A silent member first: dropping another one could leave the group without a spare voter.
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
        """Return a move that replaces a node that has been silent for long."""
        for group, members in self._groups.items():
            for out in members:
                fit = [into for into in self._ranked if self._fits(group, out, into)]
                if out not in self._load and fit:
                    into = max(fit, key=lambda each: self._gain(group, out, each))
                    why = f"node {out} is in group {group} and has not answered for long"
                    return Plan(MoveMember(group, out, into), why)
        return None

    def more_zones(self) -> Plan | None:
        """Return a move that brings a group into one more zone."""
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
        """Return a move from a node with many places to one with two fewer or less."""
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
        """Return by how many zones a group would be in more."""
        members = self._groups[group]
        after = [into if node == out else node for node in members]
        return self._spread(after) - self._spread(members)

    def _spread(self, members: Collection[NodeId]) -> int:
        return len({self._zones[node] for node in members if node in self._zones})


def _listed(groups: Collection[GroupId]) -> str:
    return ", ".join(map(str, groups))
