"""Decides when code without ``since`` that was refused at the start keeps a node from being ready.

A rollout waits for readiness, so it stops before it replaces the nodes that can still run the workflow.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.registry import catalog

if TYPE_CHECKING:
    from raftoral.registry.definition import Definition
    from raftoral.registry.loader import Loader
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.definitions.versions import Versions


class RefusedCode:
    """One node's refused workflows. Code that is amended while the node runs is not among them."""

    def __init__(self, routing: Routing, loader: Loader, versions: Versions) -> None:
        self._routing = routing
        self._loader = loader
        self._versions = versions
        self._refused: list[Definition] = []

    def on_start(self) -> None:
        """Find the code that the node has just failed to deploy."""
        editable = {(each.name, each.version) for each in self._loader.editable_workflows()}
        local = self._loader.python_definitions()
        self._refused = [each for each in local if (each.name, each.version) not in editable]
        self._drop_accepted()

    def _drop_accepted(self) -> None:
        topology = self._routing.topology
        self._refused = [each for each in self._refused if catalog.conflict(topology, each)]

    async def reason(self) -> str:
        """Return a refusal if all workflows are refused, or another live node has the deployed code; else ""."""
        self._drop_accepted()
        topology, refused = self._routing.topology, self._refused
        if not refused:
            return ""
        reasons = [catalog.conflict(topology, each) for each in refused]
        if len(refused) == len(self._loader.declared_workflows()):
            return reasons[0]
        deployed = [catalog.find(topology, each.name, each.version) or each for each in refused]
        for reason, nodes in zip(reasons, await self._versions.missing(deployed), strict=True):
            if any(node != self._routing.node and not why for node, why in nodes.items()):
                return reason
        return ""
