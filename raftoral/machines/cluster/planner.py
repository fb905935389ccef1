"""Plan replica moves that spread the groups evenly over nodes and zones, and seats for the remaining nodes.

Three nodes have 12 groups, so each has 12 replicas. A fourth node joins, and has none: the groups are full. The planner
moves 9 replicas to it, one `MoveMember` at a time, until each node has 9. In a cluster of 40 nodes, the 36 replicas do
not reach every node. Each of the other four gets a *seat*: it joins one group without a vote, and so can *own*
(execute) runs without changing a quorum. A node's *share* is the fraction of all new runs that it owns (`shares`).

The functions are pure. The leader of group 0, which manages the cluster, calls `next_move` and proposes the move
that it returns. A group's *target* members are those that were planned for it, and it is *stable* once it has them. A
*learner* is a member without a vote. The module also picks each group's preferred leader (`leaders`), and predicts the
nodes' shares (`expected_shares`).

Invariants:

- Nothing moves while a node is leaving, except away from a new member that went down before it could vote
  (`replace_stalled`).
- Nothing moves to a node that is down.
- Only a few groups change at a time.
- A *zone* is a set of nodes that may fail together. No move worsens a group's spread over the zones, unless it shrinks
  or replaces a lost member.
- Groups reach the cluster's number of replicas before anything moves for balance.
- A node gets a seat only if there is no replica for it.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftoral.formats import supports
from raftoral.ids import NO_NODE
from raftoral.machines.cluster import management, shares, zones
from raftoral.machines.commands import MoveMember, Seat

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from raftoral.ids import GroupId, NodeId
    from raftoral.kv import Reader

MOVES_MAX: Final = 4
"""How many groups may change their members at the same time."""

SHARE_TOLERANCE: Final = 0.35
"""By what fraction a node's share of the new runs may differ from an even one before a replica moves."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The next move, or None, with a human-readable reason."""

    move: MoveMember | Seat | None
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
    # `incoming_node` is the node that a group is growing by, until it has caught up, and otherwise `NO_NODE`. While
    # that node is up, the group counts as changing. If it is down, the group must be free to change again.
    stable = [
        group_id
        for group_id in management.stable_groups(reader)
        if management.incoming_node(reader, group_id) not in up
    ]
    changing = sorted(targets.keys() - {*stable})
    for group in changing:
        if (revert := _revert_move(reader, group, targets[group], responsive, up)) is not None:
            return revert
    if len(changing) >= MOVES_MAX:
        return Plan(None, f"{_subject('group', changing)} changing; others wait for them")
    load = replica_counts(reader, responsive)
    finder = _MoveFinder(reader, {group: targets[group] for group in stable}, load, up)
    # In order of urgency: the first kind of move that is possible wins.
    plan = (
        finder.resize()
        or finder.replace_unresponsive()
        or finder.spread_zones()
        or finder.balance()
        or finder.even_out_shares()
        or _SeatFinder(reader, stable, load).next_change(up)
    )
    return plan or Plan(None, _why_nothing_moves(changing, sorted(load.keys() - {*up})))


def _why_nothing_moves(changing: list[GroupId], down: list[NodeId]) -> str:
    if changing:
        return f"nothing else moves while {_subject('group', changing)} changing"
    even = "the replicas are spread as evenly as possible"
    return f"{even} while {_subject('node', down)} down" if down else even


def replace_stalled(
    reader: Reader, group: GroupId, stalled: NodeId, up: Collection[NodeId]
) -> MoveMember | None:
    """Return a move that replaces a target voter that went down before its promotion; None if no node can.

    Only the group knows that the node has no vote yet, so its leader calls this.
    """
    members = management.groups(reader)[group]
    # The group is still in the middle of a move, so only reverting that move is allowed.
    if group not in management.stable_groups(reader):
        revert = _former_member(reader, group, up)
        return MoveMember(group, stalled, revert) if revert else None
    finder = _MoveFinder(reader, {group: members}, replica_counts(reader, up), up)
    return finder.replacement(group, stalled)


def replica_counts(reader: Reader, responsive: Collection[NodeId]) -> Counter[NodeId]:
    """Return the number of replicas, possibly 0, on each node in ``responsive`` that may vote."""
    counts = Counter({node: 0 for node in management.may_vote(reader) if node in responsive})
    for members in management.groups(reader).values():
        counts.update(node for node in members if node in counts)
    return counts


def leaders(
    targets: Mapping[GroupId, Collection[NodeId]], storage_only: Collection[NodeId] = ()
) -> dict[GroupId, NodeId]:
    """Return the preferred leader of each group, spread as evenly as the memberships allow.

    A ``storage_only`` node has no application, and is not chosen. The result depends only on the memberships, so a
    crash does not affect groups that the node is not in.
    """
    targets = {group: {*members}.difference(storage_only) for group, members in targets.items()}
    replicas = Counter(node for members in targets.values() for node in members)
    leads: Counter[NodeId] = Counter()
    chosen: dict[GroupId, NodeId] = {}

    def least_loaded(group: GroupId) -> NodeId:
        return min(targets[group], key=lambda node: (leads[node], replicas[node], node))

    # Choose greedily, and then pass leaderships on until no member has two fewer than its group's leader.
    for group in targets:
        if targets[group]:
            chosen[group] = least_loaded(group)
            leads[chosen[group]] += 1
    changed = True
    while changed:  # Each change narrows the gap between two nodes, so the loop terminates.
        changed = False
        for group, leader in chosen.items():
            other = least_loaded(group)
            if leads[leader] - leads[other] > 1:
                leads[leader] -= 1
                leads[other] += 1
                chosen[group], changed = other, True
    return chosen


def expected_shares(
    reader: Reader, up: Collection[NodeId], storage_only: Collection[NodeId] = ()
) -> dict[NodeId, float]:
    """Return each node's fraction of all new runs, once the groups have their target members and leaders.

    Nodes that are ``storage_only``, or not ``up``, own none.
    """
    up = {*up}.difference(storage_only)
    members = management.target_members(reader)
    # `planned` is empty if there are no more nodes than groups. Every node can then lead a group, and the leaders own
    # the new runs.
    weights = shares.planned(reader) or _leaders_shares(reader, up, storage_only)
    return shares.by_node(
        {
            group: shares.normalized({n: w for n, w in weights[group].items() if n in up})
            for group in members
        }
    )


def _leaders_shares(
    reader: Reader, up: Collection[NodeId], storage_only: Collection[NodeId]
) -> shares.Shares:
    """Return the shares where leaders own new runs: each learner has an even share, and the leader has the rest."""
    targets, learners = management.groups(reader), management.learners(reader)
    preferred = leaders(targets, storage_only)
    found: shares.Shares = {}
    for group, voters in targets.items():
        living = [node for node in voters if node in up]
        leading = [preferred[group]] if preferred.get(group) in living else living
        # These are weights. With three voters and one learner, the learner gets 1 and the leader 3. If the preferred
        # leader is down, any living voter may lead, so they divide the 3.
        found[group] = dict.fromkeys(learners.get(group, ()), 1.0)
        found[group] |= {node: len(voters) / len(leading) for node in leading}
    return found


def _revert_move(
    reader: Reader,
    group: GroupId,
    members: Collection[NodeId],
    responsive: Collection[NodeId],
    up: Collection[NodeId],
) -> Plan | None:
    """Return a plan that reverts a move whose new node has stopped responding; None if there is none.

    Suppose that a replica is moving from node 1 to node 4, and node 4 goes silent. If node 1 is up and still a member,
    the plan moves the replica back to it.
    """
    for unresponsive in sorted({*members} - {*responsive}):
        if before := _former_member(reader, group, up):
            why = f"node {unresponsive} was being added to group {group} and does not respond"
            return Plan(MoveMember(group, unresponsive, before), why)
    return None


def _former_member(reader: Reader, group: GroupId, up: Collection[NodeId]) -> NodeId:
    """Return a node that is moving out of a group and could stay instead; `NO_NODE` if there is none."""
    for node in management.moved_out_nodes(reader, group):
        is_eligible = node in up and node in management.may_vote(reader)
        # `may_enter` is false once the group has dropped the node, which may then be deleting its data.
        if is_eligible and management.may_enter(reader, group, node):
            return node
    return NO_NODE


class _MoveFinder:
    """Finds moves, given the stable groups and the number of replicas on each eligible node.

    A move takes a group's replica from node ``out`` to node ``into``, which must be ``up``.
    """

    def __init__(
        self,
        reader: Reader,
        groups: dict[GroupId, list[NodeId]],
        load: Counter[NodeId],
        up: Collection[NodeId],
    ) -> None:
        self._reader = reader
        self._up = {*up}
        self._groups = groups
        """The voters of each stable group. Other groups are not changed."""
        self._load = load
        """The number of replicas on each node that may vote and has responded recently."""
        self._zones = management.zones_of(reader)
        size = management.replicas(reader)
        # The *zone rule* is that a group keeps its majority after the loss of any one zone. Of five voters, a zone may
        # then have two. `capacity` is how many voters the zones can hold under that limit.
        has_enough_zones = zones.capacity(self._zones_of(load), size) >= size
        has_zone_rule = has_enough_zones and management.follows_zone_rule(reader)
        self._zone_rule_size = size if has_zone_rule else 0
        """The size of a group, from which the limit for each zone follows; 0 if the zone rule does not apply."""
        self._emptiest_first = sorted(load, key=lambda node: (load[node], node))
        self._seats = {*management.seats(reader)}
        """The ``(group, node)`` of every seat."""

    def resize(self) -> Plan | None:
        """Return a move that takes a group closer to the cluster's number of replicas."""
        up = self._up
        for group, members in self._groups.items():
            why = f"it has {len(members)} of {management.replicas(self._reader)} replicas"
            if management.may_shrink(self._reader, members):
                # Choose the member to remove. One that is down goes first, since removing a live one could leave no
                # spare voter. Then prefer the best spread over the zones, then the fullest node, then the highest id.
                *_, out = max(
                    (node not in up, self._zone_gain(group, node, NO_NODE), self._load[node], node)
                    for node in members
                )
                return Plan(MoveMember(group, out, NO_NODE), why)
            if management.may_grow(self._reader, members) and (free := self._candidates(group)):
                into = max(free, key=lambda node: self._spread([*members, node]))
                return Plan(MoveMember(group, NO_NODE, into), why)
        return None

    def replace_unresponsive(self) -> Plan | None:
        """Return a move that replaces a node that has not responded for a long time."""
        for group, members in self._groups.items():
            for out in members:
                # `_load` has only the nodes that have responded recently.
                if out not in self._load and (move := self.replacement(group, out)):
                    why = f"node {out} is in group {group} and has not responded for a long time"
                    return Plan(move, why)
        return None

    def replacement(self, group: GroupId, out: NodeId) -> MoveMember | None:
        """Return the best move of a group's replica away from ``out``, if any node can take it."""
        candidates = self._candidates(group)
        into = max(candidates, key=lambda each: self._zone_gain(group, out, each), default=NO_NODE)
        return MoveMember(group, out, into) if into else None

    def spread_zones(self) -> Plan | None:
        """Return a move that spreads a group over one more zone, or takes a voter from a zone with too many."""
        zone_count = len({self._zones[node] for node in self._emptiest_first})
        for group, members in self._groups.items():
            used = self._zones_of(members)
            if len({*used}) < min(zone_count, len(members)):
                why = f"group {group} spans {len({*used})} zones and could span more"
            # `critical` returns the zones without which the group has no majority.
            elif self._zone_rule_size and zones.critical(used):
                why = f"group {group} would lose its majority with one zone"
            else:
                continue
            for into in self._candidates(group):
                for out in [node for node in reversed(self._emptiest_first) if node in members]:
                    if self._zone_gain(group, out, into) > 0:
                        return Plan(MoveMember(group, out, into), why)
        return None

    def balance(self) -> Plan | None:
        """Return a move from a node to one that has at least two fewer replicas.

        A group is *crowded* if its members have many replicas in all. The most crowded groups give a replica first.
        That mixes busy and idle nodes in each group, and only then can a group even out the work by giving its idle
        members more of its runs.
        """
        load = self._load
        crowding = {group: self._crowding(members) for group, members in self._groups.items()}

        def giving_order(replica: tuple[NodeId, GroupId]) -> tuple[int, int, int]:
            """Sort the fullest node first, then the most crowded group. The highest node id breaks a tie."""
            node, group = replica
            return -load[node], -crowding[group], -node

        replicas = sorted(
            ((out, group) for group, members in self._groups.items() for out in members),
            key=giving_order,
        )
        # A move between nodes that differ by one replica would only swap their numbers, so it takes two.
        most = max(load.values(), default=0)
        for into in (node for node in self._emptiest_first if most - load[node] >= 2):
            # Prefer the group in which the node has a seat: it has that group's data, and needs no snapshot.
            in_seat = [(out, group) for out, group in replicas if (group, into) in self._seats]
            for out, group in [*in_seat, *replicas]:
                if load[out] - load[into] >= 2 and self._can_move(group, out, into):
                    why = f"node {out} has {load[out]} replicas, node {into} has {load[into]}"
                    return Plan(MoveMember(group, out, into), why)
        return None

    def even_out_shares(self) -> Plan | None:
        """Return a move that helps a node whose share of the new runs is off by more than `SHARE_TOLERANCE`.

        Suppose that each node has one or two replicas, and all members of some group have two. They own runs of two
        groups, and have no idle member to pass work to. Moving a replica from a node with two to a node with one mixes
        the groups, and the replicas stay balanced. Each such move must lower `_unevenness`, so the moves end.
        """
        load, targets = self._load, management.groups(self._reader)
        # Wait until all groups are stable, and every node has a replica.
        if len(self._groups) < len(targets) or not all(load.values()):
            return None
        totals = shares.by_node(shares.planned(self._reader))
        # A node with exactly an even share has the ratio 1.
        ratios = {node: share * len(totals) for node, share in totals.items() if node in load}
        worst = max(ratios, key=lambda node: abs(ratios[node] - 1), default=NO_NODE)
        # `worst` is `NO_NODE`, which is false, if no shares are planned.
        if not worst or abs(ratios[worst] - 1) <= SHARE_TOLERANCE:
            return None
        is_busy = ratios[worst] > 1
        # A busy node gives a replica away, and an idle one takes one. The two nodes differ by exactly one replica.
        takers = self._emptiest_first if is_busy else [worst]
        moves = [
            MoveMember(group, out, into)
            for group, members in targets.items()
            for out in members
            if out == worst or not is_busy
            for into in takers
            if load[out] - load[into] == 1 and self._can_move(group, out, into)
        ]
        best = min(moves, key=lambda move: _unevenness(_after(targets, move)), default=None)
        if best is None or _unevenness(_after(targets, best)) >= _unevenness(targets):
            return None
        why = f"node {worst} owns {ratios[worst]:.2f} times an even share of the new runs"
        return Plan(best, why)

    def _crowding(self, members: Collection[NodeId]) -> int:
        """Return how many replicas the members of a group have in all."""
        return sum(self._load[node] for node in members)

    def _candidates(self, group: GroupId) -> list[NodeId]:
        """Return the nodes that may join a group: fewest replicas first, then those with a seat in it."""
        return sorted(
            (node for node in self._emptiest_first if self._can_add(group, node)),
            key=lambda node: (self._load[node], (group, node) not in self._seats),
        )

    def _can_move(self, group: GroupId, out: NodeId, into: NodeId) -> bool:
        """Return whether ``into`` may replace the member ``out``, and the group's spread would not worsen."""
        return self._can_add(group, into) and self._zone_gain(group, out, into) >= 0

    def _can_add(self, group: GroupId, into: NodeId) -> bool:
        is_free = into in self._up and into not in self._groups[group]
        return is_free and management.may_enter(self._reader, group, into)

    def _zone_gain(self, group: GroupId, out: NodeId, into: NodeId) -> int:
        """Return by how much the move would improve a group's spread; negative for a loss."""
        members = self._groups[group]
        after = [into if node == out else node for node in members]
        return self._spread(after) - self._spread(members)

    def _spread(self, members: Collection[NodeId]) -> int:
        # A score that is higher the more zones the members cover, and the fewer of them exceed a zone's limit.
        return zones.spread(self._zones_of(members), self._zone_rule_size)

    def _zones_of(self, nodes: Collection[NodeId]) -> list[str]:
        return [self._zones[node] for node in nodes if node in self._zones]


def _after(
    targets: Mapping[GroupId, list[NodeId]], move: MoveMember
) -> dict[GroupId, list[NodeId]]:
    """Return the voters of all groups after a move."""
    moved = [move.into if node == move.out else node for node in targets[move.group]]
    return {**targets, move.group: moved}


def _unevenness(targets: Mapping[GroupId, Collection[NodeId]]) -> int:
    """Return a measure that is lowest when the nodes with many replicas are spread evenly over the groups."""
    load = Counter(node for members in targets.values() for node in members)
    # Sum the squares of each group's crowding. Crowdings of 5 and 5 give 50, whereas 4 and 6 give 52.
    return sum(sum(load[node] for node in members) ** 2 for members in targets.values())


class _SeatFinder:
    """Finds the steps towards one seat for each node without a replica, spread evenly over the groups."""

    def __init__(self, reader: Reader, stable: Collection[GroupId], load: Counter[NodeId]) -> None:
        """``load`` is the number of replicas on each node that may vote and has responded recently."""
        self._reader = reader
        self._stable = stable
        self._load = load
        self._seats = management.seats(reader)
        self._sizes = {g: len(members) for g, members in management.target_members(reader).items()}
        """The number of target members of each group, including its seats."""

    def next_change(self, up: Collection[NodeId]) -> Plan | None:
        """Return a plan that adds or removes a seat, or says why a node has none."""
        if plan := self._drop_needless():
            return plan
        seated = {node for _, node in self._seats}
        # The nodes that are up, and have neither a replica nor a seat.
        waiting = [
            n for n in sorted(self._load) if n in up and not self._load[n] and n not in seated
        ]
        return self._add(waiting) if waiting else self._drop_uneven()

    def _drop_needless(self) -> Plan | None:
        """Return the end of a seat whose node is long silent, or is in another group too."""
        counts = Counter(node for _, node in self._seats)
        for group, node in self._seats:
            if group not in self._stable:
                continue
            if node not in self._load:
                return Plan(Seat(group, node, takes=False), "it has not responded for a long time")
            # The node has got a replica, or has a second seat.
            if self._load[node] or counts[node] > 1:
                return Plan(Seat(group, node, takes=False), "it is in another group")
        return None

    def _add(self, waiting: list[NodeId]) -> Plan | None:
        """Return a seat for one of the ``waiting`` nodes, or the reason why they must wait.

        Seats go to the smallest groups. Suppose that a changing group has 3 members, and the stable ones have 4. A
        single node then waits for the changing group. Of two nodes, one is left for it, and the other is seated now.
        """
        sizes, reason = dict(self._sizes), f"{_subject('node', waiting)} in no group"
        waits = f"{reason}, and {'waits' if len(waiting) == 1 else 'wait'}"
        # Once the changing groups are stable, a node with several replicas can give one away.
        may_get_replica = len(self._stable) < len(sizes) and max(self._load.values()) > 1
        # With no more nodes than groups, there are enough replicas for every node.
        has_more_nodes_than_groups = 0 < len(sizes) < len(self._load)
        if may_get_replica or not has_more_nodes_than_groups:
            return Plan(None, f"{waits} for a replica")
        # Nodes of an older release do not know seats.
        if not supports(management.cluster_format(self._reader), Seat.tag):
            return Plan(None, f"{reason} until the upgrade is finished; see `raftoral upgrade`")
        for _ in waiting:
            # The smallest group; among equals, a stable one.
            group = min(sizes, key=lambda each: (sizes[each], each not in self._stable))
            # A node that has just left the group may still be deleting its data, and cannot return yet.
            moved_out = management.moved_out_nodes(self._reader, group)
            free = [node for node in waiting if node not in moved_out]
            if free and group in self._stable:
                return Plan(Seat(group, free[0], takes=True), "it is in no group")
            # No waiting node can enter that group yet. Reserve one node for it, and try to seat the next.
            sizes[group] += 1
        return Plan(None, f"{waits} for a group that is changing")

    def _drop_uneven(self) -> Plan | None:
        """Return the end of a seat in a large group, so that its node can take one in a smaller group."""
        smallest = min((self._sizes[group] for group in self._stable), default=0)
        for group, node in self._seats:
            if group in self._stable and (size := self._sizes[group]) > smallest + 1:
                why = f"that group has {size} members, and another has {smallest}"
                return Plan(Seat(group, node, takes=False), why)
        return None


def _subject(noun: str, ids: Collection[int]) -> str:
    """Return the start of a sentence, such as "node 4 is" or "nodes 4, 5 are"."""
    listed = ", ".join(map(str, ids))
    return f"{noun} {listed} is" if len(ids) == 1 else f"{noun}s {listed} are"
