"""Query the seed nodes for their cluster or, if they have none yet, for the founder that they wait for.

Nodes use this call before they share a cluster. Every process may be given the same seeds, so a seed may be this
node itself.

An address that a node of our own cluster reports overrides the one in group 0, until group 0's record changes.
This is needed after all machines have moved, when every stored address is wrong.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.errors import PeerError, RaftoralError, Unavailable
from raftoral.ids import NodeId
from raftoral.runtime.cluster.bootstrap import Newcomer
from raftoral.transport.addresses import all_at
from raftoral.transport.base import NAME_LENGTH_MAX

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftoral.runtime.config import NodeConfig
    from raftoral.transport.base import Transport
    from raftoral.values import Value

METHOD: Final = "cluster.meet"
ASK_SECONDS: Final = 3.0
LATELY_S: Final = 10.0
"""How long a newcomer counts as present after it has queried this node."""
ASKERS_MAX: Final = 256


class Met(NamedTuple):
    """A node's response to a query. For a newcomer, ``cluster`` is empty and ``node`` is 0."""

    cluster: str
    node: int
    address: str
    promised: str


class Seeds:
    """The seed nodes given with ``--join``. Also serves other nodes' queries."""

    def __init__(self, transport: Transport, config: NodeConfig) -> None:
        self.me: Newcomer | None = None
        """This node's announcement while it has no cluster. None if it does not take part in a bootstrap."""
        self._transport = transport
        self._config = config
        self._askers: dict[str, tuple[float, Newcomer]] = {}
        self._moved: dict[NodeId, str] = {}
        self._stored: dict[NodeId, str] = {}
        transport.serve(METHOD, self._serve, open_to_strangers=True)

    async def ask(self) -> dict[str, Met | RaftoralError]:
        """Query all seeds, and return each one's response or error, by address."""
        found = [at for seed in self._config.join for at in await all_at(seed)]
        answers = await asyncio.gather(*map(self._ask, found))
        for met in answers:
            if isinstance(met, Met) and met.cluster == self._transport.local.cluster != "":
                self._moved[NodeId(met.node)] = met.address
        return dict(zip(found, answers, strict=True))

    async def _ask(self, address: str) -> Met | RaftoralError:
        me = self.me
        body: Value = None if me is None else [*me]
        try:
            match await self._transport.call(address, METHOD, body, ASK_SECONDS):
                case [str(cluster), int(node), str(at), str(promised)]:
                    return Met(cluster, node, at, promised)
                case _:
                    return PeerError(f"{address} says nothing that a node would say")
        except RaftoralError as error:
            return error

    async def _serve(self, _sender: NodeId, body: Value) -> Value:
        match body:
            case [str(address), str(promised)] if (
                max(len(address), len(promised)) <= NAME_LENGTH_MAX
            ):
                self.askers()
                if address in self._askers or len(self._askers) < ASKERS_MAX:
                    self._askers[address] = self._now(), Newcomer(address, promised)
        local = self._transport.local
        if not local.cluster and self.me is None:
            raise Unavailable("this node is starting; try again")
        promised = self.me.promised if self.me is not None and not local.cluster else ""
        return [local.cluster, local.node, self._config.reachable_at, promised]

    def askers(self) -> list[Newcomer]:
        """Return the newcomers that queried this node recently."""
        since = self._now() - LATELY_S
        self._askers = {at: each for at, each in self._askers.items() if each[0] > since}
        return [newcomer for _, newcomer in self._askers.values()]

    def corrected(self, stored: Mapping[NodeId, str]) -> dict[NodeId, str]:
        """Return the addresses from group 0, overridden by any newer ones that the seeds reported."""
        for node, address in stored.items():
            if self._stored.get(node, address) != address:
                self._moved.pop(node, None)
        self._stored = dict(stored)
        return {node: self._moved.get(node, address) for node, address in stored.items()}

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()
