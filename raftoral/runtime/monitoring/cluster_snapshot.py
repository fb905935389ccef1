"""The input of the health checks, and how their warnings name nodes and groups.

`raftoral doctor` on node 1 must say that node 3 is down, and that node 2 has a slow disk. Node 1 knows the first from
its connections, and the second from a report of node 2. It collects all such facts in one `ClusterSnapshot`, so that
the checks (`raftoral.runtime.monitoring.health`) need no clock, disk or network, and a test can give them any cluster.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftoral.ids import Millis, NodeId
    from raftoral.interface.views import GroupView, NodeView, WarningView
    from raftoral.machines.cluster import encryption_keys
    from raftoral.runtime.monitoring.symptoms import Symptoms

NAMED_MAX: Final = 5
"""How many queues, groups or links a warning names before it abbreviates the list."""


class ClusterSnapshot(NamedTuple):
    """A snapshot of the cluster as one node sees it; the input of every check.

    - ``waiting`` says why the node cannot serve requests, and ``upgrade`` what remains to finish an upgrade.
    - ``key_reports`` says which encryption keys each node has, and ``active_keys`` lists all that were ever active.
    - ``replicas`` is the configured number of voters per group.
    - ``symptoms`` is what each node has observed itself, and sent to its peers.
    - The fields ``*_warnings`` are finished warnings. They need state that the views do not hold.
    """

    nodes: list[NodeView]
    groups: list[GroupView]
    now: Millis
    waiting: str = ""
    upgrade: str = ""
    key_reports: Mapping[NodeId, encryption_keys.Report] = MappingProxyType({})
    active_keys: Sequence[bytes] = ()
    replicas: int = 3
    symptoms: Mapping[NodeId, Symptoms] = MappingProxyType({})
    lifetimes: Mapping[int, tuple[int, int]] = MappingProxyType({})
    """For each node that reports them, the lifetimes of its certificate and its CA's, in milliseconds."""
    zone_warnings: Sequence[WarningView] = ()
    growth_warnings: Sequence[WarningView] = ()
    closed_warnings: Sequence[WarningView] = ()
    schedule_warnings: Sequence[WarningView] = ()
    role_warnings: Sequence[WarningView] = ()
    clocks: Mapping[NodeId, int] = MappingProxyType({})
    """For each clock that counts towards the median, by how many milliseconds it is ahead of this node's."""


def reported_symptoms(cluster: ClusterSnapshot) -> list[tuple[NodeView, Symptoms]]:
    """Return each node of the cluster that has reported symptoms, together with them."""
    by_node = {int(node): symptoms for node, symptoms in cluster.symptoms.items()}
    return [(node, by_node[node.id]) for node in cluster.nodes if node.id in by_node]


def node_name(node: NodeView) -> str:
    """Format a node by its id, and its name if it has one."""
    return f"node {node.id} ({node.name})" if node.name else f"node {node.id}"


def node_names(nodes: Sequence[NodeView]) -> str:
    """Format a list of nodes."""
    return ", ".join(map(node_name, nodes))


def group_names(groups: Sequence[GroupView]) -> str:
    """Format a list of groups, abbreviating a long one."""
    if len(groups) == 1:
        return f"group {groups[0].id}"
    # "and 1 more" would be longer than the id that it replaces.
    more = f" and {len(groups) - NAMED_MAX} more" if len(groups) > NAMED_MAX + 1 else ""
    shown = groups[:NAMED_MAX] if more else groups
    return f"groups {', '.join(str(each.id) for each in shown)}{more}"
