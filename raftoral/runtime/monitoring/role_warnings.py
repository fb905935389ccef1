"""The health checks about storage-only nodes, and about nodes that should be one.

A *storage-only* node stores and votes, but has no application, and executes no runs. It gives two application nodes
their third vote. `raftoral doctor` warns of two errors in such a set-up:

- A group has only one application node. If that node fails, the group may keep its majority, but its runs stop.
- A node has no application, but lacks ``--storage-only``. It may then start and execute runs with its own settings,
  which need not be the application's.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.interface.explanations import with_verb
from raftoral.interface.views import WarningView

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from raftoral.ids import NodeId
    from raftoral.interface.views import GroupView, NodeView
    from raftoral.registry.offers import NodeOffers

APPLICATION_VOTERS_MIN: Final = 2
"""Only an application node does a leader's work, so a group needs two to survive the loss of one."""


def role_warnings(
    nodes: Sequence[NodeView], groups: Sequence[GroupView], offers: Mapping[NodeId, NodeOffers]
) -> Iterator[WarningView]:
    """Yield the warnings. ``offers`` are the workflows and activities that each node has recorded."""
    storage_only = {each.id for each in nodes if each.storage_only}
    # `meant` lists a group's intended voters.
    weak = [
        group
        for group in groups
        if storage_only.intersection(group.meant)
        and len({*group.meant} - storage_only) < APPLICATION_VOTERS_MIN
    ]
    if weak:
        yield WarningView(
            "few_application_nodes",
            "warning",
            f"{with_verb(len(weak), 'group', 'has', 'have')} a storage-only member and fewer than two application "
            "nodes, so one failure can stop runs",
            "Start a second node with the application"
            if len(storage_only) == 1
            else "Run at least two nodes with the application, and remove all storage-only nodes but one with "
            "`raftoral nodes remove`",
        )
    bare = {node for node, each in offers.items() if not (each.workflows or each.activities)}
    # If no node has an application, that is no oversight. Such nodes can execute workflows in our language `.rwf`,
    # whose code the cluster stores, while workers run the activities.
    for node in nodes if len(bare) < len(offers) else ():
        if node.id in bare and node.alive and not node.storage_only:
            yield WarningView(
                "no_application",
                "note",
                f"node {node.id} ({node.name}) has no application, but may own and start runs with its own settings",
                "Start it with the application or, if it should only store and vote, with --storage-only",
                node=node.id,
            )
