"""Says when to add execution groups, and what a growth is waiting for.

An *execution group* is a Raft group that stores a share of the runs. A cluster can outgrow its groups in two ways: by
too many nodes for each group, or by too many live runs in one. `raftoral doctor` then advises a *growth*, the addition
of groups (`raftoral.runtime.cluster.growth`). A growth needs every node, so one that is down blocks it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.interface.views import WarningView
from raftoral.machines.cluster.management import GROUPS_MAX
from raftoral.machines.starts.starting import LIVE_RUNS_MAX
from raftoral.runtime.cluster import growth

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.interface.views import GroupView, NodeView
    from raftoral.kv import Reader

NODES_PER_GROUP_MAX: Final = 6
NODES_PER_GROUP_ADVISED: Final = 4
"""`doctor` advises a growth above the first of these ratios, to enough groups for the second."""
NEARLY_FULL: Final = LIVE_RUNS_MAX * 4 // 5


def growth_warnings(
    topology: Reader, nodes: Sequence[NodeView], groups: Sequence[GroupView]
) -> Iterator[WarningView]:
    """Report the growth in progress or, if there is none, the reasons for one.

    ``topology`` reads the cluster's metadata.
    """
    if not (progress := growth.progress(topology)):
        # Group 0 has the cluster's metadata, and no runs.
        yield from _advice(nodes, [each for each in groups if each.id])
        return
    # The nodes that have yet to learn of the added groups.
    unaware = {each.id for each in growth.unaware_nodes(topology)}
    down = [each for each in nodes if each.id in unaware and not each.alive]
    for node in down:
        yield WarningView(
            "growth_blocked",
            "warning",
            f"the added groups take no runs until node {node.id} ({node.name}) has learned of them, "
            "and it is not responding",
            f"Start it, or run `raftoral nodes remove {node.id}`. The growth then continues by itself",
            node=node.id,
        )
    if not down:
        yield WarningView("growing", "note", f"groups are being added: {progress}")


def _advice(nodes: Sequence[NodeView], groups: Sequence[GroupView]) -> Iterator[WarningView]:
    """Advise a growth if the execution ``groups`` are too few or too full, and the cluster may have more."""
    count, staying = len(groups), sum(not each.leaving for each in nodes)
    if not 0 < count < GROUPS_MAX:
        return
    # At least double the groups. The division rounds up.
    advised = min(GROUPS_MAX, max(2 * count, -(-staying // NODES_PER_GROUP_ADVISED)))
    hint = f"`raftoral groups --grow-to {advised}` adds groups for new runs; groups never merge"
    if staying > NODES_PER_GROUP_MAX * count:
        text = (
            f"the cluster has more than {NODES_PER_GROUP_MAX} nodes for each execution group, so each further "
            "node makes steps more expensive"
        )
        yield WarningView("few_groups", "note", text, hint)
    fullest = max(groups, key=lambda each: each.live_runs)
    if fullest.live_runs >= NEARLY_FULL:
        text = f"group {fullest.id} has {NEARLY_FULL:,} live runs or more, and refuses starts at {LIVE_RUNS_MAX:,}"
        yield WarningView("group_nearly_full", "warning", text, hint, group=fullest.id)
