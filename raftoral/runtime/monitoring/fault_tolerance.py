"""The health checks that say whether the cluster can commit, and how many more nodes may fail.

One of three nodes has crashed. Runs continue, so nobody may notice, but the next failure would stop them. These checks
then return the warnings `node_silent` and `no_spare`, and `survives` returns 0. If the node runs and only a link to it
is down, a restart would not help, so `link_cut` takes the place of `node_silent`. All are pure functions of a
`ClusterSnapshot`.

A cluster has many Raft groups. Group 0 stores the cluster's metadata, and the others store runs. In a `GroupView`,
``members`` are the group's current voters and ``meant`` its intended ones. In a `NodeView`, ``alive`` is true for the
node that runs the checks and those connected to it. ``leaving`` marks a node that is being removed, and ``stopped`` one
that was stopped less than a minute ago.

A group's *spare* is the number of voters that it can still lose: 1 if all three respond, and 0 if two do. A voter
*lags* if it responds but does not catch up, so it could not stand in for another. A *storage-only* node votes, but has
no application, and so executes no runs.

Each node reports what it observes, its *symptoms*. They list the peers that have been ``unreachable`` for a while, the
``steady`` ones that were connected all that time, and the ``unstable`` ones whose connections keep dropping.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from raftoral.interface.views import WarningView
from raftoral.runtime.monitoring.cluster_snapshot import (
    NAMED_MAX,
    ClusterSnapshot,
    group_names,
    node_name,
    node_names,
    reported_symptoms,
)
from raftoral.runtime.monitoring.lag import LAG_S

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from raftoral.interface.views import GroupView, NodeView


def check_majorities(cluster: ClusterSnapshot) -> Iterator[WarningView]:
    """Warn of groups without a majority or, if there are none, that this node is not ready."""
    if lost := _without_majority(cluster):
        missing = _unresponsive(cluster, {node for group in lost for node in group.members})
        yield WarningView(
            "no_majority",
            "error",
            f"{group_names(lost)} cannot commit, because a majority of the voters is not responding: "
            f"{node_names(missing)}",
            "Restart these nodes. If their disks are permanently lost, stop the other nodes; then "
            "`raftoral recover --data FOLDER` rebuilds the cluster from the remaining data",
        )
    elif cluster.waiting:
        yield WarningView(
            "waiting",
            "error",
            f"this node cannot serve requests yet: {cluster.waiting}",
            "This should resolve within seconds; if it does not, check the nodes' logs",
        )


def _without_majority(cluster: ClusterSnapshot) -> list[GroupView]:
    return [each for each in cluster.groups if each.members and _spare(cluster, each) < 0]


def check_unresponsive_nodes(cluster: ClusterSnapshot) -> Iterator[WarningView]:
    """Warn of each node that does not respond. One that has announced its stop gets only a note at first."""
    # The nodes in `cut_off` are running, and only a link is down. `check_links` reports that.
    cut_off = {node for link in _cut_links(cluster) for node in link}
    can_remove = not _without_majority(cluster)
    for node in cluster.nodes:
        if node.alive or node.leaving or node.id in cut_off:
            continue
        if node.stopped:
            text = f"{node_name(node)} has just stopped"
            hint = "It is probably restarting. Unless it returns within a minute, this becomes a warning"
            yield WarningView("node_stopped", "note", text, hint, node=node.id)
        else:
            yield WarningView(
                "node_silent",
                "warning",
                f"{node_name(node)} is not responding",
                f"Restart it. If it is permanently lost, run `raftoral nodes remove {node.id}` and add a new node"
                if can_remove
                else "Restart it. Removing or replacing a node needs a majority",
                node=node.id,
            )


def check_fault_tolerance(cluster: ClusterSnapshot) -> Iterator[WarningView]:
    """Warn of groups that would lose their majority if one more node failed."""
    staying = [each for each in cluster.nodes if not each.leaving]
    # A cluster of one or two nodes never has a spare. While all of them respond, that gets only a note.
    if len(staying) in (1, 2) and all(each.alive for each in staying):
        yield _few_nodes_note(staying)
        return
    yield from _check_lag(cluster)
    # `_check_lag` has covered the groups with a lagging voter.
    if at_risk := [
        each
        for each in cluster.groups
        if _spare(cluster, each) == 0 and not _lagging(cluster, each)
    ]:
        unresponsive = _unresponsive(cluster, {node for group in at_risk for node in group.members})
        if unresponsive and all(each.stopped for each in unresponsive):
            # They are probably restarting. Operators may alert on the code `no_spare`, so this note has another.
            yield WarningView(
                "spare_stopped",
                "note",
                f"no spare is left without {node_names(unresponsive)}: if one more node stops, {group_names(at_risk)} "
                "will have no majority",
                "Stop no other node yet. A restarted node is a spare again once its /readyz succeeds",
            )
            return
        if _cut_links(cluster):
            advice = "Repair the links between the nodes"
        elif unresponsive:
            advice = _restart_hint(cluster, unresponsive)
        else:
            advice = (
                "Each group needs three nodes with a data folder. If there are three, `raftoral groups "
                "--why` shows the pending moves"
            )
        problem = f"if one more node fails, {group_names(at_risk)} will have no majority"
        yield WarningView("no_spare", "warning", problem, advice)


def _few_nodes_note(staying: Sequence[NodeView]) -> WarningView:
    """Return the note for a cluster that has only these one or two nodes."""
    hint = (
        "Keep a single node's folder on a replicated volume. Three nodes survive one failure: start more with "
        f"`raftoral start --join {staying[0].address}`"
    )
    # A storage-only node is the cheapest third vote.
    if len(staying) == 2 and not any(each.storage_only for each in staying):
        hint = (
            "Three nodes survive one failure. The third needs its own machine, but no application: "
            f"`raftoral start --storage-only --data FOLDER --join {staying[0].address}`, "
            "with its own --listen and --tls"
        )
    return WarningView(
        "few_nodes",
        "note",
        "the cluster has one node, so it stops if that node fails"
        if len(staying) == 1
        else "the cluster has two nodes, and needs both of them",
        hint,
    )


def _check_lag(cluster: ClusterSnapshot) -> Iterator[WarningView]:
    """Warn of groups that have a majority, but no spare once their lagging voters are left out.

    Suppose that all three voters respond, so the spare is 1. If one of them lags, the other two still commit, but
    neither may fail. If two lag, the group cannot commit until one of those has caught up.
    """
    groups = [
        each
        for each in cluster.groups
        if 0 <= _spare(cluster, each) <= len(_lagging(cluster, each)) and _lagging(cluster, each)
    ]
    if not groups:
        return
    lagging = {node for each in groups for node in _lagging(cluster, each)}
    names = node_names([each for each in cluster.nodes if each.id in lagging])
    if waiting := [each for each in groups if _spare(cluster, each) < len(_lagging(cluster, each))]:
        effect = f"{group_names(waiting)} cannot commit until a lagging voter has caught up"
    else:
        effect = (
            f"if one more node fails, {group_names(groups)} will have to wait for a lagging voter"
        )
    yield WarningView(
        "no_spare",
        "warning",
        f"{effect}; more than {LAG_S} s behind: {names}",
        "Stop no other node until this has passed. If it stays, check the lagging node's link and disk, and that "
        "the other nodes can connect to its address",
    )


def _restart_hint(cluster: ClusterSnapshot, nodes: Sequence[NodeView]) -> str:
    restart = f"Restart {node_names(nodes)}"
    if _without_majority(cluster):
        return restart  # A removal needs a majority.
    if len(nodes) == 1:
        return f"{restart}, or remove it and add a new node"
    return f"{restart}, or remove them and add new nodes"


def check_replicas(cluster: ClusterSnapshot) -> Iterator[WarningView]:
    """Warn if there are too few voting nodes for five replicas. `check_fault_tolerance` covers three."""
    # Group 0 has up to five intended voters, so their number shows how many nodes can vote.
    voters = min(
        (len(each.meant) for each in cluster.groups if not each.id), default=cluster.replicas
    )
    if cluster.replicas > 3 and voters < cluster.replicas:
        yield WarningView(
            "few_replicas",
            "warning",
            f"the cluster is set to {cluster.replicas} replicas, but has voting nodes for only {voters}",
            f"Add {cluster.replicas - voters} more with data folders, or run `raftoral replicas 3`",
        )


def survives(cluster: ClusterSnapshot, voters: Mapping[int, list[int]]) -> int:
    """Return how many more nodes can fail without stopping any group; -1 if a group has already stopped.

    ``voters`` holds the voters that each leader reports, by group id. They are preferred to those in the group's view,
    because a node that is joining a group has no voter list or a stale one. A lagging voter is no spare.
    """

    def spare(group: GroupView) -> int:
        if group.id in voters:
            return _ready_spare(cluster, replace(group, members=voters[group.id]))
        if group.term and group.members:
            return _ready_spare(cluster, group)
        # No member has reported on this group (its term is 0), or its voters are unknown. So promise no spare.
        return min(0, _spare(cluster, replace(group, members=group.members or group.meant)))

    with_application = {each.id for each in cluster.nodes if each.alive and not each.storage_only}
    spares = [*map(spare, cluster.groups)]
    # A group's runs also stop if only storage-only members are left, so one member with the application must remain.
    if any(each.storage_only for each in cluster.nodes):
        for group in cluster.groups:
            ready = with_application.intersection(group.members) - _lagging(cluster, group)
            spares.append(max(0, len(ready) - 1))
    return max(-1, min(spares, default=-1))


def _spare(cluster: ClusterSnapshot, group: GroupView) -> int:
    """Return how many more voters a group can lose; negative if it has no majority."""
    unresponsive = _unresponsive(cluster, group.members)
    return len(group.members) - len(unresponsive) - (len(group.members) // 2 + 1)


def _ready_spare(cluster: ClusterSnapshot, group: GroupView) -> int:
    """Like `_spare`, but without the lagging voters. Lag alone never makes it negative."""
    spare = _spare(cluster, group)
    return spare if spare < 0 else max(0, spare - len(_lagging(cluster, group)))


def _lagging(cluster: ClusterSnapshot, group: GroupView) -> set[int]:
    """Return the responsive voters that the group's leader reports as lagging."""
    # Each row of ``lagging`` starts with a group and one of its members. That may be a learner, which has no vote.
    reported = {
        node
        for each in cluster.symptoms.values()
        for group_id, node, *_ in each.lagging
        if group_id == group.id and node in group.members
    }
    return reported - {each.id for each in _unresponsive(cluster, reported)}


def _unresponsive(cluster: ClusterSnapshot, members: Iterable[int]) -> list[NodeView]:
    ids = set(members)
    return [each for each in cluster.nodes if each.id in ids and not each.alive]


def _cut_links(cluster: ClusterSnapshot) -> list[tuple[int, int]]:
    """Return the pairs of nodes without a connection, of which each is known to be running.

    An unreachable peer may simply be down. It is known to run if it has itself reported the same link as lost, or if a
    third node has a steady connection to it. Each pair has the lower id first, so that a link counts once.
    """
    reports = reported_symptoms(cluster)
    staying = {node.id for node in cluster.nodes if not node.leaving}

    def is_running(peer: int, cut_off_from: NodeView) -> bool:
        for witness, seen in reports:
            if witness.id == peer:
                confirms = cut_off_from.id in seen.unreachable
            else:
                confirms = peer in seen.steady
            if confirms and witness is not cut_off_from:
                return True
        return False

    return sorted(
        {
            (min(node.id, peer), max(node.id, peer))
            for node, symptoms in reports
            for peer in staying.intersection(symptoms.unreachable)
            if is_running(peer, cut_off_from=node)
        }
    )


def check_links(cluster: ClusterSnapshot) -> Iterator[WarningView]:
    """Warn of running nodes that cannot connect to each other, and of connections that keep dropping."""
    nodes = {each.id: each for each in cluster.nodes}
    if cut := _cut_links(cluster):
        one, other = (nodes[each].address for each in cut[0])
        yield WarningView(
            "link_cut",
            "error",
            f"running nodes cannot connect to each other: {_pairs(nodes, cut)}",
            f"Check the network, its MTU and the firewalls between {one} and {other}, "
            "in both directions. The nodes reconnect automatically",
        )
    unstable = {
        (min(node.id, peer), max(node.id, peer))
        for node, symptoms in reported_symptoms(cluster)
        for peer in symptoms.unstable
        if peer in nodes
    }
    if links := sorted(unstable.difference(cut)):
        yield WarningView(
            "link_unstable",
            "warning",
            f"connections keep dropping: {_pairs(nodes, links)}",
            "Check these nodes' logs. The usual causes are a very slow disk, a lack of CPU time, "
            "a slow or lossy link, and a process that keeps restarting",
        )


def _pairs(nodes: Mapping[int, NodeView], links: Sequence[tuple[int, int]]) -> str:
    """Format a list of links, abbreviating a long one."""
    more = f"; and {len(links) - NAMED_MAX} more pairs" if len(links) > NAMED_MAX else ""
    return (
        "; ".join(f"{node_name(nodes[a])} and {node_name(nodes[b])}" for a, b in links[:NAMED_MAX])
        + more
    )
