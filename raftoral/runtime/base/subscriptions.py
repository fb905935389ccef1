"""Lets callers wait for changes to a run, whether or not this node has a replica of its group.

A *topic* is one aspect of one run. A notification only says that the topic has changed. Each waiter then checks
the state itself, so a spurious notification costs just one extra check.

Invariants:

- A waiter is woken by every change after its last check, and also when no member can notify it any more.
- A notification is resent until the peer receives it or the connection is lost. A lost connection wakes the
  waiters that relied on it.

A subscription at a peer covers a single notification. So a slow waiter receives one notification for many
changes, and a waiter that has finished leaves no lasting subscription.
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from raftoral.errors import NodeStopped, Unavailable
from raftoral.ids import GroupId, NodeId, RunId
from raftoral.machines import execution, runs
from raftoral.replay.history import Resumed, is_kind

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Iterator

    from raftoral.runtime.base.routing import Routing
    from raftoral.values import Value

T = TypeVar("T")

STANDING: Final = "standing"
"""The run's status, owner or reason changed, or the run was deleted."""

STEPS: Final = "steps"
"""The run's history changed."""

PAUSE_S: Final = 0.1
"""The delay before retrying when no member responds."""

NOTICES_AT_ONCE: Final = 1_000


class Topic(NamedTuple):
    """One aspect of one run: `STANDING` or `STEPS`."""

    group: GroupId
    run_id: RunId
    side: str


class Subscriptions:
    """The subscriptions of one node. All methods must be called on the node's loop."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._waiting: dict[Topic, dict[asyncio.Event, None]] = {}
        """The waiters of each topic. They are woken in order of arrival."""
        self._told_by: dict[Topic, NodeId] = {}
        self._opening: dict[Topic, asyncio.Task[None]] = {}
        self._wanted: dict[Topic, set[NodeId]] = {}
        self._due: dict[NodeId, dict[Topic, None]] = {}
        self._tellers: dict[NodeId, asyncio.Task[None]] = {}
        self._stopped = False
        routing.serve_peer("topics.open", self._serve_open)
        routing.serve_peer("topics.changed", self._serve_changed)

    # -------------------------------------------------------------- waiting
    async def until(
        self, topic: Topic, look: Callable[[], Awaitable[T | None]], seconds: float | None = None
    ) -> T | None:
        """Call ``look`` now and after each change, until it returns a value. Return None on timeout.

        ``look`` returns None or raises `Unavailable` to keep waiting. Any other error is propagated. It must read
        state that is at least as recent as any notification: this node's replica if it has one, or else a peer's
        replica after a read barrier.
        """
        loop = asyncio.get_running_loop()
        end = None if seconds is None else loop.time() + seconds
        with self._registered(topic) as woken:
            while True:
                left = None if end is None else end - loop.time()
                woken.clear()
                try:
                    async with asyncio.timeout(left):
                        found = await self._look(topic, look)
                        if found is not None:
                            return found
                        await woken.wait()
                except TimeoutError:
                    return None
                if self._stopped:
                    raise NodeStopped("this node was stopped")

    async def _look(self, topic: Topic, look: Callable[[], Awaitable[T | None]]) -> T | None:
        """Check once. If there is no result and the group is remote, subscribe and check again."""
        while True:
            try:
                found = await look()
                if found is None and not self._routing.is_here(topic.group):
                    await self._subscribe(topic)
                    found = await look()
                return found
            except NodeStopped:
                raise
            except Unavailable:
                await asyncio.sleep(PAUSE_S)

    @contextmanager
    def _registered(self, topic: Topic) -> Iterator[asyncio.Event]:
        woken = asyncio.Event()
        self._waiting.setdefault(topic, {})[woken] = None
        try:
            yield woken
        finally:
            waiting = self._waiting[topic]
            del waiting[woken]
            if not waiting:
                del self._waiting[topic]

    async def _subscribe(self, topic: Topic) -> None:
        """Wait until a member of the group has agreed to report the next change. Raises `Unavailable` if none does."""
        if topic not in self._opening:
            if topic in self._told_by:
                return
            opening = asyncio.get_running_loop().create_task(self._open(topic))
            self._opening[topic] = opening
            opening.add_done_callback(_seen)
        await asyncio.shield(self._opening[topic])  # Other callers may be awaiting the same task.

    async def _open(self, topic: Topic) -> None:
        problem = Unavailable(f"no member of group {topic.group} can be reached; try again")
        try:
            for member in self._routing.reachable_members(topic.group):
                # Record it before the call: the notification may arrive before the response.
                self._told_by[topic] = member
                try:
                    await self._routing.call(member, "topics.open", [*topic])
                    return
                except Unavailable as error:
                    problem = error
                    self._told_by.pop(topic, None)
            raise problem
        finally:
            # Not in a done callback, because another caller could find the finished task before that runs.
            del self._opening[topic]

    # -------------------------------------------------------------- changes
    def changed(self, topics: Iterable[Topic]) -> None:
        """Wake the local waiters for these topics, and notify the subscribed peers."""
        for topic in topics:
            self._wake(topic)
            for peer in self._wanted.pop(topic, ()):
                self._tell(peer, topic)

    def applied(self, group: GroupId, events: Iterable[execution.Event]) -> None:
        """Notify the waiters that are affected by the events that a group has just applied."""
        waiting, wanted = self._waiting, self._wanted
        for event in events if waiting or wanted else ():
            run_id, sides = _sides(event)
            for side in sides:
                if (key := (group, run_id, side)) in waiting or key in wanted:
                    self.changed([Topic(*key)])

    def unsure(self, group: GroupId) -> None:
        """Wake all waiters for a group's runs, because individual changes may have been missed."""
        self.changed([each for each in (*self._waiting, *self._wanted) if each.group == group])

    def peer_lost(self, node: NodeId) -> None:
        """Drop a lost peer's subscriptions, and wake the waiters that relied on it."""
        self._due.pop(node, None)
        for topic in [each for each, peers in self._wanted.items() if node in peers]:
            self._wanted[topic].discard(node)
            if not self._wanted[topic]:
                del self._wanted[topic]
        for topic in [each for each, teller in self._told_by.items() if teller == node]:
            self._wake(topic)

    def tick(self) -> None:
        """Notify the subscribers of groups whose leader is unreachable, so that they subscribe elsewhere."""
        for group in {topic.group for topic in self._wanted}:
            if not self._routing.is_current(group):
                self.unsure(group)

    def close(self) -> None:
        """Wake all waiters, which then raise `NodeStopped`."""
        self._stopped = True
        for task in [*self._tellers.values(), *self._opening.values()]:
            task.cancel()
        for topic in list(self._waiting):
            self._wake(topic)

    def _wake(self, topic: Topic) -> None:
        self._told_by.pop(topic, None)
        for woken in self._waiting.get(topic, ()):
            woken.set()

    # -------------------------------------------------------------- between nodes
    async def _serve_open(self, sender: NodeId, group: int, run_id: str, side: str) -> Value:
        topic = Topic(GroupId(group), RunId(run_id), side)
        if not self._routing.is_current(topic.group):
            raise Unavailable(f"this node cannot tell what happens in group {group}; ask another")
        self._wanted.setdefault(topic, set()).add(sender)
        return None

    async def _serve_changed(self, _sender: NodeId, topics: list[list[Any]]) -> Value:
        for group, run_id, side in topics:
            self._wake(Topic(GroupId(group), RunId(run_id), side))
        return None

    def _tell(self, peer: NodeId, topic: Topic) -> None:
        self._due.setdefault(peer, {})[topic] = None
        if peer not in self._tellers:
            task = asyncio.get_running_loop().create_task(self._tell_all(peer))
            self._tellers[peer] = task

    async def _tell_all(self, peer: NodeId) -> None:
        """Send a peer its pending notifications, in order and in batches."""
        try:
            while due := self._due.get(peer):
                batch = list(islice(due, NOTICES_AT_ONCE))
                for topic in batch:
                    del due[topic]
                try:
                    await self._routing.call(peer, "topics.changed", [[[*each] for each in batch]])
                except Unavailable:
                    if not self._routing.is_connected(peer):
                        return  # The peer also sees the lost connection, and subscribes again.
                    self._due.setdefault(peer, {}).update(dict.fromkeys(batch))
                    await asyncio.sleep(PAUSE_S)
        finally:
            del self._tellers[peer]


def _seen(opening: asyncio.Task[None]) -> None:
    """Retrieve the task's exception, in case no caller awaits it any more."""
    if not opening.cancelled():
        opening.exception()


def _sides(event: execution.Event) -> tuple[RunId, tuple[str, ...]]:
    """Return the run that a state machine event affects, and the aspects that it changes."""
    match event:
        case execution.Settled():
            run, settled = event.run, event.events
            stands = run.status != runs.RUNNING or (settled and is_kind(settled[-1], Resumed))
            return run.id, (STEPS, STANDING) if stands else (STEPS,)
        case execution.RunCreated(run) | execution.Regenerated(run):
            return run.id, (STEPS, STANDING)
        case execution.OwnerChanged(run) | execution.Parked(run):
            return run.id, (STANDING,)
        case execution.Forgotten(run_id):
            return run_id, (STEPS, STANDING)
        case _:
            return RunId(""), ()
