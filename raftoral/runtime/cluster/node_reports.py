"""What each node tells of itself: the room on its disk, until when its certificate holds, and that it stops.

Owns what follows from full disks. A group takes no new work once the disks of a majority cannot hold more, so that
running work can still end. Before they are full, the group writes nothing more until there is room again: no
node stops, and all goes on by itself. Only a node whose groups can go on without it makes way: it hands over what it
leads, and stops while there is room for a clean end.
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
"""So often, four times a second, a node without room tries to hand over what it leads, before it stops."""

NEWS_SHARE: Final = 0.05
"""Peers learn how much is free when that has changed by this share."""


RESTARTS_WITHIN_S: Final = 60.0
"""How long nobody is warned of a node that was told to stop."""


class Condition(NamedTuple):
    """One node and its machine. The certificates end at milliseconds since 1970; 0 for none.

    ``stops`` says that it was told to stop, so that its silence is no failure.
    """

    room: DiskSpace = DiskSpace()
    certificate_until: int = 0
    authority_until: int = 0
    stops: bool = False


class NodeReports:
    """The condition of each node, as far as this one knows; all methods belong to the node's loop."""

    def __init__(self, routing: Routing, host: Host, look: Callable[[], Condition]) -> None:
        """``look`` returns what this node's machine is like now."""
        self.known: dict[NodeId, Condition] = {}
        self.short: dict[GroupId, Level] = {}
        """The groups here and elsewhere that take no new work (`Level.FULL`) or write nothing (`LAST`)."""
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
        """Look at this machine, tell the peers what is new, and see which groups have no room.

        Raises `StorageFailed` once this node has made way for others with more room.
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
        """Look at this machine, and judge the groups anew at once if its level has changed."""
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
        """Tell it all again when it is back: it may have started anew."""
        self._told.pop(node, None)

    def has_stopped(self, node: NodeId) -> bool:
        """Return whether a node was told to stop, and may just be restarted."""
        return self.known.get(node, Condition()).stops and (
            self._host.heard(node) < RESTARTS_WITHIN_S
        )

    def close(self) -> None:
        """Stop telling the peers."""
        for task in self._tasks:
            task.cancel()

    def check_room(self, group: GroupId) -> None:
        """Raise `DiskFull` if a group takes no new work now."""
        if not self._has_looked:
            # A small disk may be full before the next tick. The requests of one turn share a look,
            # since none of them is written before the next turn.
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
        """Tell a peer, and learn from its answer how it is there; return whether it answered."""
        try:
            self._learn(node, await self._routing.call(node, "node.condition", _plain(own)))
        except UsageError:
            pass  # It has an older release, which does not know the question.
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
                stops = more[:1] == [True]  # An older release does not say it.
                self.known[node] = Condition(DiskSpace(free, size), certificate, authority, stops)
                self._judge()
            case _:
                raise UsageError("the condition of a node is numbers")

    # -------------------------------------------------------------- what follows
    def _judge(self) -> None:
        """Work out anew which groups have no room."""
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
        """Return the level of a group if only its voters in ``there`` answer."""
        voters = self._voters(group)
        return group_level(len(voters), [self._room(n).level for n in voters if n in there])

    def _room(self, node: NodeId) -> DiskSpace:
        return self.known.get(node, Condition()).room

    async def _make_way(self, own: Condition) -> None:
        """Stop this node in good order, if each of its groups has a majority with room without it.

        Each peer is told first, and answers how much room it has now. So of two nodes whose disks get full at once,
        one knows it of the other, and they do not both count on each other.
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
