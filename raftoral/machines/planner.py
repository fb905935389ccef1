"""Plan replica moves that spread the groups evenly over nodes and zones.

The functions are pure. The leader of group 0, which manages the cluster, calls `next_move` and proposes the move
that it returns. A group is *stable* if it has the members that were planned for it. Invariants:

- Nothing moves while a node is leaving.
- Only a few groups change at a time.
- No move reduces the number of zones that a group spans, unless the group shrinks and has to lose one.
- Groups reach the cluster's number of replicas before anything moves for balance.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftoral.ids import NO_NODE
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
    reader: Reader, responsive: Collection[NodeId], up: Collection[NodeId] | None = None
) -> Plan:
    """Return the next move towards a balanced cluster.

    ``responsive`` are the nodes that have responded recently. ``up`` are those that respond now; by default
    all of them.
    """
    up = responsive if up is None else up
    if leaving := management.leaving_nodes(reader):
        return Plan(None, f"nothing moves while node {leaving[0]} leaves")
    targets = management.groups(reader)
    stable = [
        group_id
        for group_id in management.stable_groups(reader)
        if management.incoming_node(reader, group_id) not in up
    ]
    changing = sorted(targets.keys() - {*stable})
    for group in changing:
        if (revert := _revert_move(reader, group, targets[group], responsive)) is not None:
            return revert
    if len(changing) >= MOVES_MAX:
        return Plan(None, f"groups {_comma_separated(changing)} are changing; others wait for them")
    finder = _MoveFinder(
        reader, {group: targets[group] for group in stable}, replica_counts(reader, responsive)
    )
    plan = (
        finder.resize(up)
        or finder.replace_unresponsive()
        or finder.spread_zones()
        or finder.balance()
    )
    return plan or Plan(None, "the replicas are spread as evenly as possible")


def replica_counts(reader: Reader, responsive: Collection[NodeId]) -> Counter[NodeId]:
    """Return the number of replicas, possibly 0, on each node in ``responsive`` that may vote."""
    counts = Counter({node: 0 for node in management.may_vote(reader) if node in responsive})
    for members in management.groups(reader).values():
        counts.update(node for node in members if node in counts)
    return counts


def leaders(targets: Mapping[GroupId, Collection[NodeId]]) -> dict[GroupId, NodeId]:
    """Return the preferred leader of each group, spread as evenly as the memberships allow.

    The result depends only on the memberships, so a crash does not affect groups that the node is not in.
    """
    replicas = Counter(node for members in targets.values() for node in members)
    leads: Counter[NodeId] = Counter()
    chosen: dict[GroupId, NodeId] = {}

    def least_loaded(group: GroupId) -> NodeId:
        return min(targets[group], key=lambda node: (leads[node], replicas[node], node))

    for group in targets:
        if targets[group]:
            chosen[group] = least_loaded(group)
            leads[chosen[group]] += 1
    changed = True
    while changed:  # Each change narrows the gap between two nodes, so the loop terminates.
        changed = False
        for group, leader in chosen.items():
            if leads[leader] - leads[other := least_loaded(group)] > 1:
                leads[leader] -= 1
                leads[other] += 1
                chosen[group], changed = other, True
    return chosen


def _revert_move(
    reader: Reader, group: GroupId, members: Collection[NodeId], responsive: Collection[NodeId]
) -> Plan | None:
    """Return a plan that reverts a move whose target node has stopped responding; None if there is none."""
    for unresponsive in sorted({*members} - {*responsive}):
        for before in management.moved_out_nodes(reader, group):
            if before in responsive and management.may_enter(reader, group, before):
                why = f"node {unresponsive} was being added to group {group} and does not respond"
                return Plan(MoveMember(group, unresponsive, before), why)
    return None


class _MoveFinder:
    """Finds moves, given the stable groups and the number of replicas on each eligible node.

    A move takes a group's replica from node ``out`` to node ``into``.
    """

    def __init__(
        self, reader: Reader, groups: dict[GroupId, list[NodeId]], load: Counter[NodeId]
    ) -> None:
        self._reader = reader
        self._groups = groups
        self._load = load
        self._zones = {node.id: node.zone for node in management.nodes(reader)}
        self._ranked = sorted(load, key=lambda node: (load[node], node))

    def resize(self, up: Collection[NodeId]) -> Plan | None:
        """Return a move that takes a group closer to the cluster's number of replicas."""
        for group, members in self._groups.items():
            why = f"it has {len(members)} of {management.replicas(self._reader)} replicas"
            if management.may_shrink(self._reader, members):
                # Remove an unresponsive member first: removing another could leave no spare voter.
                *_, out = max(
                    (node not in up, self._zone_gain(group, node, NO_NODE), self._load[node], node)
                    for node in members
                )
                return Plan(MoveMember(group, out, NO_NODE), why)
            if management.may_grow(self._reader, members):
                candidates = [
                    (-self._zone_count([*members, node]), self._load[node], node)
                    for node in self._ranked
                    if node in up and self._can_add(group, node)
                ]
                if candidates:
                    return Plan(MoveMember(group, NO_NODE, min(candidates)[-1]), why)
        return None

    def replace_unresponsive(self) -> Plan | None:
        """Return a move that replaces a node that has not responded for a long time."""
        for group, members in self._groups.items():
            for out in members:
                candidates = [into for into in self._ranked if self._can_move(group, out, into)]
                if out not in self._load and candidates:
                    into = max(candidates, key=lambda each: self._zone_gain(group, out, each))
                    why = f"node {out} is in group {group} and has not responded for a long time"
                    return Plan(MoveMember(group, out, into), why)
        return None

    def spread_zones(self) -> Plan | None:
        """Return a move that spreads a group over one more zone."""
        count = len({self._zones[node] for node in self._ranked})
        for group, members in self._groups.items():
            if self._zone_count(members) >= min(count, len(members)):
                continue
            for into in self._ranked:
                for out in [node for node in reversed(self._ranked) if node in members]:
                    if self._can_move(group, out, into) and self._zone_gain(group, out, into) > 0:
                        why = f"group {group} spans {self._zone_count(members)} zones and could span more"
                        return Plan(MoveMember(group, out, into), why)
        return None

    def balance(self) -> Plan | None:
        """Return a move from a node to one that has at least two fewer replicas."""
        load = self._load
        for into in self._ranked:
            for out in reversed(self._ranked):
                if load[out] - load[into] < 2:
                    break
                for group in self._groups:
                    if self._can_move(group, out, into) and self._zone_gain(group, out, into) >= 0:
                        why = f"node {out} has {load[out]} replicas, node {into} has {load[into]}"
                        return Plan(MoveMember(group, out, into), why)
        return None

    def _can_move(self, group: GroupId, out: NodeId, into: NodeId) -> bool:
        return out in self._groups[group] and self._can_add(group, into)

    def _can_add(self, group: GroupId, into: NodeId) -> bool:
        return into not in self._groups[group] and management.may_enter(self._reader, group, into)

    def _zone_gain(self, group: GroupId, out: NodeId, into: NodeId) -> int:
        """Return the number of zones that a group would gain by the move; negative for a loss."""
        members = self._groups[group]
        after = [into if node == out else node for node in members]
        return self._zone_count(after) - self._zone_count(members)

    def _zone_count(self, members: Collection[NodeId]) -> int:
        return len({self._zones[node] for node in members if node in self._zones})


def _comma_separated(groups: Collection[GroupId]) -> str:
    return ", ".join(map(str, groups))
