"""Exchange each node's disk space, certificate expiry and shutdown state, and handle full disks.

A group accepts no new work once it has no majority with enough disk space, so that work in progress can still
finish. Before the disks are completely full, the group stops writing. No node stops, and the group resumes
automatically when space is freed.

A node stops only if its groups can continue without it. It then hands over leadership and shuts down while there
is still space to do so cleanly.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.errors import DiskFull, RaftoralError, StorageFailed, UsageError
from raftoral.ids import MANAGEMENT, GroupId, NodeId
from raftoral.storage.disk_space import DiskSpace, Level, group_level, in_words

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Coroutine

    from raftoral.groups.host import Host
    from raftoral.runtime.base.routing import Routing
    from raftoral.values import Value

HAND_OVERS_MAX: Final = 8
"""Handover attempts, four per second, that a node without disk space makes before it stops."""

NEWS_SHARE: Final = 0.05
"""Free space is reported to peers when it has changed by this fraction."""


RESTARTS_WITHIN_S: Final = 60.0
"""How long warnings are suppressed for a node that was stopped on purpose."""


class Condition(NamedTuple):
    """The report of one node. Certificate expiry times are in milliseconds since 1970, or 0 without TLS.

    ``stops`` means that the node is being stopped on purpose, so its silence is not a failure.
    """

    room: DiskSpace = DiskSpace()
    certificate_until: int = 0
    authority_until: int = 0
    stops: bool = False


class NodeReports:
    """The latest known condition of each node. Call all methods in the node's loop."""

    def __init__(self, routing: Routing, host: Host, look: Callable[[], Condition]) -> None:
        """``look`` measures this node's current condition."""
        self.known: dict[NodeId, Condition] = {}
        self.short: dict[GroupId, Level] = {}
        """The groups, local or remote, that accept no new work (`Level.FULL`) or write nothing (`Level.LAST`)."""
        self._routing = routing
        self._host = host
        self._look = look
        self._told: dict[NodeId, Condition] = {}
        self._tasks: set[asyncio.Task[object]] = set()
        self._has_looked = False
        self._makes_way = False
        self._hand_overs = 0
        self._end: StorageFailed | None = None
        routing.serve_peer("node.condition", self._take)
        routing.check_room = self.check_room

    def tick(self) -> None:
        """Measure this node's condition, report changes to the peers, and update which groups lack space.

        Raises `StorageFailed` once this node has stepped aside for nodes with more disk space.
        """
        if self._end is not None:
            raise self._end
        own = self._look_here()
        self._judge()
        for node in self._routing.peers():
            if _is_news(self._told.get(node, Condition()), own):
                self._told[node] = own
                self._begin(self._tell(node, own))
        if own.room.level is Level.LAST and not self._makes_way:
            self._makes_way = True
            self._begin(self._make_way(own))

    def _look_here(self) -> Condition:
        """Measure this node's condition, and update the groups' levels immediately if its own has changed."""
        before, own = self._room(self._host.node), self._look()
        self.known[self._host.node] = own
        if own.room.level != before.level:
            self._judge()
        return own

    def _begin(self, work: Coroutine[Any, Any, object]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def peer_lost(self, node: NodeId) -> None:
        """Resend our report when the peer reconnects, since it may have restarted."""
        self._told.pop(node, None)

    def has_stopped(self, node: NodeId) -> bool:
        """Return whether a node was recently stopped on purpose, and may just be restarting."""
        return self.known.get(node, Condition()).stops and (
            self._host.heard(node) < RESTARTS_WITHIN_S
        )

    def close(self) -> None:
        """Cancel the reports in flight."""
        for task in self._tasks:
            task.cancel()

    def check_room(self, group: GroupId) -> None:
        """Raise `DiskFull` if a group accepts no new work."""
        if not self._has_looked:
            # A small disk may fill up before the next tick. The requests of one loop iteration share a
            # measurement, since none of them is written before the next iteration.
            self._look_here()
            self._has_looked = True
            asyncio.get_running_loop().call_soon(setattr, self, "_has_looked", False)
        if group in self.short:
            full = [
                f"node {node} ({in_words(self._room(node).free)} left)"
                for node in self._voters(group)
                if self._room(node).level >= Level.FULL
            ]
            raise DiskFull(
                f"group {group} takes no new work, since disks are almost full: {', '.join(full)}. Free some "
                "space there, then try again; running work goes on"
            )

    # -------------------------------------------------------------- between nodes
    async def _tell(self, node: NodeId, own: Condition) -> bool:
        """Exchange conditions with a peer, and return whether it responded."""
        try:
            self._learn(node, await self._routing.call(node, "node.condition", _plain(own)))
        except UsageError:
            pass  # The peer runs an older release, which lacks this call.
        except RaftoralError:
            self._told.pop(node, None)
            return False
        return True

    async def _take(self, node: NodeId, *told: Value) -> Value:
        self._learn(node, [*told])
        return _plain(self._look_here())

    def _learn(self, node: NodeId, told: Value) -> None:
        match told:
            case [int(free), int(size), int(certificate), int(authority), *more]:
                stops = more[:1] == [True]  # Older releases omit this field.
                self.known[node] = Condition(DiskSpace(free, size), certificate, authority, stops)
                self._judge()
            case _:
                raise UsageError("the condition of a node is numbers")

    # -------------------------------------------------------------- full disks
    def _judge(self) -> None:
        """Recompute which groups lack disk space."""
        self.short = {}
        if all(each.room.level < Level.FULL for each in self.known.values()):
            return
        there = {self._host.node, *self._routing.peers()}
        for group in (MANAGEMENT, *self._routing.groups()):
            level = self._level(group, there)
            if level is not None and level >= Level.FULL:
                self.short[group] = level

    def _voters(self, group: GroupId) -> list[NodeId]:
        here = self._host.groups.get(group)
        return [*(self._host.members_of(group) if here is None else here.raw.conf.voters)]

    def _level(self, group: GroupId, there: Collection[NodeId]) -> Level | None:
        """Return a group's level, assuming that only its voters in ``there`` respond."""
        voters = self._voters(group)
        return group_level(len(voters), [self._room(n).level for n in voters if n in there])

    def _room(self, node: NodeId) -> DiskSpace:
        return self.known.get(node, Condition()).room

    async def _make_way(self, own: Condition) -> None:
        """Stop this node cleanly, if each of its groups has a majority with enough space without it.

        It first exchanges conditions with every peer. So if the disks of two nodes fill up simultaneously, at
        least one of them learns of the other, and they do not both rely on each other.
        """
        try:
            peers = list(self._routing.peers())
            answered = await asyncio.gather(*(self._tell(each, own) for each in peers))
            there = [node for node, answers in zip(peers, answered, strict=True) if answers]
            levels = [self._level(group, there) for group in self._host.groups]
            if any(level is None or level >= Level.FULL for level in levels):
                return
            self._hand_overs += 1
            handed_over = [self._host.step_aside(group) for group in self._host.groups]
            if not any(handed_over) or self._hand_overs > HAND_OVERS_MAX:
                self._end = StorageFailed(
                    f"the disk of this node has only {in_words(own.room.free)} left, so it makes way for the nodes "
                    "with more room. Free some space, or make the disk larger, and start the node again"
                )
        finally:
            self._makes_way = False


def _plain(condition: Condition) -> list[Value]:
    return [*condition.room, *condition[1:]]


def _is_news(told: Condition, now: Condition) -> bool:
    changed = abs(told.room.free - now.room.free)
    return (
        told.room.level != now.room.level
        or changed > NEWS_SHARE * told.room.free
        or told[1:] != now[1:]
    )
