"""Check that the cluster can spare a node, and request its removal.

A group has the voters 1, 2 and 3, and node 2 is down. If an operator removed node 3 and no other node could replace it,
the group would need both 1 and 2, and could commit nothing, not even a correction.

The leaders of the groups carry out the removal asynchronously (see `raftoral.runtime.cluster.members`). A request
is refused, with advice, if it would leave a group without a responding majority. It is also refused if a group
has no such majority now, since the group needs one to remove the node.

Group 0 (`MANAGEMENT`) is the Raft group with the cluster's metadata; ``topology`` is this node's replica of it. The
other groups are *execution groups*, which hold the workflow runs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.errors import Unavailable, UnknownNode, UsageError
from raftoral.ids import MANAGEMENT, NodeId
from raftoral.machines.base import value_of
from raftoral.machines.cluster import management
from raftoral.machines.commands import RemoveNode
from raftoral.values import millis_of

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping
    from datetime import timedelta

    from raftoral.ids import GroupId
    from raftoral.kv import Reader
    from raftoral.runtime.base.routing import Routing


class Removal:
    """Handles requests to remove a node."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing

    async def request(self, id_or_name: int | str, grace: timedelta | None = None) -> NodeId | None:
        """Mark a node as leaving in group 0. Return its id, or None if it has already left.

        ``grace`` is how long the node's running activities have to finish; None selects the configured default.
        Repeating the request changes only that period. Raises:

        - `UnknownNode` if there is no such node.
        - `UsageError` if it is the last node, or if a group has no majority or would lose it.
        - `Unavailable` if group 0 cannot commit now.
        """
        # ``topology`` is a live view, so it is up to date after the barrier.
        topology, reachable = self._routing.topology, self._reachable()
        try:
            await self._routing.barrier(MANAGEMENT)
        except Unavailable:
            voters = self._routing.voters(MANAGEMENT)
            raise Unavailable(_no_quorum_message(voters, reachable)) from None
        node = find(topology, id_or_name)
        current_voters = {group: self._routing.voters(group) for group in self._routing.groups()}
        check_quorums(topology, node, reachable, current_voters)
        # In the command, 0 selects the configured default. So a stated period of 0 is sent as 1 ms.
        grace_ms = 0 if grace is None else max(1, millis_of(grace))
        # The leaving node's replicas move only to the `living` nodes.
        command = RemoveNode(node, living=sorted(reachable), grace=grace_ms).encode()
        result = await self._routing.propose(MANAGEMENT, command)
        return None if value_of(result) == "gone" else node

    def _reachable(self) -> set[NodeId]:
        """Return this node and the nodes that it is connected to."""
        routing = self._routing
        return {
            each.id
            for each in management.nodes(routing.topology)
            if each.id == routing.node or routing.is_connected(each.id)
        }


def find(topology: Reader, id_or_name: int | str) -> NodeId:
    """Return the id of a current or former node, given its name or its id (as an int or a string)."""
    present = {each.id: each.name for each in management.nodes(topology)}
    known = {each.id: each.name for each in management.departed_nodes(topology).values()} | present
    is_number = isinstance(id_or_name, int) or (id_or_name.isascii() and id_or_name.isdecimal())
    number = int(id_or_name) if is_number else 0  # No node has the id 0.
    if number in known:
        return NodeId(number)
    for names in (present, known):
        # Newest first: a node that lost its disk rejoins under the same name.
        for node, name in reversed(names.items()):
            if name == id_or_name:
                return node
    listed = ", ".join(f"{node} ({name})" for node, name in present.items())
    raise UnknownNode(f"there is no node {id_or_name!r:.60}; the nodes are: {listed}")


def check_quorums(
    topology: Reader,
    node: NodeId,
    reachable: Collection[NodeId],
    current_voters: Mapping[GroupId, Collection[NodeId]],
) -> None:
    """Raise `UsageError` if one of the node's groups has no quorum to remove it, or would have none afterwards.

    ``current_voters`` maps each execution group to its current voters.
    """
    # First, each group of the node needs a majority now, to commit the removal.
    for group, voters in current_voters.items():
        # `placement` has the members that the group has last reported to group 0, or is None if it has not reported.
        placement = management.last_placement(topology, group)
        silent = sorted(set(voters) - set(reachable))
        is_member = placement is not None and node in placement.members
        if is_member and _lacks_majority(voters, silent):
            raise UsageError(
                f"node {node} cannot leave group {group} now, because the group has no majority: of its "
                f"voters {_join_ids(voters)}, {_join_ids(silent)} do not respond. Start enough of them to "
                "form a majority, then try again. If their data is permanently lost, see `raftoral recover "
                "--help`"
            ).as_temporary()
    if node not in management.staying_nodes(topology):
        return  # It is already leaving, so the rest was checked by the first request.
    # Second, each group needs a majority afterwards, with the voters that it would then have.
    voters_before = management.groups(topology)
    for group, remaining in management.voters_after_removal(topology, node, reachable).items():
        # If the node does not vote in an execution group, its removal changes no majority there. `voters_before` lacks
        # group 0, which is always checked.
        if group != MANAGEMENT and node not in voters_before[group]:
            continue
        silent = sorted(set(remaining) - set(reachable))
        # If no voter remains, this is the last node. Group 0 refuses that itself, with a better message.
        if remaining and _lacks_majority(remaining, silent):
            raise UsageError(
                f"without node {node}, group {group} would be nodes {_join_ids(remaining)}, of which "
                f"{_join_ids(silent)} do not respond, so it would have no majority. Start them, or remove "
                "them first"
            )


def _lacks_majority(voters: Collection[NodeId], silent: Collection[NodeId]) -> bool:
    """Return whether at least half of the voters are ``silent``, so that the others cannot commit."""
    return 2 * len(silent) >= len(voters)


def _no_quorum_message(voters: Collection[NodeId], reachable: Collection[NodeId]) -> str:
    """Explain why group 0 cannot commit, and what to do about it."""
    silent = sorted(set(voters) - set(reachable))
    if not _lacks_majority(voters, silent):
        return "group 0 currently has no leader; try again"
    return (
        f"group 0 has no majority: of its voters {_join_ids(voters)}, {_join_ids(silent)} do not "
        "respond. Start enough of them to form a majority, then try again"
    )


def _join_ids(nodes: Collection[NodeId]) -> str:
    return " and ".join(str(node) for node in sorted(nodes)) or "none"
