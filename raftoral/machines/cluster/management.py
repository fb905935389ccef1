"""Reads the state of group 0: its nodes, groups and slots. It also chooses the nodes that fill a group's vacancies.

Group 0 is the Raft group that manages the cluster; the *execution groups* 1..n store the runs. Run ids are hashed into
*slots*, and each slot belongs to one execution group. Group 0 never sees the state of a run. Its state is changed
by `raftoral.machines.cluster.machine`, which emits the events that are defined here.

Group 0 cannot change the members of another group, since each Raft group does that through its own log. So it stores
two lists: the *target* members, which it has chosen, and the *placement*, which the group has last reported. A group is
*stable* if they are equal. When group 7 moves a replica from node 3 to node 4:

    after                                   target     placement     moved out
    group 0 commits `MoveMember`            1, 2, 4    1, 2, 3       3
    group 7 adds node 4                     1, 2, 4    1, 2, 3, 4    3
    group 7 removes node 3                  1, 2, 4    1, 2, 4       3
    node 3 deletes its data (`Closed`)      1, 2, 4    1, 2, 4

Keys::

    C          the cluster
    c          clock
    A          how far the clock was advanced in development
    f          the cluster's data format, unless it is the first
    G          the number of groups after each growth (`raftoral.machines.cluster.added_groups`)
    h/<id>     the first members of an added group
    R          the number of replicas, unless it is three
    K          the codec's fingerprint, if values are encrypted
    O          whether it refuses changes after a restore (`raftoral.machines.cluster.reopening`)
    Ok         what a restore from release 2.0 means for keys (`raftoral.machines.cluster.old_keys`)
    secret     what tokens are derived from (`raftoral.machines.cluster.token_secret`)
    S          absent nodes, which have not responded for a long time
    n/<id>     nodes
    q/<id>     nodes that are leaving
    x/<id>     nodes that have left
    j/<nonce>  the id that each join has got, so that a repeated request gets it again
    g/<id>     a group's target voters
    l/<id>     its target learners: in-memory nodes and seats (see below)
    w/<id>     nodes that gave up a seat in it and may still be members
    a/<id>     the members that it last reported
    o/<id>     nodes that were moved out of it and may still have its data
    i/<id>     the voter or seat that is being added to it, until that has caught up
    d/...      definitions
    outbox/... the application's outboxes (`raftoral.machines.cluster.outbox_claims`)
    names/...  names of the application's classes and enum members (`raftoral.registry.names`)

A *learner* is a member that gets a group's log but has no vote. It can execute the group's runs. There are two kinds:

- An in-memory node. It has no disk, and so forgets its votes when it stops. If it joins a cluster in which some node
  has a disk, it never votes, and is a learner in some groups until it leaves. If no node has a disk when it joins, it
  votes, and goes on doing so when nodes with disks join later.
- A *seat*. Suppose that a cluster has more nodes than its groups need voters. A node that votes in no execution group
  would be idle, so it is made a learner in one. It does not count as a voter there, even while it is leaving the group.
  If it becomes a target voter of that group, the seat ends and its data is kept.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from raftoral.codec import unpack_record
from raftoral.errors import CorruptionError, UsageError
from raftoral.formats import OLDEST, supports
from raftoral.ids import MANAGEMENT, NO_NODE, GroupId, Index, Millis, NodeId
from raftoral.machines import commands
from raftoral.machines.base import Unreadable
from raftoral.machines.cluster import (
    added_groups,
    zones,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from raftoral.kv import Reader
    from raftoral.registry.definition import Definition


GROUPS_MAX: Final = 256
NAME_LENGTH_MAX: Final = 200
REPLICA_COUNTS: Final = (3, 5)
MANAGEMENT_VOTERS_MAX: Final = 5
"""The size of the largest possible execution group, regardless of the configured number of replicas."""
CLUSTER: Final = b"C"
ABSENT: Final = b"S"
FORMAT: Final = b"f"
REPLICAS: Final = b"R"
CODEC: Final = b"K"
_NODES: Final = b"n/"
_LEAVING: Final = b"q/"
_DEPARTED: Final = b"x/"
_JOINS: Final = b"j/"
_VOTERS: Final = b"g/"
_LEARNERS: Final = b"l/"
_FORMER_SEATS: Final = b"w/"
_REPORTED: Final = b"a/"
_MOVED_OUT: Final = b"o/"
_INCOMING: Final = b"i/"
Result: TypeAlias = "list[Any]"


@dataclass(frozen=True, slots=True)
class Node:
    """A node of the cluster: its name, and its addresses for peers and for HTTP clients.

    ``zone`` is its failure domain. An ``in_memory`` node has no disk; if it ``learns``, it never votes.
    """

    id: NodeId
    name: str
    address: str
    http: str
    zone: str = ""
    in_memory: bool = False
    learns: bool = False


@dataclass(frozen=True, slots=True)
class Deployed:
    """A definition was added."""

    definition: Definition


@dataclass(frozen=True, slots=True)
class TopologyChanged:
    """The cluster's nodes, groups or format changed, or which activities and schedules its processes have."""


@dataclass(frozen=True, slots=True)
class NodeForgotten:
    """A node has left the cluster permanently."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class Amended:
    """The code of a deployed version was replaced."""

    definition: Definition


@dataclass(frozen=True, slots=True)
class ClockAdvanced:
    """The clock of a development node was advanced."""


Event: TypeAlias = Deployed | Amended | ClockAdvanced | TopologyChanged | NodeForgotten | Unreadable


def cluster(reader: Reader) -> tuple[str, int] | None:
    """Return the cluster's id and the number of groups that it was created with; None before it is formed."""
    data = reader.get(CLUSTER)
    return None if data is None else _decode_cluster(data)


# The record is read often, and never changes.
@lru_cache(8)
def _decode_cluster(data: bytes) -> tuple[str, int]:
    name, groups = unpack_record(data)
    return name, groups


def group_counts(reader: Reader) -> tuple[int, ...]:
    """Return the numbers of execution groups that the cluster has had, oldest first; none before it is formed."""
    formed = cluster(reader)
    if formed is None:
        return ()
    _, founding_groups = formed
    return (founding_groups, *added_groups.read(reader).counts)


def codec_mark(reader: Reader) -> bytes:
    """Return the fingerprint of the cluster's encryption keys; empty if the cluster does not encrypt."""
    return reader.get(CODEC) or b""


def cluster_format(reader: Reader) -> int:
    """Return the format that the cluster's nodes write (`raftoral.formats`)."""
    return int.from_bytes(reader.get(FORMAT) or b"", "big") or OLDEST


def replicas(reader: Reader) -> int:
    """Return the target number of voters per execution group."""
    return int.from_bytes(reader.get(REPLICAS) or b"", "big") or commands.REPLICAS


def refill_size(reader: Reader, group: GroupId) -> int:
    """Return the size up to which a group's vacancies are filled immediately: the size that it already had.

    Growth beyond that is done by moves, which copy only a few groups at a time.
    """
    wanted = replicas(reader)
    # `commands.REPLICAS` is the default of three, up to which a group is always filled at once. Suppose that the
    # cluster is raised to five: a group that has reached four is then refilled to four, and gets its fifth by a move.
    if wanted == commands.REPLICAS:
        return wanted
    return min(wanted, max(commands.REPLICAS, len(reported_voters(reader, group))))


def incoming_node(reader: Reader, group: GroupId) -> NodeId:
    """Return the voter or seat that a group is growing by, until it has caught up; `NO_NODE` if there is none."""
    return next(iter(members_of(reader, _INCOMING, group)), NO_NODE)


def nodes(reader: Reader) -> Iterator[Node]:
    """Yield all nodes, including leaving ones, ordered by id."""
    return map(_node_of, reader.scan(_NODES))


def _id_in(key: bytes) -> int:
    """Return the id of the node or group in a key such as ``n/<id>``."""
    return int.from_bytes(key[2:], "big")


def _node_of(pair: tuple[bytes, bytes]) -> Node:
    key, record = pair
    return Node(NodeId(_id_in(key)), *unpack_record(record))


def node(reader: Reader, node_id: NodeId) -> Node | None:
    """Return one node, or None."""
    return next((each for each in nodes(reader) if each.id == node_id), None)


def leaving_nodes(reader: Reader) -> list[NodeId]:
    """Return the nodes whose removal has started but not finished."""
    return node_ids(reader, _LEAVING)


def leave_grace(reader: Reader, node_id: NodeId) -> Millis | None:
    """Return the grace period for a leaving node's attempts; None if its removal did not specify one."""
    data = reader.get(_LEAVING + node_id.to_bytes(4, "big"))
    return Millis(unpack_record(data)[0]) if data else None


def node_ids(reader: Reader, prefix: bytes) -> list[NodeId]:
    """Return the ids of the nodes that have a key under a prefix, such as ``n/``."""
    return [NodeId(_id_in(key)) for key, _ in reader.scan(prefix)]


def staying_nodes(reader: Reader) -> list[NodeId]:
    """Return the nodes that are not leaving, ordered by id."""
    leaving_ids = leaving_nodes(reader)
    return [each for each in node_ids(reader, _NODES) if each not in leaving_ids]


def departed_nodes(reader: Reader) -> dict[NodeId, Node]:
    """Return the last records of the nodes that have left."""
    return {each.id: each for each in map(_node_of, reader.scan(_DEPARTED))}


def is_gone(reader: Reader, node_id: NodeId) -> bool:
    """Return whether the node was in the cluster and has left."""
    return reader.get(_DEPARTED + node_id.to_bytes(4, "big")) is not None


def has_had_one_node(reader: Reader) -> bool:
    """Return whether no node has joined the first one since the cluster was bootstrapped, restored or recovered."""
    # Each node that joins leaves a key, even if it has left since. So a single key is that of the first node.
    return len([*islice(reader.scan(_JOINS), 2)]) == 1


def may_vote(reader: Reader) -> list[NodeId]:
    """Return the nodes that may vote, ordered by id: all except leaving nodes and in-memory learners."""
    leaving_ids = leaving_nodes(reader)
    return [each.id for each in nodes(reader) if each.id not in leaving_ids and not each.learns]


def absent_nodes(reader: Reader) -> list[NodeId]:
    """Return the nodes that are recorded as not having responded for a long time."""
    data = reader.get(ABSENT)
    return [] if data is None else [NodeId(each) for each in unpack_record(data)]


def follows_zone_rule(reader: Reader) -> bool:
    """Return whether voters are spread over zones.

    All replicas of group 0 must choose the same voters, so the rule applies only once every node's release has it.
    """
    return supports(cluster_format(reader), "zone_majorities")


def zones_of(reader: Reader) -> dict[NodeId, str]:
    """Return the zone of every node."""
    return {each.id: each.zone for each in nodes(reader)}


def management_voters(reader: Reader, without: NodeId = NO_NODE) -> list[NodeId]:
    """Return the target voters of group 0, ordered by id, if the node ``without`` left. The others are learners.

    The first of these choices that is possible wins:

    - The five oldest nodes that keep a majority after the loss of any one zone.
    - As many such nodes as an execution group has voters.
    - The five oldest nodes, with the absent ones last.
    """
    candidates = [each for each in may_vote(reader) if each != without]
    # With three nodes or fewer, all vote. Without the rule for zones, the oldest do: they have the lowest ids.
    if len(candidates) <= commands.REPLICAS or not follows_zone_rule(reader):
        return candidates[:MANAGEMENT_VOTERS_MAX]
    absent, zone_of = absent_nodes(reader), zones_of(reader)
    present = {each: zone_of[each] for each in candidates if each not in absent}
    size = min(len(candidates), MANAGEMENT_VOTERS_MAX)
    # `zones.choose` takes the oldest nodes such that each zone has fewer than half, and returns none if it cannot.
    return sorted(
        zones.choose(present, size)
        or zones.choose(present, replicas(reader))
        or sorted(candidates, key=lambda each: each in absent)[:size]
    )


def groups(reader: Reader) -> dict[GroupId, list[NodeId]]:
    """Return the target voters of each execution group."""
    return _members(reader, _VOTERS)


def target_voters(reader: Reader) -> dict[GroupId, list[NodeId]]:
    """Return the target voters of every group, including group 0."""
    return {MANAGEMENT: management_voters(reader), **groups(reader)}


def learners(reader: Reader) -> dict[GroupId, list[NodeId]]:
    """Return the target learners (in-memory nodes and seats) of each execution group that has any."""
    return _members(reader, _LEARNERS)


def seats(reader: Reader) -> list[tuple[GroupId, NodeId]]:
    """Return the group and the node of every seat."""
    # A learner that may vote elsewhere has a seat. This leaves out the in-memory learners and the leaving nodes.
    voting = {*may_vote(reader)}
    by_group = learners(reader).items()
    return [(group, each) for group, members in by_group for each in members if each in voting]


def target_members(reader: Reader) -> dict[GroupId, list[NodeId]]:
    """Return the target voters, then the target learners, of each execution group."""
    by_group = learners(reader)
    return {group: [*voters, *by_group.get(group, ())] for group, voters in groups(reader).items()}


def _members(reader: Reader, prefix: bytes) -> dict[GroupId, list[NodeId]]:
    """Return the node lists stored under a key prefix, such as ``g/``, by group."""
    return {
        GroupId(_id_in(key)): [NodeId(each) for each in unpack_record(data)]
        for key, data in reader.scan(prefix)
    }


def members_of(reader: Reader, prefix: bytes, group: GroupId) -> list[NodeId]:
    """Return one group's entry of `_members`, without reading the others."""
    data = reader.get(prefix + group.to_bytes(4, "big"))
    return [] if data is None else [NodeId(each) for each in unpack_record(data)]


class Placement(NamedTuple):
    """The members that a group has reported, at an index of its own log."""

    log_index: Index
    members: list[NodeId]


def last_placement(reader: Reader, group: GroupId) -> Placement | None:
    """Return a group's last report; None before its first."""
    data = reader.get(_REPORTED + group.to_bytes(4, "big"))
    if data is None:
        return None
    index, members = unpack_record(data)
    return Placement(Index(index), [NodeId(each) for each in members])


def unstarted_groups(reader: Reader) -> list[GroupId]:
    """Return the added groups that have yet to report their first members. They have no runs."""
    # `is_sealed` means that the last addition of groups has finished, so all groups have started.
    if added_groups.read(reader).is_sealed:
        return []
    added = (group for group in groups(reader) if added_groups.first_members(reader, group))
    return [group for group in added if last_placement(reader, group) is None]


def reported_voters(reader: Reader, group: GroupId) -> list[NodeId]:
    """Return an execution group's current and imminent voters, according to group 0."""
    reported = last_placement(reader, group)
    if reported is None:
        # A group that has not reported yet starts with its target voters.
        return members_of(reader, _VOTERS, group)
    # A report lists all members, and does not say who votes. So leave out the learners: the in-memory ones, the seats,
    # and the nodes that have given up a seat but may still be in the report.
    learner_ids = [each.id for each in nodes(reader) if each.learns]
    learner_ids += [
        *members_of(reader, _LEARNERS, group),
        *members_of(reader, _FORMER_SEATS, group),
    ]
    return [each for each in reported.members if each not in learner_ids]


def stable_groups(reader: Reader) -> list[GroupId]:
    """Return the groups whose reported members equal their target members."""
    return [
        group
        for group, members in target_members(reader).items()
        if (reported := last_placement(reader, group)) is not None
        and reported.members == sorted(members)
    ]


def moved_out_nodes(reader: Reader, group: GroupId) -> list[NodeId]:
    """Return the nodes that were moved out of a group and may still have its data."""
    return members_of(reader, _MOVED_OUT, group)


def may_enter(reader: Reader, group: GroupId, node_id: NodeId) -> bool:
    """Return whether a node may be added to a group.

    A node that was moved out may still have to delete its data, and must not do that after rejoining. But until
    the group reports members without it, the node deletes nothing and can simply stay.
    """
    if node_id not in moved_out_nodes(reader, group):
        return True
    reported = last_placement(reader, group)
    return reported is not None and node_id in reported.members


def is_placed(reader: Reader, node_id: NodeId) -> bool:
    """Return whether the node is, or may be, a member of any execution group.

    A group that has never reported its members may have any node.
    """
    return any(
        node_id in members
        or (reported := last_placement(reader, group)) is None
        or node_id in reported.members
        for group, members in target_members(reader).items()
    )


def voters_after_removal(
    reader: Reader, node_id: NodeId, living: Collection[NodeId]
) -> dict[GroupId, list[NodeId]]:
    """Return the target voters of every group, including group 0, once a node is removed.

    Each vacancy goes to a node in ``living`` that is not leaving.
    """
    rest = [each for each in may_vote(reader) if each != node_id]
    without = {
        group: [each for each in members if each != node_id]
        for group, members in groups(reader).items()
    }
    after = fill_vacancies(reader, without, [each for each in rest if each in living])
    return {MANAGEMENT: management_voters(reader, without=node_id), **after}


def voters_after_refill(reader: Reader, living: Collection[NodeId]) -> dict[GroupId, list[NodeId]]:
    """Return the target voters of each group once its vacancies are filled from ``living``."""
    return fill_vacancies(
        reader, groups(reader), [each for each in may_vote(reader) if each in living]
    )


def fill_vacancies(
    reader: Reader,
    targets: dict[GroupId, list[NodeId]],
    candidates: Sequence[NodeId],
    size: int = 0,
) -> dict[GroupId, list[NodeId]]:
    """Fill vacancies from ``candidates``, up to ``size`` or by default up to `refill_size`.

    Prefers the zone with the fewest of the group's voters, then the fewest replicas, then a seat in the group, then
    the lowest id.
    """
    # For each node, the number of groups in which it is a target voter.
    load = Counter(node_id for members in targets.values() for node_id in members)
    zone_of = zones_of(reader) if follows_zone_rule(reader) else {}
    filled = {}
    for group, members in targets.items():
        filled[group] = members = list(members)
        seated = members_of(reader, _LEARNERS, group)
        while len(members) < (size or refill_size(reader, group)):
            free = [
                node_id
                for node_id in candidates
                if node_id not in members and may_enter(reader, group, node_id)
            ]
            if not free:
                break
            voters_in_zone = Counter(map(zone_of.get, members))
            # The smallest tuple wins, and its last item is the node. A node with a seat is preferred (False sorts
            # first) because it already has the group's log.
            *_, chosen = min(
                (voters_in_zone[zone_of.get(each)], load[each], each not in seated, each)
                for each in free
            )
            load[chosen] += 1
            members.append(chosen)
    return filled


def group_of_slot(reader: Reader, slot: int) -> GroupId:
    """Return the group that had ``slot`` when the cluster was created. An added group may have taken it since."""
    formed = cluster(reader)
    if formed is None:
        raise CorruptionError("group 0 has not formed a cluster")
    _, founding_groups = formed
    return GroupId(1 + slot % founding_groups)


def check_growth(reader: Reader, count: int) -> None:
    """Raise `UsageError` unless the cluster can have ``count`` execution groups from now on."""
    present = len(groups(reader))
    if not present:
        raise UsageError("groups can be added only once the cluster is formed")
    if not present <= count <= GROUPS_MAX:
        # `quoting("")` marks the message as one that quotes no value of the application.
        raise UsageError(
            f"this cluster has {present} execution groups, and groups never merge; ask for a total from "
            f"{present} to {GROUPS_MAX}, not {count}"
        ).quoting("")


def check_replicas(count: object) -> None:
    """Raise `UsageError` unless a cluster can have this number of replicas."""
    if not isinstance(count, int) or count not in REPLICA_COUNTS:
        raise UsageError(
            f"replicas must be 3, which survives one failure, or 5, which survives two; not {count!r:.40}"
        )


def may_grow(reader: Reader, members: Collection[NodeId]) -> bool:
    """Return whether a move may add a voter to ``members``. The first three voters are added without a move."""
    return commands.REPLICAS <= len(members) < replicas(reader)


def may_shrink(reader: Reader, members: Collection[NodeId]) -> bool:
    """Return whether a move may remove a voter from ``members``."""
    return len(members) > replicas(reader)
