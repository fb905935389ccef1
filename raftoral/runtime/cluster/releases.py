"""Which release each node runs, and the step to the next format once all can read it.

A cluster is upgraded node by node, and goes on meanwhile. Until the upgrade is ended, nodes write only what the
previous release reads too, so each of them can also go back. The rule it keeps: no node writes a format before
every node has stored that it will never run a release again that cannot read it. Nodes tell each other their
releases by calls and not by group 0, since an older node could not read that there.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral import __version__
from raftoral.errors import RaftoralError, ReleaseTooOld, Unavailable, UsageError
from raftoral.formats import NEWEST, OLDEST, RELEASES, supports, upgrade_required
from raftoral.ids import MANAGEMENT, NodeId
from raftoral.machines import management
from raftoral.machines.commands import UseFormat, needed_format

if TYPE_CHECKING:
    from collections.abc import Container

    from raftoral.groups.host import Host
    from raftoral.runtime.base.routing import Routing
    from raftoral.values import Value


class Release(NamedTuple):
    """A release, and the newest format that it reads."""

    name: str
    format: int


THIS: Final = Release(__version__, NEWEST)
FIRST: Final = Release(f"before {RELEASES[2]}", OLDEST)
"""That of a node that does not know the question."""


class Releases:
    """The releases of all nodes, as this one has heard of them."""

    def __init__(self, routing: Routing, host: Host) -> None:
        self.known = {routing.node: THIS}
        """Each node's release; that of a silent one as it was last heard."""
        self._routing = routing
        self._host = host
        self._asked: dict[NodeId, asyncio.Task[None]] = {}
        host.refusal = self._refusal
        routing.serve("release.tell", self._tell)
        routing.serve("release.use", self._use)

    def tick(self) -> None:
        """Ask nodes that have connected; raise `ReleaseTooOld` if this one cannot read the cluster's format."""
        now = management.cluster_format(self._routing.topology)
        if now > NEWEST:
            raise ReleaseTooOld(f"the cluster writes format {now}, and this release reads {NEWEST}")
        self._host.use_format(now)
        self._host.sleep.with_peers = supports(now, "idle_frames")
        if now == NEWEST:
            self._host.refusal = None  # Nothing that this release writes is newer.
        for node in management.nodes(self._routing.topology):
            if node.id not in self._asked and self._routing.is_connected(node.id):
                self._asked[node.id] = asyncio.get_running_loop().create_task(self._ask(node.id))

    def peer_lost(self, node: NodeId) -> None:
        """It may come back with another release."""
        if (task := self._asked.pop(node, None)) is not None:
            task.cancel()

    def close(self) -> None:
        """Stop asking."""
        for task in self._asked.values():
            task.cancel()

    def too_old(self, error: ReleaseTooOld) -> ReleaseTooOld:
        """Return why this node stopped, with what to do about it."""
        other = max(self.known.values(), key=lambda release: release.format)
        wanted = (
            f"release {other.name}" if other.format > NEWEST else "the release of the other nodes"
        )
        return ReleaseTooOld(
            f"{error}. It runs release {__version__}: install {wanted} for it, and start it again"
        )

    # -------------------------------------------------------------- the upgrade
    def pending(self, answering: Container[NodeId] | None = None) -> str:
        """Return what is left to do until the cluster writes the newest format of its nodes; else nothing.

        Only nodes in ``answering`` count as upgraded, if that is given.
        """
        topology = self._routing.topology
        now, wanted = management.cluster_format(topology), self._wanted()
        todo = []
        for node in management.nodes(topology):
            release = self.known.get(node.id)
            who = f"node {node.id} ({node.name})"
            if release is not None and release.format < wanted:
                todo.append(
                    f"{who} runs release {release.name}: stop it, install {self._newest()}, and start it again"
                )
            elif now < wanted and (
                release is None or (answering is not None and node.id not in answering)
            ):
                todo.append(f"{who} does not answer: start it, or remove it from the cluster")
        if todo or now == wanted:
            return "; ".join(todo)
        return (
            f"all nodes run release {RELEASES.get(wanted, self._newest())} or newer: `raftoral upgrade --finish` "
            f"enables its new features; until then each node can still be rolled back to release {RELEASES[now]}"
        )

    async def finish(self) -> None:
        """Let the cluster write the newest format from now on; again it changes nothing.

        Raises `UsageError` with what to do first unless all nodes answer and can read it.
        """
        await self._routing.barrier(MANAGEMENT)
        topology = self._routing.topology
        nodes = [each.id for each in management.nodes(topology)]
        answers = await asyncio.gather(*map(self._heard, nodes))
        wanted = self._wanted()
        if management.cluster_format(topology) == wanted:
            return
        if not all(answers) or any(self.known[each].format < wanted for each in nodes):
            raise UsageError(
                self.pending([n for n, answer in zip(nodes, answers, strict=True) if answer])
            )
        # From here on no node can go back, though the format may still fail to come.
        for node in nodes:
            await self._routing.call(node, "release.use", [wanted])
        command = UseFormat(wanted, RELEASES[wanted], nodes)
        await self._routing.propose(MANAGEMENT, command.encode())

    def _wanted(self) -> int:
        # Also this one, which group 0 may not know yet.
        nodes = {
            self._routing.node,
            *(each.id for each in management.nodes(self._routing.topology)),
        }
        return max(release.format for node, release in self.known.items() if node in nodes)

    def _newest(self) -> str:
        return max(self.known.values(), key=lambda release: release.format).name

    def _refusal(self, command: bytes) -> RaftoralError | None:
        """Return why a command cannot be proposed while some nodes could not read it."""
        try:
            needed = needed_format(command)
        except RaftoralError:
            return None  # The machine refuses it, and says why.
        if needed <= management.cluster_format(self._routing.topology):
            return None
        return Unavailable(upgrade_required(needed))

    # -------------------------------------------------------------- calls
    async def _ask(self, node: NodeId) -> None:
        if not await self._heard(node):
            self._asked.pop(node, None)

    async def _heard(self, node: NodeId) -> bool:
        """Ask a node for its release; tell whether it answered."""
        try:
            match await self._routing.call(node, "release.tell", []):
                case [str(name), int(number)]:
                    self.known[node] = Release(name, number)
                    return True
                case _:
                    return False
        except UsageError:
            self.known[node] = FIRST
            return True
        except RaftoralError:
            return False

    async def _tell(self) -> Value:
        return [*THIS]

    async def _use(self, number: int) -> Value:
        if number > NEWEST:
            raise UsageError(
                f"this node runs release {__version__}, which does not read format {number}"
            )
        self._host.use_format(number)
        return None
