"""The state machine of group 0: nodes, groups, the slot table, and the registry of definitions.

Group 0 is the Raft group that manages the cluster; the *execution groups* 1..n store the runs. Run ids are hashed
into *slots*, and each slot belongs to one execution group. A group's *target* members are those that group 0 has
chosen for it; its *placement* is the membership that it last reported.

Group 0 never sees the state of a run. `apply` accepts any input: an invalid command produces a refusal.

Keys::

    C          the cluster
    c          clock
    A          how far the clock was advanced in development
    f          the cluster's data format, unless it is the first
    G          the number of groups after each growth (`raftoral.machines.cluster.added_groups`)
    h/<id>     the first members of an added group
    R          the number of replicas, unless it is three
    K          the codec's fingerprint, if values are encrypted
    S          absent nodes, which have not responded for a long time
    n/<id>     nodes
    q/<id>     nodes that are leaving
    x/<id>     nodes that have left
    j/<nonce>  joins
    g/<id>     a group's target voters
    l/<id>     its target learners: in-memory nodes and seats
    w/<id>     nodes that gave up a seat in it and may still be members
    a/<id>     the members that it last reported
    o/<id>     nodes that were moved out of it and may still have its data
    i/<id>     the node that it is growing by, until that node votes or, on a seat, is up
    d/...      definitions
    names/...  the classes and enum members that releases have had side by side

A node without a disk forgets its votes when it stops. So if it joins a cluster in which some node has a disk, it
never votes. It becomes a learner in some groups, can own their runs, and stays in these groups until it leaves.
If no node has a disk when it joins, it votes. It keeps voting when nodes with disks join later, because they
could not replace all voters at the same time.

A node that votes in no execution group gets a *seat* in one (`Seat`): it is a learner there, and owns runs. A seat
never counts as a voter, even while it is leaving the group. If its node becomes a target voter of the same group,
the seat ends and its data is kept.

A node leaves in three steps, so that any leader can continue the removal at any point:

1. The node is marked as leaving (`RemoveNode`).
2. The groups change their members and report them (`Placed`).
3. Once it is in no execution group, the node is removed (`ForgetNode`). Its id is never reused.

A node can also be moved out of a single group for balance (`MoveMember`). Once the group has reported members
without it, the node deletes its data and reports that (`Closed`). Until then it cannot rejoin the group. The same
moves take the groups to a new number of replicas (`SetReplicas`), one member at a time. A node that gives up a seat
leaves its group in the same way.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, cast

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import CorruptionError, ReleaseTooOld, UsageError
from raftoral.formats import NEWEST, OLDEST, supports
from raftoral.ids import MANAGEMENT, NO_NODE, GroupId, Index, Millis, NodeId
from raftoral.machines import commands, group_time
from raftoral.machines.base import Unreadable
from raftoral.machines.cluster import (
    added_groups,
    dev_clock,
    encryption_keys,
    offers,
    tokens,
    worker_outboxes,
    zones,
)
from raftoral.registry import accepted, catalog, names
from raftoral.registry.canary import Outcomes
from raftoral.registry.definition import Definition

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from raftoral.kv import Reader, Transaction

GROUPS_MAX: Final = 256
NAME_LENGTH_MAX: Final = 200
REPLICA_COUNTS: Final = (3, 5)
MANAGEMENT_VOTERS_MAX: Final = 5
"""The size of the largest possible execution group, regardless of the configured number of replicas."""
_CLUSTER: Final = b"C"
_ABSENT: Final = b"S"
FORMAT: Final = b"f"
REPLICAS: Final = b"R"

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
    """A node joined, changed its address or is leaving, or a group's target members or the offers changed."""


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


# ------------------------------------------------------------------ reading
def cluster(reader: Reader) -> tuple[str, int] | None:
    """Return the cluster's id and its number of founding groups; None before it is formed."""
    data = reader.get(_CLUSTER)
    return None if data is None else _decode_cluster(data)


@lru_cache(8)  # Every request reads it, and it never changes.
def _decode_cluster(data: bytes) -> tuple[str, int]:
    name, groups = unpack_record(data)
    return name, groups


def group_counts(reader: Reader) -> tuple[int, ...]:
    """Return the numbers of execution groups that the cluster has had, oldest first; none before it is formed."""
    formed = cluster(reader)
    return () if formed is None else (formed[1], *added_groups.read(reader).counts)


CODEC: Final = b"K"


def codec_mark(reader: Reader) -> bytes:
    """Return the fingerprint of the cluster's codec; empty if the cluster does not encrypt."""
    return reader.get(CODEC) or b""


def cluster_format(reader: Reader) -> int:
    """Return the format that the cluster's nodes write (`raftoral.formats`)."""
    return int.from_bytes(reader.get(FORMAT) or b"", "big") or OLDEST


def replicas(reader: Reader) -> int:
    """Return the target number of voters per execution group."""
    return int.from_bytes(reader.get(REPLICAS) or b"", "big") or commands.REPLICAS


def refill_size(reader: Reader, group: GroupId) -> int:
    """Return the size up to which a group's vacancies are filled immediately: the size that it already had.

    Growth beyond that is left to the planner, which copies only a few groups at a time.
    """
    wanted = replicas(reader)
    if wanted == commands.REPLICAS:
        return wanted
    return min(wanted, max(commands.REPLICAS, len(reported_voters(reader, group))))


def incoming_node(reader: Reader, group: GroupId) -> NodeId:
    """Return the voter or seat that a group is growing by, until it has caught up; `NO_NODE` if there is none."""
    return next(iter(_members_of(reader, b"i/", group)), NO_NODE)


def nodes(reader: Reader) -> Iterator[Node]:
    """Yield all nodes, including leaving ones, ordered by id."""
    return map(_node_of, reader.scan(b"n/"))


def _node_of(pair: tuple[bytes, bytes]) -> Node:
    return Node(NodeId(int.from_bytes(pair[0][2:], "big")), *unpack_record(pair[1]))


def node(reader: Reader, node_id: NodeId) -> Node | None:
    """Return one node, or None."""
    return next((each for each in nodes(reader) if each.id == node_id), None)


def leaving_nodes(reader: Reader) -> list[NodeId]:
    """Return the nodes whose removal has started but not finished."""
    return _node_ids(reader, b"q/")


def leave_grace(reader: Reader, node_id: NodeId) -> Millis | None:
    """Return the grace period for a leaving node's attempts; None if its removal did not specify one."""
    data = reader.get(b"q/" + node_id.to_bytes(4, "big"))
    return Millis(unpack_record(data)[0]) if data else None


def _node_ids(reader: Reader, prefix: bytes) -> list[NodeId]:
    return [NodeId(int.from_bytes(key[2:], "big")) for key, _ in reader.scan(prefix)]


def staying_nodes(reader: Reader) -> list[NodeId]:
    """Return the nodes that are not leaving, ordered by id."""
    leaving_ids = leaving_nodes(reader)
    return [each for each in _node_ids(reader, b"n/") if each not in leaving_ids]


def departed_nodes(reader: Reader) -> dict[NodeId, Node]:
    """Return the last records of the nodes that have left."""
    return {each.id: each for each in map(_node_of, reader.scan(b"x/"))}


def is_gone(reader: Reader, node_id: NodeId) -> bool:
    """Return whether the node was in the cluster and has left."""
    return reader.get(b"x/" + node_id.to_bytes(4, "big")) is not None


def has_had_one_node(reader: Reader) -> bool:
    """Return whether no node has joined the first one since the cluster was bootstrapped, restored or recovered."""
    return len([*islice(reader.scan(b"j/"), 2)]) == 1


def may_vote(reader: Reader) -> list[NodeId]:
    """Return the nodes that may vote, ordered by id: all except leaving nodes and in-memory learners."""
    leaving_ids = leaving_nodes(reader)
    return [each.id for each in nodes(reader) if each.id not in leaving_ids and not each.learns]


def absent_nodes(reader: Reader) -> list[NodeId]:
    """Return the nodes that are recorded as not having responded for a long time."""
    data = reader.get(_ABSENT)
    return [] if data is None else [NodeId(each) for each in unpack_record(data)]


def follows_zone_rule(reader: Reader) -> bool:
    """Return whether the cluster's format allows placement by `raftoral.machines.cluster.zones`."""
    return supports(cluster_format(reader), "zone_majorities")


def zones_of(reader: Reader) -> dict[NodeId, str]:
    """Return the zone of every node."""
    return {each.id: each.zone for each in nodes(reader)}


def management_voters(reader: Reader, without: NodeId = NO_NODE) -> list[NodeId]:
    """Return the target voters of group 0, ordered by id. The other nodes are learners.

    They are the five oldest nodes that keep a majority without any one zone, or else as many as an execution group
    has. If the zones allow neither, they are the five oldest. Absent nodes come last.
    """
    candidates = [each for each in may_vote(reader) if each != without]
    if len(candidates) <= commands.REPLICAS or not follows_zone_rule(reader):
        return candidates[:MANAGEMENT_VOTERS_MAX]
    absent, zone_of = absent_nodes(reader), zones_of(reader)
    present = {each: zone_of[each] for each in candidates if each not in absent}
    size = min(len(candidates), MANAGEMENT_VOTERS_MAX)
    return sorted(
        zones.choose(present, size)
        or zones.choose(present, replicas(reader))
        or sorted(candidates, key=lambda each: each in absent)[:size]
    )


def groups(reader: Reader) -> dict[GroupId, list[NodeId]]:
    """Return the target voters of each execution group."""
    return _members(reader, b"g/")


def target_voters(reader: Reader) -> dict[GroupId, list[NodeId]]:
    """Return the target voters of every group, including group 0."""
    return {MANAGEMENT: management_voters(reader), **groups(reader)}


def learners(reader: Reader) -> dict[GroupId, list[NodeId]]:
    """Return the target learners (in-memory nodes and seats) of each execution group that has any."""
    return _members(reader, b"l/")


def seats(reader: Reader) -> list[tuple[GroupId, NodeId]]:
    """Return the group and the node of every seat."""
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
        GroupId(int.from_bytes(key[2:], "big")): [NodeId(each) for each in unpack_record(data)]
        for key, data in reader.scan(prefix)
    }


def _members_of(reader: Reader, prefix: bytes, group: GroupId) -> list[NodeId]:
    """Return one group's entry of `_members`, without reading the others."""
    data = reader.get(prefix + group.to_bytes(4, "big"))
    return [] if data is None else [NodeId(each) for each in unpack_record(data)]


class Placement(NamedTuple):
    """The members that a group has reported, at an index of its own log."""

    log_index: Index
    members: list[NodeId]


def last_placement(reader: Reader, group: GroupId) -> Placement | None:
    """Return a group's last report; None before its first."""
    data = reader.get(b"a/" + group.to_bytes(4, "big"))
    if data is None:
        return None
    index, members = unpack_record(data)
    return Placement(Index(index), [NodeId(each) for each in members])


def unstarted_groups(reader: Reader) -> list[GroupId]:
    """Return the added groups that have yet to report their first members. They have no runs."""
    if added_groups.read(reader).is_sealed:
        return []
    added = (group for group in groups(reader) if added_groups.first_members(reader, group))
    return [group for group in added if last_placement(reader, group) is None]


def reported_voters(reader: Reader, group: GroupId) -> list[NodeId]:
    """Return an execution group's current and imminent voters, according to group 0."""
    reported = last_placement(reader, group)
    if reported is None:
        return _members_of(reader, b"g/", group)
    learner_ids = [each.id for each in nodes(reader) if each.learns]
    learner_ids += [*_members_of(reader, b"l/", group), *_members_of(reader, b"w/", group)]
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
    return _members_of(reader, b"o/", group)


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
    """Return whether the node is, or may be, a member of any execution group."""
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
    after = _fill_vacancies(reader, without, [each for each in rest if each in living])
    return {MANAGEMENT: management_voters(reader, without=node_id), **after}


def voters_after_refill(reader: Reader, living: Collection[NodeId]) -> dict[GroupId, list[NodeId]]:
    """Return the target voters of each group once its vacancies are filled from ``living``."""
    return _fill_vacancies(
        reader, groups(reader), [each for each in may_vote(reader) if each in living]
    )


def _fill_vacancies(
    reader: Reader,
    targets: dict[GroupId, list[NodeId]],
    candidates: Sequence[NodeId],
    size: int = 0,
) -> dict[GroupId, list[NodeId]]:
    """Fill vacancies from ``candidates``, up to ``size`` or by default up to `refill_size`.

    Prefers the zone with the fewest of the group's voters, then the fewest replicas, then a seat in the group, then
    the lowest id.
    """
    load = Counter(node_id for members in targets.values() for node_id in members)
    zone_of = zones_of(reader) if follows_zone_rule(reader) else {}
    filled = {}
    for group, members in targets.items():
        filled[group] = members = list(members)
        seated = _members_of(reader, b"l/", group)
        while len(members) < (size or refill_size(reader, group)):
            free = [
                node_id
                for node_id in candidates
                if node_id not in members and may_enter(reader, group, node_id)
            ]
            if not free:
                break
            in_zone = Counter(map(zone_of.get, members))
            *_, chosen = min(
                (in_zone[zone_of.get(each)], load[each], each not in seated, each) for each in free
            )
            load[chosen] += 1
            members.append(chosen)
    return filled


def group_of_slot(reader: Reader, slot: int) -> GroupId:
    """Return the founding group of ``slot``. `raftoral.machines.placement.chains` also has its later groups."""
    formed = cluster(reader)
    if formed is None:
        raise CorruptionError("group 0 has not formed a cluster")
    return GroupId(1 + slot % formed[1])


# ------------------------------------------------------------------ applying
class Management:
    """The `raftoral.machines.base.StateMachine` of group 0. All its state is in the transaction."""

    def apply(
        self, index: Index, at: Millis, command: bytes, txn: Transaction
    ) -> tuple[Result, Sequence[Event]]:
        """Apply one committed command; see `raftoral.machines.execution.Execution.apply`."""
        now, _ = group_time.advance(txn, at)
        try:
            match commands.decode(command):
                case commands.FormCluster() as form:
                    return _form_cluster(txn, form)
                case commands.SetReplicas(count):
                    _put_replicas(txn, count)
                    return ["ok"], (TopologyChanged(),)
                case commands.AddGroups(count):
                    return _add_groups(txn, count)
                case commands.KnowsGroups(node_id, count):
                    added_groups.add_aware(txn, node_id, count)
                    return ["ok"], ()
                case commands.Sealed(count):
                    added_groups.finish(txn, count)
                    return ["ok"], ()
                case commands.Promoted(group, node_id):
                    if incoming_node(txn, group) == node_id:
                        txn.delete(b"i/" + group.to_bytes(4, "big"))
                    return ["ok"], ()
                case commands.SetTimeBack(to):
                    if by := group_time.set_back(txn, to):
                        tokens.set_back(txn, to - dev_clock.offset(txn), by)
                        catalog.set_back(txn, to, by)
                    return ["ok", by], ()
                case commands.AdvanceClock() as advance:
                    dev_clock.advance(txn, advance, len([*nodes(txn)]))
                    return ["ok"], (ClockAdvanced(),)
                case commands.UseFormat() as use:
                    return _use_format(txn, use)
                case commands.AddNode() as add:
                    return _add_node(txn, add)
                case commands.MoveNode() as move:
                    return _move_node(txn, move)
                case commands.RemoveNode() as remove:
                    return _remove_node(txn, remove)
                case commands.FillGroups(living):
                    return _fill_groups(txn, living)
                case commands.Placed() as placement:
                    return _record_placement(txn, placement)
                case commands.MoveMember() as swap:
                    return _move_member(txn, swap)
                case commands.Seat() as seat:
                    return _change_seat(txn, seat)
                case commands.Closed() as closed:
                    return _record_closed(txn, closed)
                case commands.SetZone(node_id, zone):
                    return _set_zone(txn, node_id, zone)
                case commands.SetAbsent(absent):
                    txn.put(_ABSENT, pack_record(sorted({*absent}.intersection(may_vote(txn)))))
                    return ["ok"], (TopologyChanged(),)
                case commands.ForgetNode(node_id):
                    return _forget_node(txn, node_id)
                case commands.DeployVersion(definition):
                    return _deploy(txn, index, now, definition)
                case commands.AmendVersion(definition, instead_of):
                    return _amend(txn, index, definition, instead_of)
                case commands.DeployAll() as deploy:
                    return _deploy_all(txn, index, now, deploy)
                case commands.SetStanding() as new:
                    return _set_standing(txn, now, new)
                case commands.RollBack(name, version, since, bad, total):
                    seen = Outcomes(bad, total)
                    return ["ok", catalog.roll_back(txn, name, version, since, seen, now)], ()
                case commands.Enact(name, version):
                    catalog.enact(txn, name, version, now)
                    return ["ok"], ()
                case commands.AcceptCode() as accept:
                    return _accept_code(txn, accept)
                case commands.RecordNames(groups, workflows, enums):
                    names.record(txn, groups, dict(zip(workflows, enums, strict=False)))
                    return ["ok"], (TopologyChanged(),)
                case commands.SetOffers() as offered:
                    if node(txn, offered.node) is not None:
                        offers.set_for_node(txn, offered)
                    return ["ok"], (TopologyChanged(),)
                case commands.AddOffers() as added:
                    offers.add_for_workers(txn, added)
                    return ["ok"], (TopologyChanged(),)
                case commands.ForgetOffers(name):
                    offers.forget_for_workers(txn, name)
                    return ["ok"], (TopologyChanged(),)
                case commands.MarkOutboxes() as marked:
                    worker_outboxes.mark(txn, marked)
                    return ["ok"], ()
                case commands.AddToken() as token:
                    tokens.add(txn, now - dev_clock.offset(txn), token)
                    return ["ok"], ()
                case commands.UseCodec(mark):
                    if codec_mark(txn) not in (b"", mark):
                        why = "this cluster uses different encryption keys; start the node with its key file"
                        return ["refused", "codec_failed", why], ()
                    txn.put(CODEC, mark)
                    return ["ok"], ()
                case commands.ReportKeys() as report:
                    encryption_keys.report(txn, report, _node_ids(txn, b"n/"))
                    return ["ok"], ()
                case commands.Revoke() as revoked:
                    tokens.revoke(txn, revoked)
                    return ["ok"], ()
                case commands.Legacy(inner) if stored := txn.get(FORMAT):
                    # A migrated entry must apply as in release 0.1.0, which matches the first format.
                    txn.delete(FORMAT)
                    outcome = self.apply(index, at, inner, txn)
                    txn.put(FORMAT, stored)
                    return outcome
                case other:
                    return ["refused", "usage", f"group 0 knows no `{other.tag}`"], ()
        except UsageError as error:
            return ["refused", error.code, str(error)], ()
        except ReleaseTooOld as error:
            return ["refused", error.code, str(error)], (Unreadable(str(error)),)

    def clock(self, reader: Reader) -> Millis:
        """Return the timestamp of the last applied entry."""
        return group_time.log_time(reader)


def _form_cluster(txn: Transaction, form: commands.FormCluster) -> tuple[Result, Sequence[Event]]:
    name, count = form.cluster, form.groups
    formed = cluster(txn)
    if formed is not None:
        if count in group_counts(txn):
            return ["ok", formed[0]], ()
        raise UsageError(
            f"this cluster has {len(groups(txn))} execution groups, and --groups cannot change that to "
            f"{count}; omit it. `raftoral groups --grow-to N` adds groups"
        )
    if not 1 <= count <= GROUPS_MAX:
        raise UsageError(f"a cluster has 1 to {GROUPS_MAX} execution groups, not {count}")
    check_replicas(form.replicas)
    _put_format(txn, form.format)
    _put_replicas(txn, form.replicas)
    txn.put(_CLUSTER, pack_record([name, count]))
    for group in range(1, count + 1):
        txn.put(b"g/" + group.to_bytes(4, "big"), pack_record([]))
    return ["ok", name], (TopologyChanged(),)


def check_growth(reader: Reader, count: int) -> None:
    """Raise `UsageError` unless the cluster can have ``count`` execution groups from now on."""
    present = len(groups(reader))
    if not present:
        raise UsageError("groups can be added only once the cluster is formed")
    if not present <= count <= GROUPS_MAX:
        raise UsageError(
            f"this cluster has {present} execution groups, and groups never merge; ask for a total from "
            f"{present} to {GROUPS_MAX}, not {count}"
        ).quoting("")


def _add_groups(txn: Transaction, count: int) -> tuple[Result, Sequence[Event]]:
    """Add groups up to ``count``, and choose their members as for any vacancy."""
    check_growth(txn, count)
    targets = groups(txn)
    if not (added := [*map(GroupId, range(len(targets) + 1, count + 1))]):
        return ["ok"], ()
    empty: dict[GroupId, list[NodeId]] = {group: [] for group in added}
    filled = _fill_vacancies(txn, empty | targets, may_vote(txn), replicas(txn))
    voters = {group: filled[group] for group in added}
    _put_groups(txn, voters)
    added_groups.add(txn, voters)
    for node_id in sorted({*staying_nodes(txn)}.difference(may_vote(txn))):
        _assign_learner_groups(txn, node_id, added)
    return ["ok"], (TopologyChanged(),)


def check_replicas(count: object) -> None:
    """Raise `UsageError` unless a cluster can have this number of replicas."""
    if not isinstance(count, int) or count not in REPLICA_COUNTS:
        raise UsageError(
            f"replicas must be 3, which survives one failure, or 5, which survives two; not {count!r:.40}"
        )


def _put_replicas(txn: Transaction, count: int) -> None:
    check_replicas(count)
    if count != commands.REPLICAS:
        txn.put(REPLICAS, bytes([count]))
    elif txn.get(REPLICAS):
        txn.delete(REPLICAS)


def _use_format(txn: Transaction, command: commands.UseFormat) -> tuple[Result, Sequence[Event]]:
    """Raise the cluster's format, provided that every node has confirmed that it can read it."""
    if command.format > NEWEST:
        raise ReleaseTooOld(f"a switch to the format of release {command.release}")
    if not {each.id for each in nodes(txn)} <= {*command.nodes}:
        return ["refused", "stale", "another node has joined in the meantime; try again"], ()
    _put_format(txn, command.format)
    return ["ok"], (TopologyChanged(),)


def _put_format(txn: Transaction, number: int) -> None:
    """Store the format if it is newer; raise `ReleaseTooOld` if this release cannot read it."""
    if number > NEWEST:
        raise ReleaseTooOld(f"format {number} of the cluster")
    if number > cluster_format(txn):
        txn.put(FORMAT, bytes([number]))


def _add_node(txn: Transaction, command: commands.AddNode) -> tuple[Result, Sequence[Event]]:
    """Assign the next node id, and add the node to every group with a vacancy, or to some as a learner."""
    if not command.nonce:
        raise UsageError("a joining node must send a nonce, so that its request can be repeated")
    joined = txn.get(b"j/" + command.nonce.encode())
    if joined is not None:
        node_id = NodeId(int.from_bytes(joined, "big"))
        if is_gone(txn, node_id):
            raise UsageError(
                f"the node of this data folder, {node_id}, was removed from the cluster; start with "
                "an empty --data folder to join as a new node"
            )
        return ["ok", node_id], ()
    if len(command.name) > NAME_LENGTH_MAX or len(command.address) > NAME_LENGTH_MAX:
        raise UsageError(f"a node's name and address have at most {NAME_LENGTH_MAX} characters")
    present = list(nodes(txn))
    if present and dev_clock.offset(txn):
        raise UsageError(
            "no node can join a development node whose clock was advanced; start the cluster with empty data folders"
        )
    new_id = NodeId(max((*(each.id for each in present), *departed_nodes(txn)), default=0) + 1)
    remaining = staying_nodes(txn)
    former = node(txn, command.replaces) if command.replaces in remaining else None
    name = command.name or (former.name if former is not None else f"node-{new_id}")
    # In format 1 a leaving node keeps its name, and all nodes must reach the same decision.
    named = [
        each
        for each in present
        if each.id in remaining or not supports(cluster_format(txn), "former_names")
    ]
    if any(each.name == name and each != former for each in named):
        raise UsageError(
            f"a node called {name!r} is in the cluster already; start this one with another --name"
        )
    is_learner = command.in_memory and _is_learner(
        former, [each for each in present if each.id in remaining]
    )
    txn.put(b"j/" + command.nonce.encode(), new_id.to_bytes(4, "big"))
    _put_node(
        txn,
        Node(
            new_id,
            name,
            command.address,
            command.http,
            in_memory=command.in_memory,
            learns=is_learner,
        ),
    )
    if former is not None:
        _mark_as_leaving(txn, former.id)
        _put_groups(
            txn,
            {
                group: [new_id if each == former.id else each for each in members]
                for group, members in groups(txn).items()
            },
        )
    if is_learner:
        _assign_learner_groups(txn, new_id, groups(txn))
    else:
        _put_groups(txn, _fill_vacancies(txn, groups(txn), [new_id], replicas(txn)))
    return ["ok", new_id], (TopologyChanged(),)


def _is_learner(former: Node | None, remaining: list[Node]) -> bool:
    """Return whether a joining in-memory node is a learner. It may not replace a node that has a disk.

    ``former`` is the node that it replaces, if any. ``remaining`` are the nodes that are not leaving.
    """
    if former is None:
        return any(not each.in_memory for each in remaining)
    if not former.in_memory:
        raise UsageError(
            f"this node would replace node {former.id} ({former.name}), which has a data "
            f"folder; start it with --data, or run `raftoral nodes remove {former.id}` first"
        )
    return former.learns


def _assign_learner_groups(txn: Transaction, node_id: NodeId, among: Collection[GroupId]) -> None:
    """Assign an in-memory node permanently to the groups with the fewest learners.

    It joins as many groups as it would if replicas were spread evenly over all nodes.
    """
    by_group = {group: learners(txn).get(group, []) for group in among}
    share = -(-replicas(txn) * len(by_group) // len(staying_nodes(txn)))
    for group in sorted(by_group, key=lambda each: (len(by_group[each]), each))[:share]:
        txn.put(b"l/" + group.to_bytes(4, "big"), pack_record([*by_group[group], node_id]))


def _mark_as_leaving(txn: Transaction, node_id: NodeId) -> None:
    """Mark a node as leaving, and remove it from the target learners of all groups."""
    for group, seated in seats(txn):
        if seated == node_id:
            _end_seat(txn, group, node_id)
    txn.put(b"q/" + node_id.to_bytes(4, "big"), b"")
    for group, members in learners(txn).items():
        if node_id in members:
            _drop_members(txn, b"l/", group, [node_id])


def _put_groups(txn: Transaction, targets: dict[GroupId, list[NodeId]]) -> None:
    """Store target voters, and drop the seats and the moved-out and incoming entries that they make obsolete."""
    for group, members in targets.items():
        txn.put(b"g/" + group.to_bytes(4, "big"), pack_record(members))
        for prefix in (b"l/", b"w/", b"o/"):
            _drop_members(txn, prefix, group, members)
        if incoming_node(txn, group) not in (NO_NODE, *members, *_members_of(txn, b"l/", group)):
            txn.delete(b"i/" + group.to_bytes(4, "big"))


def _add_member(txn: Transaction, prefix: bytes, group: GroupId, node_id: NodeId) -> None:
    """Append a node to one group's entry of `_members`."""
    members = [*_members_of(txn, prefix, group), node_id]
    txn.put(prefix + group.to_bytes(4, "big"), pack_record(members))


def _drop_members(
    txn: Transaction, prefix: bytes, group: GroupId, dropped: Collection[NodeId]
) -> None:
    """Remove nodes from one group's entry of `_members`, and delete the entry if it becomes empty."""
    members = _members_of(txn, prefix, group)
    if rest := [each for each in members if each not in dropped]:
        txn.put(prefix + group.to_bytes(4, "big"), pack_record(rest))
    elif members:
        txn.delete(prefix + group.to_bytes(4, "big"))


def _put_node(txn: Transaction, new: Node) -> None:
    # Omit trailing defaults, so that the states of two releases are equal.
    record = [new.name, new.address, new.http, new.zone, new.in_memory, new.learns]
    while not record[-1] and len(record) > 3:
        record.pop()
    txn.put(b"n/" + new.id.to_bytes(4, "big"), pack_record(record))


def _move_node(txn: Transaction, command: commands.MoveNode) -> tuple[Result, Sequence[Event]]:
    existing = node(txn, command.node)
    if existing is None:
        raise UsageError(f"no node {command.node} is in the cluster")
    _put_node(txn, replace(existing, address=command.address, http=command.http))
    return ["ok"], (TopologyChanged(),)


def _set_zone(txn: Transaction, node_id: NodeId, zone: str) -> tuple[Result, Sequence[Event]]:
    existing = node(txn, node_id)
    if existing is None:
        raise UsageError(f"no node {node_id} is in the cluster")
    if len(zone) > NAME_LENGTH_MAX:
        raise UsageError(f"a zone's name has at most {NAME_LENGTH_MAX} characters")
    _put_node(txn, replace(existing, zone=zone))
    return ["ok"], (TopologyChanged(),)


# ------------------------------------------------------------------ moving
def _move_member(txn: Transaction, move: commands.MoveMember) -> tuple[Result, Sequence[Event]]:
    """Change a group's target voters. The group must be stable, unless this move reverts an earlier one."""
    members = _members_of(txn, b"g/", move.group)
    free = (
        move.into in may_vote(txn)
        and move.into not in members
        and may_enter(txn, move.group, move.into)
    )
    is_changing = move.group not in stable_groups(txn) and move.into not in moved_out_nodes(
        txn, move.group
    )
    may_leave = move.out in members if move.out else may_grow(txn, members)
    may_join = free if move.into else may_shrink(txn, members)
    if not may_leave or not may_join or is_changing:
        return ["refused", "stale", f"group {move.group} has changed, or is changing"], ()
    after = [each for each in (*members, move.into) if each not in (move.out, NO_NODE)]
    _put_groups(txn, {move.group: after})
    if move.out:
        _add_member(txn, b"o/", move.group, move.out)
    else:
        txn.put(b"i/" + move.group.to_bytes(4, "big"), pack_record([move.into]))
    return ["ok"], (TopologyChanged(),)


def _change_seat(txn: Transaction, seat: commands.Seat) -> tuple[Result, Sequence[Event]]:
    """Add or remove a seat in a stable group."""
    group, node_id = seat.group, seat.node
    if group not in stable_groups(txn):
        is_allowed = False
    elif seat.takes:
        taken = (*target_members(txn)[group], *moved_out_nodes(txn, group))
        is_allowed = node_id in may_vote(txn) and node_id not in taken
    else:
        is_allowed = (group, node_id) in seats(txn)
    if not is_allowed:
        return ["refused", "stale", f"group {group} has changed, or is changing"], ()
    if seat.takes:
        _add_member(txn, b"l/", group, node_id)
        txn.put(b"i/" + group.to_bytes(4, "big"), pack_record([node_id]))
    else:
        _end_seat(txn, group, node_id)
        _add_member(txn, b"o/", group, node_id)
    return ["ok"], (TopologyChanged(),)


def _end_seat(txn: Transaction, group: GroupId, node_id: NodeId) -> None:
    """Remove a seat from the target learners, but remember that this member has no vote."""
    _drop_members(txn, b"l/", group, [node_id])
    _drop_members(txn, b"i/", group, [node_id])
    _add_member(txn, b"w/", group, node_id)


def may_grow(reader: Reader, members: Collection[NodeId]) -> bool:
    """Return whether a move may add a voter to ``members``. The first three voters are added without a move."""
    return commands.REPLICAS <= len(members) < replicas(reader)


def may_shrink(reader: Reader, members: Collection[NodeId]) -> bool:
    """Return whether a move may remove a voter from ``members``."""
    return len(members) > replicas(reader)


def _record_closed(txn: Transaction, command: commands.Closed) -> tuple[Result, Sequence[Event]]:
    """Record that a moved-out node has deleted its data of a group, so that it may rejoin."""
    reported = last_placement(txn, command.group)
    if reported is None or reported.log_index != command.index or command.node in reported.members:
        return [
            "refused",
            "stale",
            f"group {command.group} has since reported different members",
        ], ()
    if command.node in moved_out_nodes(txn, command.group):
        _forget_member(txn, command.group, command.node)
    return ["ok"], ()


def _forget_member(txn: Transaction, group: GroupId, node_id: NodeId) -> None:
    """Drop what is recorded about a former member of a group."""
    for prefix in (b"o/", b"w/"):
        _drop_members(txn, prefix, group, [node_id])


# ------------------------------------------------------------------ leaving
def _remove_node(txn: Transaction, command: commands.RemoveNode) -> tuple[Result, Sequence[Event]]:
    """Mark a node as leaving, and assign its replicas to other nodes."""
    if is_gone(txn, command.node):
        return ["ok", "gone"], ()
    if node(txn, command.node) is None:
        raise UsageError(f"no node {command.node} is in the cluster; `raftoral nodes` lists them")
    if command.node in leaving_nodes(txn):
        _set_grace(txn, command)
        return ["ok", "leaving"], ()
    if may_vote(txn) == [command.node]:
        last = "that stays" if staying_nodes(txn) == [command.node] else "that votes"
        raise UsageError(
            f"node {command.node} is the last one {last}, and a cluster needs one; to "
            "discard the cluster, stop the node and delete its data folder"
        )
    after = voters_after_removal(txn, command.node, command.living)
    del after[MANAGEMENT]
    _put_groups(txn, after)
    _mark_as_leaving(txn, command.node)
    _set_grace(txn, command)
    return ["ok", "leaving"], (TopologyChanged(),)


def _set_grace(txn: Transaction, command: commands.RemoveNode) -> None:
    if command.grace:
        txn.put(b"q/" + command.node.to_bytes(4, "big"), pack_record([command.grace]))


def _fill_groups(txn: Transaction, living: list[NodeId]) -> tuple[Result, Sequence[Event]]:
    before, after = groups(txn), voters_after_refill(txn, living)
    _put_groups(txn, after)
    return ["ok"], (TopologyChanged(),) if after != before else ()


def _record_placement(txn: Transaction, command: commands.Placed) -> tuple[Result, Sequence[Event]]:
    """Store a group's reported members, unless a newer report is stored."""
    if command.group not in groups(txn):
        raise UsageError(f"no execution group {command.group} is in the cluster")
    reported = last_placement(txn, command.group)
    if reported is not None and command.index <= reported.log_index:
        return ["refused", "stale", "a newer report of the members is stored"], ()
    record = pack_record([command.index, sorted(set(command.members))])
    txn.put(b"a/" + command.group.to_bytes(4, "big"), record)
    return ["ok"], ()


def _forget_node(txn: Transaction, node_id: NodeId) -> tuple[Result, Sequence[Event]]:
    """Move a leaving node to the departed nodes, once no execution group has it as a member."""
    if is_gone(txn, node_id):
        return ["ok"], ()
    key = node_id.to_bytes(4, "big")
    record = txn.get(b"n/" + key)
    if record is None or node_id not in leaving_nodes(txn) or is_placed(txn, node_id):
        return ["refused", "stale", f"node {node_id} is still in a group, or is not leaving"], ()
    txn.put(b"x/" + key, record)
    txn.delete(b"n/" + key)
    txn.delete(b"q/" + key)
    for group in groups(txn):
        _forget_member(txn, group, node_id)
    accepted.forget_node(txn, node_id)
    offers.forget_node(txn, node_id)
    return ["ok"], (TopologyChanged(), NodeForgotten(node_id))


def _accept_code(txn: Transaction, code: commands.AcceptCode) -> tuple[Result, Sequence[Event]]:
    present = [each.id for each in nodes(txn)]
    if code.node in present:
        record = accepted.Accepted(code.is_forced, max(present), code.is_added)
        accepted.add(txn, code.name, code.digest, code.node, record)
        source = accepted.Source(code.since, code.version, code.source, code.helpers)
        accepted.put_source(txn, code.name, source)
    return ["ok"], ()


def _amend(
    txn: Transaction, index: Index, data: bytes, instead_of: str
) -> tuple[Result, Sequence[Event]]:
    """Replace a deployed version's code with the definition in ``data``, if its code hash is ``instead_of``."""
    definition = _definition(data)
    keep = supports(cluster_format(txn), "revisions")
    changed, refusal = catalog.amend(txn, definition, instead_of, keep=keep)
    if refusal:
        return ["refused", "definition_refused", refusal], ()
    return ["ok", changed, index], (Amended(definition),) if changed else ()


def _definition(data: bytes) -> Definition:
    try:
        return Definition.decode(data)
    except CorruptionError as error:
        raise UsageError(str(error)) from None


def _deploy(
    txn: Transaction, index: Index, now: Millis, data: bytes
) -> tuple[Result, Sequence[Event]]:
    """Add a definition on behalf of a node that has its code.

    New runs keep using the previous version until other nodes have the code too. Otherwise, if this node died, no
    node could continue a run of the new version.
    """
    definition = _definition(data)
    standing = catalog.Standing()
    if supports(cluster_format(txn), "standing"):
        before = catalog.for_new_runs(txn, definition.name)
        is_draft = (
            definition.kind == "python"
            and before is not None
            and before.version < definition.version
            and len(staying_nodes(txn)) > 1
        )
        standing = catalog.Standing(catalog.DRAFT if is_draft else catalog.ACTIVE, now)
    added, refusal = catalog.add(txn, definition, standing)
    if refusal:
        return ["refused", "definition_refused", refusal], ()
    if standing.state == catalog.ACTIVE:
        # It may have been deployed earlier as a draft, without code.
        catalog.enact(txn, definition.name, definition.version, now)
    return ["ok", added, index], (Deployed(definition),) if added else ()


def _deploy_all(
    txn: Transaction, index: Index, now: Millis, command: commands.DeployAll
) -> tuple[Result, Sequence[Event]]:
    if command.checked_against and len(command.definitions) != len(command.checked_against):
        raise UsageError("either all definitions were checked against what is deployed, or none")
    standing = catalog.Standing(
        at=now, by=command.by, note=command.note, percent=command.percent, limit=command.limit or ()
    )
    added, refusal = catalog.add_all(
        txn,
        [*map(_definition, command.definitions)],
        command.checked_against,
        standing,
        command.checks,
    )
    if refusal:
        return ["refused", "definition_refused", refusal], ()
    return ["ok", [[each.name, each.version] for each in added], index], [*map(Deployed, added)]


def _set_standing(
    txn: Transaction, now: Millis, command: commands.SetStanding
) -> tuple[Result, Sequence[Event]]:
    """Set a version's state (draft, active, retiring or removed), and its share of the new runs."""
    if command.state not in catalog.STATES:
        raise UsageError(f"a version is {', '.join(catalog.STATES)}, not {command.state!r:.20}")
    state = cast("catalog.State", command.state)
    new = catalog.Standing(
        state, now, command.by, command.note, command.percent, limit=command.limit or ()
    )
    refusal = catalog.set_state(txn, command.name, command.version, new)
    return (["refused", "definition_refused", refusal] if refusal else ["ok"]), ()
