"""The way of a request from any node to the group that it is for.

Owns which group a run belongs to, how a command gets into that group's log, and how a question gets
to one of its members. The rules it keeps: each request of a user carries an id of its own, so a
proposal whose fate is unknown is repeated; and a refusal of a machine comes back as the error that
it is.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from raftoral import errors
from raftoral.errors import (
    InvalidInput,
    NodeStopped,
    NoMajority,
    ProposalUnknown,
    RaftoralError,
    Unavailable,
    UnknownDefinition,
    UsageError,
)
from raftoral.formats import supports
from raftoral.ids import MANAGEMENT, NOBODY, GroupId, NodeId, RunId
from raftoral.machines import management
from raftoral.machines.commands import By
from raftoral.machines.placement import home_of, slot_of
from raftoral.replay.history import sealed_in
from raftoral.runtime.base.encryption import PRIVATE_CALLS, Encryption

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence

    from raftoral.groups.host import Host
    from raftoral.kv import Reader
    from raftoral.machines.base import Result
    from raftoral.transport.base import Transport
    from raftoral.values import Value

T = TypeVar("T")

AGAIN_S: Final = 0.02
"""How soon a proposal whose fate is unknown is repeated."""

ASK_S: Final = 2.0
"""How long `Routing.ask_all` waits for a node."""

MOVING_S: Final = 0.05
"""How soon a group is asked again that does not own a slot (yet, or any more)."""


class Routing:
    """The ways from one node to every group; all methods belong to the node's loop."""

    def __init__(
        self, host: Host, transport: Transport, *, timeout_s: float, election_s: float
    ) -> None:
        """``timeout_s`` bounds one request, ``election_s`` is an election timeout."""
        self._host = host
        self._transport = transport
        self.timeout_s = timeout_s
        self._election_s = election_s
        self.encryption = Encryption(self)
        self.check_room: Callable[[GroupId], None] = lambda _group: None
        """Raises `DiskFull` if a group takes no new work; `Conditions` sets it."""

    @property
    def node(self) -> NodeId:
        """This node's id."""
        return self._host.node

    # -------------------------------------------------------------- where things are
    @property
    def topology(self) -> Reader:
        """What this node has applied of group 0."""
        return self._host.groups[MANAGEMENT].state

    def supports(self, feature: str) -> bool:
        """Return whether the cluster's format allows ``feature``; see `raftoral.formats.supports`."""
        return supports(management.cluster_format(self.topology), feature)

    def group_of(self, name: RunId | str) -> GroupId:
        """Return the execution group that a run (or another thing with a slot) belongs to."""
        if management.cluster(self.topology) is None:
            raise Unavailable("this node has not heard from its cluster yet; try again")
        return management.group_of_slot(self.topology, slot_of(RunId(name)))

    def groups(self) -> list[GroupId]:
        """Return all execution groups."""
        return sorted(management.groups(self.topology))

    def is_here(self, group: GroupId) -> bool:
        """Return whether this node has a copy of the group; one that it still receives is none."""
        here = self._host.groups.get(group)
        return here is not None and (group == MANAGEMENT or self.node in here.raw.conf.members())

    def members(self, group: GroupId) -> Collection[NodeId]:
        """Return who has a copy of a group that is here."""
        return self._host.groups[group].raw.conf.members()

    def voters(self, group: GroupId) -> list[NodeId]:
        """Return who votes in a group now, as far as this node knows."""
        if self.is_here(group):
            return [*self._host.groups[group].raw.conf.voters]
        return management.voters_told(self.topology, group)

    def is_current(self, group: GroupId) -> bool:
        """Return whether this node has a copy of the group and hears from its leader."""
        if group not in self._host.groups:
            return False
        leader = self._host.groups[group].leader
        return bool(leader) and (
            leader == self.node or self._host.heard(leader) <= self._election_s
        )

    def owner_of_new(self, run_id: RunId) -> NodeId:
        """Return which member of its group is to own a run that begins; 0 if this node cannot tell.

        That is the leader, except that nodes in memory get their share: they lead nothing.
        """
        group = self._host.groups.get(self.group_of(run_id))
        if group is None:
            return NOBODY
        conf = group.raw.conf
        if conf.learners and (home := home_of(run_id, conf.members())) in conf.learners:
            return home
        return group.leader or NOBODY

    def state(self, group: GroupId) -> Reader:
        """Return what this node has applied of a group that is here."""
        return self._host.groups[group].state

    def applied(self, group: GroupId) -> int:
        """Return the index up to which this node has applied a group that is here."""
        return self._host.groups[group].store.applied

    def reachable_members(self, group: GroupId) -> list[NodeId]:
        """Return the other members of a group that this node is connected to."""
        connected = set(self._transport.connected())
        told = management.placed(self.topology, group)
        members = told[1] if told else management.groups(self.topology).get(group, [])
        return [node for node in members if node != self.node and node in connected]

    async def barrier(self, group: GroupId) -> None:
        """Return once this node has applied all that was committed in a group that is here."""
        await self._host.read_barrier(group, timeout=self.timeout_s)

    # -------------------------------------------------------------- commands
    async def propose(self, group: GroupId, command: bytes) -> Result:
        """Put a command through a group's log; a refusal is raised as the error that it is."""
        loop = asyncio.get_running_loop()
        until = loop.time() + self.timeout_s
        while True:
            try:
                left = max(0.1, until - loop.time())
                result = await self._host.propose(group, command, timeout=left)
            except (NodeStopped, NoMajority):
                raise
            except ProposalUnknown:
                if loop.time() >= until:
                    raise
                await asyncio.sleep(AGAIN_S)
                continue
            if result[0] == "ok":
                return result
            if result[1] != "wrong_group" or loop.time() >= until:
                raise refusal_of(result)
            await asyncio.sleep(MOVING_S)

    async def say(self, run_id: RunId, command: bytes, by: str = "") -> Result:
        """Put a command about a run through the log of its group, with the name of who asks, if that can be kept."""
        if by and self.supports("by"):
            command = By(by, command).encode()
        return await self.propose(self.group_of(run_id), command)

    # -------------------------------------------------------------- questions
    async def ask(
        self, group: GroupId, method: str, body: list[Value], *, extra_s: float = 0.0
    ) -> Value:
        """Ask the members of ``group`` until one answers; the errors are those of the answer."""
        problem: RaftoralError = Unavailable(
            f"no member of group {group} can be reached; try again"
        )
        for member in self.reachable_members(group):
            try:
                return await self.call(member, method, body, extra_s=extra_s)
            except Unavailable as error:
                problem = error
        raise problem

    async def ask_nodes(
        self, ask: Callable[[NodeId, list[GroupId]], Awaitable[T]], groups: Iterable[GroupId]
    ) -> list[T]:
        """Return what ``ask`` gets of as few nodes as have all ``groups``, each asked once.

        Groups that are here are asked of this node. Where a node does not answer, other members are
        asked; `Unavailable` if there is none.
        """
        answers: list[T] = []
        silent: set[NodeId] = set()
        left = list(groups)
        while left:
            asked = self._dealt(left, silent)
            found = await asyncio.gather(
                *(ask(node, its) for node, its in asked.items()), return_exceptions=True
            )
            left = []
            for (node, its), answer in zip(asked.items(), found, strict=True):
                if isinstance(answer, Unavailable):
                    silent.add(node)
                    left += its
                elif isinstance(answer, BaseException):
                    raise answer
                else:
                    answers.append(answer)
        return answers

    async def ask_all(
        self, method: str, here: Callable[..., Awaitable[Value]], body: list[Value]
    ) -> dict[NodeId, list[Any]]:
        """Return the lists that nodes answer with; without those that are silent or have an older release."""

        async def ask(node: NodeId) -> Value:
            if node == self.node:
                return await here(*body)
            async with asyncio.timeout(ASK_S):
                return await self.call(node, method, body)

        nodes = [each.id for each in management.nodes(self.topology)]
        answers = await asyncio.gather(*map(ask, nodes), return_exceptions=True)
        found = {}
        for node, answer in zip(nodes, answers, strict=True):
            if isinstance(answer, list):
                found[node] = answer
            elif not isinstance(answer, (RaftoralError, TimeoutError)):
                raise cast("BaseException", answer)
        return found

    def _dealt(self, groups: Iterable[GroupId], silent: set[NodeId]) -> dict[NodeId, list[GroupId]]:
        """Deal groups to their members: those that have the most of what is left come first."""
        members = {}
        for group in groups:
            here = self.is_here(group) and self.node not in silent
            members[group] = {self.node} if here else {*self.reachable_members(group)} - silent
            if not members[group]:
                raise Unavailable(f"no member of group {group} can be reached; try again")
        dealt: dict[NodeId, list[GroupId]] = {}
        while members:
            has = Counter(node for nodes in members.values() for node in nodes)
            most = max(has, key=lambda node: (has[node], -node))
            dealt[most] = [group for group, nodes in members.items() if most in nodes]
            members = {group: nodes for group, nodes in members.items() if most not in nodes}
        return dealt

    def check_here(self, groups: Iterable[GroupId]) -> None:
        """Raise `Unavailable`, so that the caller asks another member, if a group is not here."""
        for group in groups:
            if not self.is_here(group):
                raise Unavailable(f"group {group} is not on node {self.node} any more; try again")

    async def ask_with_code(
        self, group: GroupId, here: Callable[[], Awaitable[T]], method: str, body: list[Value]
    ) -> T:
        """Return what ``here`` does, or a member of ``group`` that has the code of the workflow.

        `UnknownDefinition` if none of those that can be reached has it.
        """
        problem: RaftoralError | None = None
        if self.is_here(group):
            try:
                return await here()
            except (UnknownDefinition, Unavailable) as error:
                problem = error
        for member in self.reachable_members(group):
            try:
                return cast("T", await self.call(member, method, body))
            except (UnknownDefinition, Unavailable) as error:
                problem = error
        raise problem or Unavailable(f"no member of group {group} can be reached; try again")

    async def call(
        self, node: NodeId, method: str, body: list[Value], *, extra_s: float = 0.0
    ) -> Value:
        """Ask one node."""
        if method in PRIVATE_CALLS and self.encryption.is_on:
            sealer = await self.encryption.agreed()
            sealed: Any = await sealer.seal(body)
            answer = await self._transport.call(node, method, sealed, self.timeout_s + extra_s)
            outcome = await sealer.open(answer)
            if outcome[0] != "ok":
                _, code, message, *fields = outcome  # Releases up to 0.3 send no fields.
                raise errors.from_fields(
                    fields[0] if fields else {"code": code, "message": message}
                )
            return cast("Value", outcome[1])
        return await self._transport.call(node, method, body, self.timeout_s + extra_s)

    def peers(self) -> Collection[NodeId]:
        """Return the nodes that this node is connected to."""
        return self._transport.connected()

    def is_connected(self, node: NodeId) -> bool:
        """Return whether there is a connection to that node."""
        return node in self._transport.connected()

    def serve(self, method: str, handler: Callable[..., Awaitable[Value]]) -> None:
        """Answer the nodes that ask ``method`` with a list of arguments."""

        async def handle(_sender: NodeId, body: Value) -> Value:
            if method in PRIVATE_CALLS and (self.encryption.is_on or sealed_in(body)):
                return cast("Value", await self.encryption.answer(handler, body))
            if not isinstance(body, list):
                raise UsageError("a request is a list of arguments")
            return await handler(*body)

        self._transport.serve(method, handle)

    def serve_peer(self, method: str, handler: Callable[..., Awaitable[Value]]) -> None:
        """Answer like `serve`; the handler's first argument is the calling node."""

        async def handle(sender: NodeId, body: Value) -> Value:
            if not isinstance(body, list):
                raise UsageError("a request is a list of arguments")
            return await handler(sender, *body)

        self._transport.serve(method, handle)


# ------------------------------------------------------------------ groups of a request
def to_wire(groups: Sequence[GroupId]) -> Value:
    """Return the groups that a node is asked for; nodes of older releases take one, as a number."""
    return groups[0] if len(groups) == 1 else [*groups]


def from_wire(groups: int | list[int]) -> list[GroupId]:
    """Return the groups that this node is asked for."""
    return [GroupId(each) for each in ([groups] if isinstance(groups, int) else groups)]


# ------------------------------------------------------------------ refusals
_BY_CODE: Final = errors.plain_kinds()


def refusal_of(result: Result) -> RaftoralError:
    """Return the refusal of a machine, ``["refused", code, message]``, as an error. It quotes no values."""
    return _BY_CODE.get(result[1], InvalidInput)(str(result[2])).quoting("")
