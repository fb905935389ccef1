"""Divide each group's new runs among its members, so that all nodes own about equally many.

A run's *owner* is the member of its Raft group that executes it. Usually that is the group's leader, whose proposals
have the shortest path. But with 12 groups and 24 nodes, half of the nodes would then be idle. Dividing each group's
runs equally among its members is not enough either: 12 nodes have two of the 36 replicas, and would own twice as many
runs as the others.

A member's *share* is the fraction of a group's new runs that it owns. A node that is in several groups gets a smaller
share of each. Shares only guide the owner that a start proposes, so nodes need not agree on them.

Source: iterative proportional fitting (Deming and Stephan, 1940).
"""

from __future__ import annotations

from collections import defaultdict
from hashlib import blake2b
from typing import TYPE_CHECKING, Final, TypeAlias

from raftoral.ids import NO_NODE
from raftoral.machines.cluster import management

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from raftoral.ids import GroupId, NodeId, RunId
    from raftoral.kv import Reader

FITTING_ROUNDS: Final = 20

Shares: TypeAlias = "dict[GroupId, dict[NodeId, float]]"
"""The share of each member, by group. The shares of one group add up to 1."""


def planned(reader: Reader) -> Shares:
    """Return the shares of the target members. Empty if every node can lead a group: then leaders own new runs."""
    # The *target* members of a group are those that it should have; it may still be adding them. The *staying* nodes
    # are all but those that are being removed. ``members`` has one item for each group.
    members = management.target_members(reader)
    return fit(members) if len(management.staying_nodes(reader)) > len(members) else {}


def fit(members: Mapping[GroupId, Collection[NodeId]]) -> Shares:
    """Return the shares that make the nodes' totals as equal as the memberships allow."""
    weights = {node: 1.0 for nodes in members.values() for node in nodes}
    shares: Shares = {}
    for _ in range(FITTING_ROUNDS):
        for group, nodes in members.items():
            shares[group] = normalized({node: weights[node] for node in nodes})
        # A node whose total is too large loses weight in all its groups, and one whose total is too small gains.
        weights = {node: weights[node] / total for node, total in by_node(shares).items()}
    return shares


def normalized(weights: Mapping[NodeId, float]) -> dict[NodeId, float]:
    """Scale positive weights so that they add up to 1."""
    total = sum(weights.values())
    return {node: weight / total for node, weight in weights.items()}


def by_node(shares: Shares) -> dict[NodeId, float]:
    """Return each node's fraction of the new runs of all groups."""
    totals: dict[NodeId, float] = defaultdict(float)
    for members in shares.values():
        for node, share in members.items():
            totals[node] += share / len(shares)
    return dict(totals)


def choose(run_id: RunId, weights: Mapping[NodeId, float]) -> NodeId:
    """Choose a node by a hash of the id, in proportion to its weight. Return `NO_NODE` if there is none."""
    # Another hash of the id has already chosen the run's group. ``person`` makes this one independent of that.
    digest = blake2b(run_id.encode(), digest_size=4, person=b"owner").digest()
    point = int.from_bytes(digest, "big") / 2**32 * sum(weights.values())
    for node, weight in weights.items():
        point -= weight
        if point < 0:
            return node
    return NO_NODE
