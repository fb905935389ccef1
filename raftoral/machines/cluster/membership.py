"""Applies the commands that change which nodes are in the cluster, and in which groups.

These functions run in the state machine of group 0, the Raft group with the cluster's metadata. The other groups,
the *execution groups*, store the runs. These functions choose the *target* members of each. The group's leader then
adds and removes members through its own log (`raftoral.runtime.cluster.members`), and reports them. A group is *stable*
while its report equals its target.
`raftoral.machines.cluster.management` reads the keys that this module writes.

Suppose that an operator removes node 3, which votes in groups 1 and 2. That takes several commits in each group, and
any node may fail meanwhile, node 3 included. So no node keeps a plan in its memory: all progress is in group 0.

A node leaves in three steps, so that any leader can continue the removal at any point:

1. The node is marked as leaving (`RemoveNode`).
2. The groups change their members and report them (`Placed`).
3. Once it is in no execution group, the node is removed (`ForgetNode`). Its id is never reused.

A node can also be moved out of a single group for balance (`MoveMember`). Once the group has reported members
without it, the node deletes its data and reports that (`Closed`). Until then it cannot rejoin the group. The same
moves take the groups to a new number of replicas (`SetReplicas`), one member at a time.

There are two kinds of learners. An *in-memory* node has no disk, and is a learner if the cluster has nodes with disks.
And a node that votes in no execution group gets a *seat* in one: it is a learner there, so that it can execute runs. A
node that gives up its seat counts as moved out.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftoral.codec import pack_record
from raftoral.errors import UsageError
from raftoral.formats import supports
from raftoral.ids import MANAGEMENT, NO_NODE, GroupId, NodeId
from raftoral.machines.base import ok_result, refused_result
from raftoral.machines.cluster import (
    added_groups,
    dev_clock,
    management,
    offers,
    schedule_votes,
)
from raftoral.machines.cluster.management import (
    NAME_LENGTH_MAX,
    Event,
    Node,
    NodeForgotten,
    Result,
    TopologyChanged,
)
from raftoral.registry import accepted

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Sequence

    from raftoral.kv import Transaction
    from raftoral.machines import commands

# The prefixes of the keys for each node.
_NODES: Final = b"n/"
"""Its record."""
_LEAVING: Final = b"q/"
"""It is leaving."""
_DEPARTED: Final = b"x/"
"""It has left."""
_JOINS: Final = b"j/"
"""Its id, by its join nonce."""

# The prefixes of the keys for each group.
_VOTERS: Final = b"g/"
"""Its target voters."""
_LEARNERS: Final = b"l/"
"""Its target learners, the members without a vote."""
_REPORTED: Final = b"a/"
"""The members that it has last reported."""
_INCOMING: Final = b"i/"
"""The member that it is growing by, until that has caught up."""
_MOVED_OUT: Final = b"o/"
"""The nodes that were moved out, and may still have its data."""
_FORMER_SEATS: Final = b"w/"
"""The former seats, which may still be members."""


def add_groups(txn: Transaction, count: int) -> tuple[Result, Sequence[Event]]:
    """Add groups up to ``count``, and choose their members as for any vacancy."""
    management.check_growth(txn, count)
    targets = management.groups(txn)
    if not (added := [*map(GroupId, range(len(targets) + 1, count + 1))]):
        return ok_result(), ()
    empty: dict[GroupId, list[NodeId]] = {group: [] for group in added}
    filled = management.fill_vacancies(
        txn, empty | targets, management.may_vote(txn), management.replicas(txn)
    )
    voters = {group: filled[group] for group in added}
    _put_groups(txn, voters)
    # Record that the cluster is growing, and with which voters each new group starts.
    added_groups.add(txn, voters)
    # The nodes that may not vote are in-memory learners. Each becomes a learner in some of the new groups.
    non_voters = {*management.staying_nodes(txn)}.difference(management.may_vote(txn))
    for node_id in sorted(non_voters):
        _assign_learner_groups(txn, node_id, added)
    return ok_result(), (TopologyChanged(),)


def add_node(txn: Transaction, command: commands.AddNode) -> tuple[Result, Sequence[Event]]:
    """Assign the next node id, and add the node to every group with a vacancy, or to some as a learner."""
    if not command.nonce:
        raise UsageError("a joining node must send a nonce, so that its request can be repeated")
    joined = txn.get(_JOINS + command.nonce.encode())
    if joined is not None:  # The request is repeated.
        node_id = NodeId(int.from_bytes(joined, "big"))
        if management.is_gone(txn, node_id):
            raise UsageError(
                f"the node of this data folder, {node_id}, was removed from the cluster; start with "
                "an empty --data folder to join as a new node"
            )
        return ok_result(node_id), ()
    if len(command.name) > NAME_LENGTH_MAX or len(command.address) > NAME_LENGTH_MAX:
        raise UsageError(f"a node's name and address have at most {NAME_LENGTH_MAX} characters")
    present = list(management.nodes(txn))
    # A developer has moved this node's clock ahead, and another node's would disagree with it.
    if present and dev_clock.offset(txn):
        raise UsageError(
            "no node can join a development node whose clock was advanced; start the cluster with empty data folders"
        )
    used_ids = [*(each.id for each in present), *management.departed_nodes(txn)]
    new_id = NodeId(max(used_ids, default=0) + 1)
    remaining = management.staying_nodes(txn)
    # A node that has lost its disk joins with a new id, and replaces the node that it was.
    former = management.node(txn, command.replaces) if command.replaces in remaining else None
    name = command.name or (former.name if former is not None else f"node-{new_id}")
    _check_name_is_free(txn, name, present, remaining, former)
    is_learner = command.in_memory and _is_learner(
        former, [each for each in present if each.id in remaining]
    )
    txn.put(_JOINS + command.nonce.encode(), new_id.to_bytes(4, "big"))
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
        _replace_in_groups(txn, former.id, new_id)
    if is_learner:
        _assign_learner_groups(txn, new_id, management.groups(txn))
    else:
        _put_groups(
            txn,
            management.fill_vacancies(
                txn, management.groups(txn), [new_id], management.replicas(txn)
            ),
        )
    return ok_result(new_id), (TopologyChanged(),)


def _check_name_is_free(
    txn: Transaction,
    name: str,
    present: list[Node],
    remaining: Container[NodeId],
    former: Node | None,
) -> None:
    """Raise `UsageError` if another node has a name, apart from the ``former`` one that the newcomer replaces."""
    # The name of a leaving node is free again. But release 0.2 kept it reserved, and while the cluster has that
    # release's format, all nodes must decide as it does.
    named = [
        each
        for each in present
        if each.id in remaining or not supports(management.cluster_format(txn), "former_names")
    ]
    if any(each.name == name and each != former for each in named):
        raise UsageError(
            f"a node called {name!r} is in the cluster already; start this one with another --name"
        )


def _replace_in_groups(txn: Transaction, former: NodeId, new: NodeId) -> None:
    """Let a new node replace a former one in all its groups."""
    _mark_as_leaving(txn, former)
    groups = {
        group: [new if each == former else each for each in members]
        for group, members in management.groups(txn).items()
    }
    _put_groups(txn, groups)


def _is_learner(former: Node | None, remaining: list[Node]) -> bool:
    """Return whether a joining in-memory node is a learner. It may not replace a node that has a disk.

    A node without a disk forgets its votes when it stops, so it votes only if no node has a disk. ``former`` is the
    node that it replaces, if any. ``remaining`` are the nodes that are not leaving.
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
    by_group = {group: management.learners(txn).get(group, []) for group in among}
    # With 3 replicas, 8 groups and 5 nodes, the node joins 24 / 5 groups, and so 5.
    all_replicas = management.replicas(txn) * len(by_group)
    # This division rounds up.
    share = -(-all_replicas // len(management.staying_nodes(txn)))
    for group in sorted(by_group, key=lambda each: (len(by_group[each]), each))[:share]:
        txn.put(_LEARNERS + group.to_bytes(4, "big"), pack_record([*by_group[group], node_id]))


def _mark_as_leaving(txn: Transaction, node_id: NodeId) -> None:
    """Mark a node as leaving, and remove it from the target learners of all groups."""
    for group, seated in management.seats(txn):
        if seated == node_id:
            _end_seat(txn, group, node_id)
    txn.put(_LEAVING + node_id.to_bytes(4, "big"), b"")
    for group, members in management.learners(txn).items():
        if node_id in members:
            _drop_members(txn, _LEARNERS, group, [node_id])


def _put_groups(txn: Transaction, targets: dict[GroupId, list[NodeId]]) -> None:
    """Store target voters, and drop the seats and the moved-out and incoming entries that they make obsolete."""
    for group, members in targets.items():
        txn.put(_VOTERS + group.to_bytes(4, "big"), pack_record(members))
        # A target voter is no longer a learner, a former seat or a moved-out node.
        for prefix in (_LEARNERS, _FORMER_SEATS, _MOVED_OUT):
            _drop_members(txn, prefix, group, members)
        incoming = management.incoming_node(txn, group)
        learners = management.members_of(txn, _LEARNERS, group)
        # If the node that the group was growing by is no longer a target member, stop waiting for it to catch up.
        if incoming not in (NO_NODE, *members, *learners):
            txn.delete(_INCOMING + group.to_bytes(4, "big"))


def _add_member(txn: Transaction, prefix: bytes, group: GroupId, node_id: NodeId) -> None:
    """Append a node to the list that a group has under ``prefix``."""
    members = [*management.members_of(txn, prefix, group), node_id]
    txn.put(prefix + group.to_bytes(4, "big"), pack_record(members))


def _drop_members(
    txn: Transaction, prefix: bytes, group: GroupId, dropped: Collection[NodeId]
) -> None:
    """Remove nodes from the list that a group has under ``prefix``, and delete the list if it becomes empty."""
    members = management.members_of(txn, prefix, group)
    if rest := [each for each in members if each not in dropped]:
        txn.put(prefix + group.to_bytes(4, "big"), pack_record(rest))
    elif members:
        txn.delete(prefix + group.to_bytes(4, "big"))


def _put_node(txn: Transaction, new: Node) -> None:
    # Omit the unset fields at the end, except the first three, so that the bytes are those that older releases store.
    record = [new.name, new.address, new.http, new.zone, new.in_memory, new.learns]
    while not record[-1] and len(record) > 3:
        record.pop()
    txn.put(_NODES + new.id.to_bytes(4, "big"), pack_record(record))


def move_node(txn: Transaction, command: commands.MoveNode) -> tuple[Result, Sequence[Event]]:
    """Change the addresses of a node."""
    existing = management.node(txn, command.node)
    if existing is None:
        raise UsageError(f"no node {command.node} is in the cluster")
    _put_node(txn, replace(existing, address=command.address, http=command.http))
    return ok_result(), (TopologyChanged(),)


def set_zone(txn: Transaction, node_id: NodeId, zone: str) -> tuple[Result, Sequence[Event]]:
    """Change the zone of a node."""
    existing = management.node(txn, node_id)
    if existing is None:
        raise UsageError(f"no node {node_id} is in the cluster")
    if len(zone) > NAME_LENGTH_MAX:
        raise UsageError(f"a zone's name has at most {NAME_LENGTH_MAX} characters")
    _put_node(txn, replace(existing, zone=zone))
    return ok_result(), (TopologyChanged(),)


def move_member(txn: Transaction, move: commands.MoveMember) -> tuple[Result, Sequence[Event]]:
    """Change a group's target voters. The group must be stable, unless this move reverts an earlier one."""
    members = management.members_of(txn, _VOTERS, move.group)
    # The new voter must be able to vote, and must not be in the midst of deleting its old data of this group.
    is_eligible = (
        move.into in management.may_vote(txn)
        and move.into not in members
        and management.may_enter(txn, move.group, move.into)
    )
    # Suppose that node 3 was just replaced by node 4, and the group has not finished that change. A move back to node 3
    # reverts it, so it need not wait until the group is stable.
    is_stable = move.group in management.stable_groups(txn)
    must_wait = not is_stable and move.into not in management.moved_out_nodes(txn, move.group)
    # A move replaces the voter `out` by `into`. Without `out` it grows the group, and without `into` it shrinks it, in
    # both cases only towards the cluster's number of replicas.
    may_leave = move.out in members if move.out else management.may_grow(txn, members)
    may_join = is_eligible if move.into else management.may_shrink(txn, members)
    if not may_leave or not may_join or must_wait:
        return refused_result("stale", f"group {move.group} has changed, or is changing"), ()
    after = [each for each in (*members, move.into) if each not in (move.out, NO_NODE)]
    _put_groups(txn, {move.group: after})
    if move.out:
        # It counts as moved out until it has deleted its data.
        _add_member(txn, _MOVED_OUT, move.group, move.out)
    else:
        # The group counts as growing until this node has caught up (`Promoted`).
        txn.put(_INCOMING + move.group.to_bytes(4, "big"), pack_record([move.into]))
    return ok_result(), (TopologyChanged(),)


def change_seat(txn: Transaction, seat: commands.Seat) -> tuple[Result, Sequence[Event]]:
    """Add or remove a seat in a stable group."""
    group, node_id = seat.group, seat.node
    if group not in management.stable_groups(txn):
        is_allowed = False
    # The node takes a seat. Otherwise it gives one up.
    elif seat.takes:
        # It must be no member yet, and must have deleted any data that it had of this group.
        taken = (*management.target_members(txn)[group], *management.moved_out_nodes(txn, group))
        is_allowed = node_id in management.may_vote(txn) and node_id not in taken
    else:
        is_allowed = (group, node_id) in management.seats(txn)
    if not is_allowed:
        return refused_result("stale", f"group {group} has changed, or is changing"), ()
    if seat.takes:
        _add_member(txn, _LEARNERS, group, node_id)
        # The group counts as growing until this node has caught up (`Promoted`).
        txn.put(_INCOMING + group.to_bytes(4, "big"), pack_record([node_id]))
    else:
        _end_seat(txn, group, node_id)
        _add_member(txn, _MOVED_OUT, group, node_id)
    return ok_result(), (TopologyChanged(),)


def _end_seat(txn: Transaction, group: GroupId, node_id: NodeId) -> None:
    """Remove a seat from the target learners, and list it as a former seat.

    The node stays a member until the group's leader removes it. A report does not say who votes, so without that list
    the node would be taken for a voter meanwhile.
    """
    _drop_members(txn, _LEARNERS, group, [node_id])
    _drop_members(txn, _INCOMING, group, [node_id])
    _add_member(txn, _FORMER_SEATS, group, node_id)


def record_closed(txn: Transaction, command: commands.Closed) -> tuple[Result, Sequence[Event]]:
    """Record that a moved-out node has deleted its data of a group, so that it may rejoin."""
    reported = management.last_placement(txn, command.group)
    # `command.index` identifies the group's report in which the node saw that it was removed. That must be the latest
    # report, and must lack the node. Otherwise this may be a late duplicate, and the node may have rejoined and have
    # new data.
    if reported is None or reported.log_index != command.index or command.node in reported.members:
        return refused_result(
            "stale", f"group {command.group} has since reported different members"
        ), ()
    if command.node in management.moved_out_nodes(txn, command.group):
        _forget_member(txn, command.group, command.node)
    return ok_result(), ()


def _forget_member(txn: Transaction, group: GroupId, node_id: NodeId) -> None:
    """Drop what is recorded about a former member of a group."""
    for prefix in (_MOVED_OUT, _FORMER_SEATS):
        _drop_members(txn, prefix, group, [node_id])


def remove_node(txn: Transaction, command: commands.RemoveNode) -> tuple[Result, Sequence[Event]]:
    """Mark a node as leaving, and assign its replicas to other nodes."""
    if management.is_gone(txn, command.node):
        return ok_result("gone"), ()
    if management.node(txn, command.node) is None:
        raise UsageError(f"no node {command.node} is in the cluster; `raftoral nodes` lists them")
    if command.node in management.leaving_nodes(txn):
        _set_grace(txn, command)
        return ok_result("leaving"), ()
    # Without a node that may vote, no group could commit again.
    if management.may_vote(txn) == [command.node]:
        last = "that stays" if management.staying_nodes(txn) == [command.node] else "that votes"
        raise UsageError(
            f"node {command.node} is the last one {last}, and a cluster needs one; to "
            "discard the cluster, stop the node and delete its data folder"
        )
    # Choose the voters that take its place. `command.living` are the nodes that count as alive for that choice.
    after = management.voters_after_removal(txn, command.node, command.living)
    # The voters of group 0 are not stored, but derived from the nodes.
    del after[MANAGEMENT]
    _put_groups(txn, after)
    _mark_as_leaving(txn, command.node)
    _set_grace(txn, command)
    return ok_result("leaving"), (TopologyChanged(),)


def _set_grace(txn: Transaction, command: commands.RemoveNode) -> None:
    """Store how long a leaving node's attempts may take to finish, if the command says so."""
    if command.grace:
        txn.put(_LEAVING + command.node.to_bytes(4, "big"), pack_record([command.grace]))


def fill_groups(txn: Transaction, living: list[NodeId]) -> tuple[Result, Sequence[Event]]:
    """Fill the vacancies of all groups from the ``living`` nodes."""
    before, after = management.groups(txn), management.voters_after_refill(txn, living)
    _put_groups(txn, after)
    return ok_result(), (TopologyChanged(),) if after != before else ()


def record_placement(txn: Transaction, command: commands.Placed) -> tuple[Result, Sequence[Event]]:
    """Store a group's reported members, unless a newer report is stored."""
    if command.group not in management.groups(txn):
        raise UsageError(f"no execution group {command.group} is in the cluster")
    reported = management.last_placement(txn, command.group)
    if reported is not None and command.index <= reported.log_index:
        return refused_result("stale", "a newer report of the members is stored"), ()
    record = pack_record([command.index, sorted(set(command.members))])
    txn.put(_REPORTED + command.group.to_bytes(4, "big"), record)
    return ok_result(), ()


def forget_node(txn: Transaction, node_id: NodeId) -> tuple[Result, Sequence[Event]]:
    """Move a leaving node to the departed nodes, once no execution group has it as a member."""
    if management.is_gone(txn, node_id):
        return ok_result(), ()
    key = node_id.to_bytes(4, "big")
    record = txn.get(_NODES + key)
    if (
        record is None
        or node_id not in management.leaving_nodes(txn)
        or management.is_placed(txn, node_id)
    ):
        return refused_result("stale", f"node {node_id} is still in a group, or is not leaving"), ()
    txn.put(_DEPARTED + key, record)
    txn.delete(_NODES + key)
    txn.delete(_LEAVING + key)
    for group in management.groups(txn):
        _forget_member(txn, group, node_id)
    # Forget which code it has run, which activities it has, and which schedules it declares.
    accepted.forget_node(txn, node_id)
    offers.forget_node(txn, node_id)
    schedule_votes.forget_node(txn, node_id)
    return ok_result(), (TopologyChanged(), NodeForgotten(node_id))
