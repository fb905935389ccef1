"""Lets callers wait for changes to a run, whether or not this node has a replica of its group.

A client waits at node 4 for the result of ``order-1``, whose Raft group is on nodes 1 to 3. Polling would be slow or
wasteful, so node 4 subscribes at a member:

    node 4                                         node 1
    checks the run: it has not ended
    topics.open(group, "order-1", STATE)     ->    notes the subscriber
    checks again, since the run may have
    ended before the subscription
                                             <-    topics.changed, once it has applied the run's end
    checks again, and returns the result

If node 4 has a replica, it is woken when it applies the change itself.

Here a *topic* is one aspect of one run, and has nothing to do with `raftoral.Topic`. A notification only says that the
topic has changed. Each waiter then checks the state itself, so a spurious notification costs just one extra check.

If the cluster has got more groups, an id that is used again may belong to another group than before. A waiter at the
earlier group would never be notified, so it gets `UnknownRun` (`Subscriptions._check_stays`).

Invariants:

- A waiter is woken by every change after its last check, and also when no member can notify it any more.
- A notification is resent until the peer receives it or the connection is lost. A lost connection wakes the
  waiters that relied on it.
- Waiters are woken every `CUT_OFF_S` while this node hears nothing from their group, so that they can give up.

A subscription at a peer covers a single notification. So a slow waiter receives one notification for many
changes, and a waiter that has finished leaves no lasting subscription.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import contextmanager, suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from raftoral.errors import NodeStopped, Unavailable, UnknownRun
from raftoral.ids import GroupId, NodeId, RunId
from raftoral.machines import execution
from raftoral.machines.records import runs
from raftoral.replay.history import Resumed, is_kind
from raftoral.runtime.base.locating import Confirm

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence

    from raftoral.runtime.base.routing import Routing
    from raftoral.values import Value

T = TypeVar("T")

STATE: Final = "standing"
"""The aspect that changes with a run's status, owner or reason, or when the run is deleted."""

STEPS: Final = "steps"
"""The aspect that changes with a run's history."""

ITEMS: Final = "items"
"""The aspect that changes with a run's stream, and when the run ends or is deleted."""

UPDATE: Final = "update/"
"""With an update's id appended, the aspect that changes when that update is accepted or gets its outcome."""

RETRY_DELAY_S: Final = 0.1
"""The delay before retrying when no member responds."""

CUT_OFF_S: Final = 10.0
"""How long a node must be out of contact with a group to count as cut off. An election takes much less."""

CONTACT_CHECK_S: Final = 1.0
"""How often a node checks its contact with the groups."""

BATCH_MAX: Final = 1_000
"""The maximum number of topics in one notification message."""


class Topic(NamedTuple):
    """One aspect of one run: `STATE`, `STEPS`, `ITEMS` or an `UPDATE`."""

    group: GroupId
    run_id: RunId
    aspect: str


class Subscriptions:
    """The subscriptions of one node. All methods must be called on the node's loop."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._waiting: dict[Topic, dict[asyncio.Event, None]] = {}
        """The waiters of each topic. They are woken in order of arrival."""
        self._subscribed_at: dict[Topic, NodeId] = {}
        """For each remote topic, the peer that will report its next change."""
        self._opening: dict[Topic, asyncio.Task[None]] = {}
        """The subscription requests in flight."""
        self._subscribers: dict[Topic, set[NodeId]] = {}
        """For each local topic, the peers to notify of its next change."""
        self._pending: dict[NodeId, dict[Topic, None]] = {}
        """For each peer, the notifications that have yet to be sent."""
        self._notifiers: dict[NodeId, asyncio.Task[None]] = {}
        """For each peer with pending notifications, the task that sends them."""
        self._silent_checks: dict[GroupId, int] = {}
        """For each group that a caller has asked about, how many checks in a row have found no contact."""
        self._contact_checked_at = -math.inf
        self._stopped = False
        # These are the two calls of the diagram above. `serve_peer` registers a handler, whose first argument is the
        # calling node. It returns the object that sends such a call.
        self._open_method = routing.serve_peer("topics.open", self._serve_open)
        self._changed_method = routing.serve_peer("topics.changed", self._serve_changed)

    # -------------------------------------------------------------- waiting
    async def until(
        self,
        topic: Topic,
        check: Callable[[], Awaitable[T | None]],
        seconds: float | None = None,
        *,
        needs_contact: bool = False,
        also: Topic | None = None,
    ) -> T | None:
        """Call ``check`` now and after each change, until it returns a value. Return None on timeout.

        ``check`` returns None or raises `Unavailable` to keep waiting. Any other error is propagated. It must read
        state that is at least as recent as any notification: this node's replica if it has one, or else a peer's
        replica after a read barrier, which confirms with the group's majority that the replica is up to date.

        With ``needs_contact``, raise `Unavailable` instead of waiting while this node is cut off from the group.
        ``also`` is a second topic of the same group.
        """
        loop = asyncio.get_running_loop()
        deadline = None if seconds is None else loop.time() + seconds
        topics = (topic,) if also is None else (topic, also)
        with self._register_waiter(*topics) as woken:
            while True:
                remaining = None if deadline is None else deadline - loop.time()
                # Clear it before the check, so that a change during the check ends the wait below.
                woken.clear()
                try:
                    async with asyncio.timeout(remaining):
                        result = await self._check_or_subscribe(topics, check, needs_contact)
                        if result is not None:
                            return result
                        if needs_contact:
                            self.check_contact(topic.group)
                        await woken.wait()
                except TimeoutError:
                    return None
                if self._stopped:
                    raise NodeStopped("this node was stopped")

    async def _check_or_subscribe(
        self, topics: Sequence[Topic], check: Callable[[], Awaitable[T | None]], needs_contact: bool
    ) -> T | None:
        """Check once. If there is no result and the group is remote, subscribe and check again."""
        clock = asyncio.get_running_loop().time
        give_up_at, topic = clock() + CUT_OFF_S, topics[0]
        while True:
            try:
                result = await check()
                if result is None and not self._routing.is_here(topic.group):
                    for each in topics:
                        await self._subscribe(each)
                    result = await check()
                # The cluster has got more groups, so the run's id may have passed to another one.
                if result is None and self._routing.locator.has_grown:
                    # A replica that lacks the run may just be behind, so it must confirm that it is not.
                    await self._check_stays(topic, Confirm.IF_ABSENT)
                return result
            except NodeStopped:
                raise
            except Unavailable:
                # The group may have no majority, and so can confirm nothing. Accept a single replica's word that the id
                # has passed to another group.
                if self._routing.locator.has_grown:
                    with suppress(Unavailable):
                        await self._check_stays(topic, Confirm.NEVER)
                if needs_contact:
                    self.check_contact(topic.group)
                    # A node without a replica is in contact as long as it hears from any member. But that member may be
                    # cut off from the majority itself. So also give up once the checks have failed for `CUT_OFF_S`.
                    if clock() >= give_up_at and not self._routing.is_here(topic.group):
                        raise
                await asyncio.sleep(RETRY_DELAY_S)

    async def _check_stays(self, topic: Topic, confirm: Confirm) -> None:
        """Raise `UnknownRun` if the id of a topic's run has passed to another group.

        Suppose that ``order-1`` is in group 1, and that after the cluster gets more groups, its id maps to group 5. The
        run stays in group 1 until that group deletes it, and a later ``order-1`` starts in group 5. Group 1 would never
        report a change of that run, so a waiter there would wait forever.

        This asks a replica of the topic's group whether the id has left it. ``confirm`` says when that replica needs a
        read barrier first: only if it lacks the run (`IF_ABSENT`), or `NEVER`.
        """
        locator, (group, run_id, _) = self._routing.locator, topic
        # `chain` lists the groups that may have the id, oldest first. No id leaves the last of them.
        may_leave = locator.chain(run_id)[-1] != group
        if may_leave and await locator.left(group, [run_id], confirm):
            raise UnknownRun(
                f"run {run_id!r} not found while this request waited for it; if its id was used again, "
                "repeat the request"
            ).quoting("")

    def is_cut_off(self, group: GroupId) -> bool:
        """Return whether this node has been out of contact with a group for `CUT_OFF_S`, and still is.

        The contact is tracked from the first call for the group, so that idle groups cost nothing.
        """
        silent_s = self._silent_checks.setdefault(group, 0) * CONTACT_CHECK_S
        return silent_s >= CUT_OFF_S and not self._routing.is_in_contact(group)

    def check_contact(self, group: GroupId) -> None:
        """Raise `Unavailable` if this node is cut off from a group."""
        if self.is_cut_off(group):
            raise Unavailable(
                f"node {self._routing.node} has had no contact with a majority of group {group} for "
                f"{CUT_OFF_S:g} s or more, so it sees no changes; continue at another node, or try again later"
            ).quoting("")

    @contextmanager
    def _register_waiter(self, *topics: Topic) -> Iterator[asyncio.Event]:
        """Yield an event that is set whenever one of the topics changes, until the block ends."""
        woken = asyncio.Event()
        for topic in topics:
            self._waiting.setdefault(topic, {})[woken] = None
        try:
            yield woken
        finally:
            for topic in topics:
                waiting = self._waiting[topic]
                del waiting[woken]
                if not waiting:
                    del self._waiting[topic]

    async def _subscribe(self, topic: Topic) -> None:
        """Wait until a member of the group has agreed to report the next change. Raises `Unavailable` if none does."""
        # Look for a request in flight first: `_open` fills in `_subscribed_at` before the member has agreed.
        if topic not in self._opening:
            if topic in self._subscribed_at:
                return
            opening = asyncio.get_running_loop().create_task(self._open(topic))
            self._opening[topic] = opening
            opening.add_done_callback(_retrieve_exception)
        await asyncio.shield(self._opening[topic])  # Other callers may be awaiting the same task.

    async def _open(self, topic: Topic) -> None:
        """Subscribe to a topic at the first member of its group that accepts."""
        last_error = Unavailable(f"no member of group {topic.group} can be reached; try again")
        try:
            for member in self._routing.reachable_members(topic.group):
                # Record it before the call: the notification may arrive before the response.
                self._subscribed_at[topic] = member
                try:
                    await self._open_method.send(member, *topic)
                    return
                except Unavailable as error:
                    last_error = error
                    self._subscribed_at.pop(topic, None)
            raise last_error
        finally:
            # Not in a done callback, because another caller could find the finished task before that runs.
            del self._opening[topic]

    # -------------------------------------------------------------- changes
    def changed(self, topics: Iterable[Topic]) -> None:
        """Wake the local waiters for these topics, and notify the subscribed peers."""
        for topic in topics:
            self._wake(topic)
            for peer in self._subscribers.pop(topic, ()):
                self._notify(peer, topic)

    def applied(self, group: GroupId, events: Iterable[execution.Event]) -> None:
        """Notify the waiters that are affected by the events that a group has just applied."""
        waiting, subscribers = self._waiting, self._subscribers
        if not (waiting or subscribers):
            return
        for event in events:
            run_id, aspects = _aspects(event)
            for aspect in aspects:
                # A plain tuple equals the `Topic` with the same fields, so a `Topic` is built only if someone waits for
                # it.
                if (key := (group, run_id, aspect)) in waiting or key in subscribers:
                    self.changed([Topic(*key)])

    def wake_group(self, group: GroupId) -> None:
        """Wake all waiters for a group's runs, because individual changes may have been missed."""
        self.changed([each for each in (*self._waiting, *self._subscribers) if each.group == group])

    def peer_lost(self, node: NodeId) -> None:
        """Drop a lost peer's subscriptions, and wake the waiters that relied on it."""
        self._pending.pop(node, None)
        for topic in [each for each, peers in self._subscribers.items() if node in peers]:
            self._subscribers[topic].discard(node)
            if not self._subscribers[topic]:
                del self._subscribers[topic]
        for topic in [each for each, member in self._subscribed_at.items() if member == node]:
            self._wake(topic)

    def tick(self) -> None:
        """Wake the waiters that may be missing changes, because this node has lost contact with their group.

        Suppose that node 4 has subscribed here, and that this node no longer hears from the group's leader. It would
        apply no more changes, and so send no notification. So it sends one now, and node 4 subscribes at another
        member.
        """
        # A replica `is_current` while it is in contact with its group's leader.
        for group in {topic.group for topic in self._subscribers}:
            if not self._routing.is_current(group):
                self.wake_group(group)
        if (now := asyncio.get_running_loop().time()) >= self._contact_checked_at + CONTACT_CHECK_S:
            self._contact_checked_at = now
            self._count_silence()

    def _count_silence(self) -> None:
        """Check the contact with each tracked group, and wake its waiters after every `CUT_OFF_S` of silence.

        This counts checks instead of measuring time, so that a pause of this process does not look like silence.
        """
        self._silent_checks = {
            group: 0 if self._routing.is_in_contact(group) else checks + 1
            for group, checks in self._silent_checks.items()
        }
        checks_per_cut_off = math.ceil(CUT_OFF_S / CONTACT_CHECK_S)
        for group, checks in self._silent_checks.items():
            if checks and checks % checks_per_cut_off == 0:
                self.wake_group(group)

    def close(self) -> None:
        """Wake all waiters, which then raise `NodeStopped`."""
        self._stopped = True
        for task in [*self._notifiers.values(), *self._opening.values()]:
            task.cancel()
        for topic in list(self._waiting):
            self._wake(topic)

    def _wake(self, topic: Topic) -> None:
        """Wake a topic's local waiters. Its subscription at a peer is used up, so they will subscribe again."""
        self._subscribed_at.pop(topic, None)
        for woken in self._waiting.get(topic, ()):
            woken.set()

    # -------------------------------------------------------------- between nodes
    async def _serve_open(self, sender: NodeId, group: int, run_id: str, aspect: str) -> Value:
        topic = Topic(GroupId(group), RunId(run_id), aspect)
        if not self._routing.is_current(topic.group):
            raise Unavailable(f"this node is not up to date with group {group}; try another")
        self._subscribers.setdefault(topic, set()).add(sender)
        return None

    async def _serve_changed(self, _sender: NodeId, topics: list[list[Any]]) -> Value:
        for group, run_id, aspect in topics:
            self._wake(Topic(GroupId(group), RunId(run_id), aspect))
        return None

    def _notify(self, peer: NodeId, topic: Topic) -> None:
        self._pending.setdefault(peer, {})[topic] = None
        if peer not in self._notifiers:
            task = asyncio.get_running_loop().create_task(self._send_notifications(peer))
            self._notifiers[peer] = task

    async def _send_notifications(self, peer: NodeId) -> None:
        """Send a peer its pending notifications, in order and in batches."""
        try:
            while pending := self._pending.get(peer):
                batch = list(islice(pending, BATCH_MAX))
                for topic in batch:
                    del pending[topic]
                try:
                    await self._changed_method.send(peer, [[*each] for each in batch])
                except Unavailable:
                    if not self._routing.is_connected(peer):
                        return  # The peer also sees the lost connection, and subscribes again.
                    self._pending.setdefault(peer, {}).update(dict.fromkeys(batch))
                    await asyncio.sleep(RETRY_DELAY_S)
        finally:
            del self._notifiers[peer]


def _retrieve_exception(opening: asyncio.Task[None]) -> None:
    """Retrieve the task's exception, in case no caller awaits it any more."""
    if not opening.cancelled():
        opening.exception()


def _aspects(event: execution.Event) -> tuple[RunId, tuple[str, ...]]:
    """Return the run that a state machine event affects, and the aspects that it changes."""
    match event:
        case execution.Settled():  # Events were appended to the run's history.
            run, appended = event.run, event.events
            # The event does not say whether the status has changed. Assume so if the run is not running, or if its last
            # event has resumed it. `ITEMS` is included since the end of a run ends its stream.
            status_changed = run.status != runs.RUNNING or (
                appended and is_kind(appended[-1], Resumed)
            )
            return run.id, (STEPS, STATE, ITEMS) if status_changed else (STEPS,)
        # The run has started, or has started a new history under the same id.
        case execution.RunCreated(run) | execution.Regenerated(run):
            return run.id, (STEPS, STATE, ITEMS)
        # The run's record has changed, but not its history: another node executes it, say, or it is blocked. ``held``
        # is set while it waits for an operator's decision on a step, so those who watch its steps are woken too.
        case execution.OwnerChanged(run) | execution.Parked(run):
            return run.id, (STEPS, STATE) if run.held else (STATE,)
        case execution.Forgotten(run_id):  # The run was deleted.
            return run_id, (STEPS, STATE, ITEMS)
        # An update was accepted, or has got its outcome.
        case execution.Answered(run_id, update_id):
            return run_id, (UPDATE + update_id,)
        # The run has added to its stream of items.
        case execution.Emitted(run_id):
            return run_id, (ITEMS,)
        # Any other event changes no aspect, so the id is not used.
        case _:
            return RunId(""), ()
