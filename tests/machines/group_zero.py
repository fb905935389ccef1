"""The state machine of group 0, with shortcuts for its commands."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.formats import NEWEST
from raftoral.ids import GroupId, Index, Millis, NodeId
from raftoral.kv import MemoryKeyValue
from raftoral.machines import commands
from raftoral.machines.cluster import management
from raftoral.machines.cluster.machine import Management
from raftoral.registry.definition import Definition

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.machines.base import Result


class Zero:
    """Group 0 under test."""

    def __init__(self, groups: int = 2, *, number: int = NEWEST) -> None:
        """``number`` is the cluster's format."""
        self.state = MemoryKeyValue()
        self.machine = Management()
        self.index = 0
        self.events: Sequence[object] = ()
        self.apply(commands.FormCluster("c-1", groups, number))

    def apply(self, command: commands.Command, at: int = 1) -> Result:
        """Apply one command."""
        self.index += 1
        result, self.events = self.machine.apply(
            Index(self.index), Millis(at), command.encode(), self.state
        )
        return result

    def add(
        self, nonce: str, name: str = "", address: str = "a:1", *, in_memory: bool = False
    ) -> Result:
        """Add a node."""
        return self.apply(commands.AddNode(nonce, name, address, "h:1", in_memory=in_memory))

    def remove(self, node: int, *living: int) -> Result:
        """Mark a node as one that is to leave."""
        alive = [NodeId(each) for each in living]
        return self.apply(commands.RemoveNode(NodeId(node), alive))

    def place(self, group: int, index: int, *members: int) -> Result:
        """Have a group tell its members."""
        told = [NodeId(each) for each in members]
        return self.apply(commands.Placed(GroupId(group), Index(index), told))

    def forget(self, node: int) -> Result:
        """Forget a node."""
        return self.apply(commands.ForgetNode(NodeId(node)))

    def ids(self) -> list[int]:
        """Return the nodes."""
        return [int(each.id) for each in management.nodes(self.state)]

    def deploy(self, version: int, meaning: str = "m", name: str = "w", **other: str) -> Result:
        """Deploy a definition."""
        kind = other.get("kind", "rwf")
        definition = Definition(name, version, kind, meaning, "t", other.get("source", "s"), b"")  # type: ignore[arg-type]
        return self.apply(commands.DeployVersion(definition.encode()))
