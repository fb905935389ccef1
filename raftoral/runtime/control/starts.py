"""From a request for a run to the command that starts it.

Owns the resolving: the version, the input as it is stored, the cells that are searched, how long the
run is kept. Users and messages between groups come through here alike.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raftoral.codec import pack
from raftoral.ids import MANAGEMENT, Index, Millis, RunId, Version
from raftoral.machines import management
from raftoral.machines.commands import JOIN, StartRun
from raftoral.registry import catalog
from raftoral.registry.definition import python_definition
from raftoral.replay.rules import Rules, for_new_runs
from raftoral.values import millis_of

if TYPE_CHECKING:
    from raftoral.registry.definition import Definition
    from raftoral.registry.loader import Loader
    from raftoral.replay.effects import Workflow
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.config import NodeConfig
    from raftoral.runtime.definitions.deploying import Deploying


@dataclass(frozen=True, slots=True)
class Starts:
    """The starts of one node."""

    routing: Routing
    loader: Loader
    definitions: Deploying
    config: NodeConfig

    async def command(
        self,
        run_id: RunId,
        name: str,
        version: int | None,
        given: object,
        *,
        policy: str = JOIN,
        parent: bytes = b"",
        request: str = "",
    ) -> StartRun:
        """Return the command that starts a run; no version is the newest one there is now.

        Raises `UnknownDefinition` or `InvalidInput`, or `Unavailable` if no node can say which.
        """
        definition = await self.definitions.find(name, version, run_id)
        checked = self.loader.checked_input(definition, given)
        return StartRun(
            run_id,
            definition.name,
            Version(definition.version),
            definition.meaning_hash,
            pack(checked, floats=True),
            Index(self.routing.applied(MANAGEMENT)),
            policy,
            parent,
            self.loader.search(definition),
            request,
            self.routing.owner_of_new(run_id),
            *self.retention(definition),
            rules=self.rules().number,
        )

    def rules(self) -> Rules:
        """Return the rules of a run that starts now."""
        return for_new_runs(management.cluster_format(self.routing.topology))

    def retention(self, definition: Definition) -> tuple[Millis, Millis]:
        """Return how long a run's history and its id are kept: as its workflow says, or this node."""
        history, id_ = self.loader.retention(definition)
        return (
            Millis(history or millis_of(self.config.retention)),
            Millis(id_ or millis_of(self.config.id_retention)),
        )

    def conflict(self, start: StartRun, code: Workflow[Any, Any] | str | None) -> str:
        """Return why a run that begins now would not run the code of this application; empty if it may.

        That matters to a caller who gave the ``code``, and where no other node could have the code. Another
        process gives its code as ``VERSION:MEANING_HASH``.
        """
        if isinstance(code, str):
            version, _, meaning = code.partition(":")
            if version == str(start.version) and meaning != start.meaning_hash:
                return f"{start.name} version {start.version} is deployed with other code than the caller has"
            code = None
        own = code or self.loader.own(start.name, start.version)
        if own is None or python_definition(own).meaning_hash == start.meaning_hash:
            return ""
        topology = self.routing.topology
        if code is None and len([*management.nodes(topology)]) > 1:
            return ""
        return catalog.conflict(topology, python_definition(own))
