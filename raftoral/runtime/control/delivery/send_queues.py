"""Delivers messages between Raft groups, for each sending group that this node leads.

An order in group 1 starts a child whose id belongs to group 2. No log entry can change both groups. So the entry in
group 1 only adds a numbered message to that group's *send queue*, and its leader does the rest:

    group 1   stores message 41, "start order-7/0/pay"
    leader    prepares the start command, and proposes `Delivered` to group 2
    group 2   starts the child
    leader    proposes `MessagesDone` to group 1, which removes message 41

If the leader dies on the way, the next one finds message 41 and delivers it again. That is harmless, because the
receiver deduplicates (`raftoral.machines.send_queue`). Each delivery carries the *low-water mark*, the number below
which all of the sender's messages are done, so the receiver need not remember those.

A message starts a run (`Begin`), carries a command for one (`Say`), is a step of one run on another (`Ask`), or has an
event of a topic (`Forward`). A *lane* delivers the messages for one receiving group, in batches. Messages from a group
to itself take the same route.

Marking a message as done costs a log entry. Usually nothing waits for that after the start or the end of a child, or
after an event. So those are marked *lazily*, many at a time. The start of a short child is removed by its end, and
needs no entry at all.

Invariants:

- A message is marked as done only after a final response from its receiver. A refusal that loses something is recorded
  first (`raftoral.runtime.control.delivery.refused_messages`).
- A message that is marked as done at once takes the earlier lazy ones with it, so none is repeated after a later one.
- An unavailable group does not delay messages to other groups.
- A message that is refused for now, such as the retry of a child that is still being cancelled, delays no other. Nor
  does one that cannot be prepared, except later ones to its run (`raftoral.runtime.control.delivery.preparation`).
- An `Ask` is prepared only when all earlier starts of its target are delivered, since its validation reads that run.
- If groups are added to the cluster, some ids *leave* an older group for a newer one. A message then follows its run's
  id to that group's lane. Messages to one run stay in order when they do
  (`raftoral.runtime.control.delivery.forwarding`).

`SendQueues` has one `_SendQueue` for each group that this node leads, which assigns messages to lanes and marks them as
done. `_Lane._send_batch` is one round of delivery. The second half of `_Lane` builds the commands. Much of it is for
the children of a *retried* parent: a run that an operator has continued after its end, and that requests them again.

The *policy* of a `Begin` says what to do if the child exists. `JOIN`, the usual one, only awaits it. A retried parent
sends `RESUME`, which also retries a child that has ended without completing, or `RESUME_ANEW`, which does so with new
idempotency keys. It has two more, which replace the child, or revive one that the parent's end had stopped.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, NamedTuple, TypeGuard, assert_never

from raftoral.codec import unpack_trusted
from raftoral.errors import (
    RaftoralError,
    ResultExpired,
    Unavailable,
    UnknownRun,
)
from raftoral.ids import Millis
from raftoral.machines import deduplication, send_queue
from raftoral.machines.base import is_refused, refusal_code, value_of
from raftoral.machines.children import children, earlier_children, lineage
from raftoral.machines.commands import (
    JOIN,
    RESUME,
    RESUME_ANEW,
    RETRYING_POLICIES,
    Delivered,
    Many,
    MessagesDone,
    NotBegun,
    Passed,
)
from raftoral.machines.events import SendQueueGrew
from raftoral.machines.queues import queued_runs
from raftoral.machines.records import heirs
from raftoral.machines.send_queue import Ask, Begin, Forward, Say
from raftoral.machines.starts import parked_starts, renewed_keys
from raftoral.registry import catalog
from raftoral.replay.errors.failures import failure_of
from raftoral.runtime.base.locating import Confirm
from raftoral.runtime.base.routing import refusal_of
from raftoral.runtime.control.delivery import forwarding, refused_messages, topic_events
from raftoral.runtime.control.delivery.preparation import Preparation
from raftoral.runtime.visibility.lookup import is_unstarted
from raftoral.system.loggers import OwnLogger
from raftoral.values import millis_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftoral.ids import GroupId, RunId
    from raftoral.machines.base import Result
    from raftoral.machines.command_codec import Command
    from raftoral.machines.commands import StartRun
    from raftoral.machines.events import Event
    from raftoral.machines.send_queue import Message
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.control.delivery.asks import Asks
    from raftoral.runtime.control.family import Family
    from raftoral.runtime.control.retry.cuts import Cuts
    from raftoral.runtime.control.starts import Starts
    from raftoral.runtime.visibility.lookup import Lookup

log = OwnLogger("raftoral.outbox")

BATCH_MAX: Final = 64
"""The maximum number of messages in one log entry of the receiving group."""

BATCH_BYTES_MAX: Final = 384 * 1024

RETRY_FIRST_S: Final = 0.05
RETRY_MAX_S: Final = 5.0
"""The initial and maximum delay before retrying a group that did not accept its messages."""

LOW_MARK_INTERVAL_S: Final = 1.0
"""The interval at which receivers are sent the low-water mark, once all their messages are done."""

LAZY_DELAY_S: Final = 0.5
LAZY_MAX: Final = 1_000
"""How long delivered messages may wait to be marked as done, and how many."""


class SendQueues:
    """The send queues of the groups that this node leads. All methods must be called on the node's loop."""

    def __init__(
        self,
        routing: Routing,
        starts: Starts,
        lookup: Lookup,
        family: Family,
        cuts: Cuts,
        asks: Asks,
    ) -> None:
        self._routing = routing
        self._starts = starts
        self._lookup = lookup
        self._family = family
        self._cuts = cuts
        self._asks = asks
        self._receipts = forwarding.AskReceipts(routing)
        self._led: dict[GroupId, _SendQueue] = {}

    def on_leadership(self, group: GroupId, is_leader: bool) -> None:
        """Start or stop delivering a group's messages when its leadership changes."""
        if is_leader:
            self._led[group] = _SendQueue(
                group,
                self._routing,
                self._starts,
                self._lookup,
                self._family,
                self._cuts,
                self._asks,
                self._receipts,
            )
            self._led[group].poll()
        elif group in self._led:
            self._led.pop(group).close()

    def restart(self) -> None:
        """Assign all messages to lanes again, as a new leader would. Their routes change when groups are added."""
        for group in [*self._led]:
            self.on_leadership(group, is_leader=False)
            self.on_leadership(group, is_leader=True)

    def poll(self, group: GroupId, events: Iterable[Event] = ()) -> None:
        """Check a group's send queue for new messages, and for those that the applied ``events`` report as changed."""
        if (led := self._led.get(group)) is not None:
            led.poll()
            for event in events:
                # A parent has cancelled or terminated a child whose start is delivered, but not marked as done. That
                # request is attached to the start, and is sent only when the start is done. So the start must not wait
                # for `LAZY_DELAY_S`.
                if type(event) is SendQueueGrew and event.number in led.lazy:
                    led.is_lazy_due.set()

    def close(self) -> None:
        """Stop all deliveries."""
        for each in self._led.values():
            each.close()
        self._led.clear()


class _SendQueue:
    """The send queue of one group that this node leads, with a lane for each receiving group."""

    def __init__(
        self,
        group: GroupId,
        routing: Routing,
        starts: Starts,
        lookup: Lookup,
        family: Family,
        cuts: Cuts,
        asks: Asks,
        receipts: forwarding.AskReceipts,
    ) -> None:
        self.group = group
        self.routing = routing
        self.starts = starts
        self.lookup = lookup
        self.family = family
        self.cuts = cuts
        self.asks = asks
        self.receipts = receipts
        self.preparation = Preparation[Delivered | _Finished]()
        self.rejections: dict[int, RaftoralError] = {}
        """The permanent refusals, by message. Such a message goes to `_Lane._prepare` again, which records that."""
        self._last_seen = 0
        """The number of the last message that `poll` has assigned to a lane."""
        self._lanes: dict[GroupId, _Lane] = {}
        last = send_queue.last_number(routing.state(group))
        # A new leader does not know which receivers its predecessor has told, so it tells all of them.
        self._unreported = dict.fromkeys(routing.groups(), last) if last else {}
        """The last message number for each receiver that has not yet been sent a higher low-water mark."""
        self._has_grown = asyncio.Event()
        """Set when a message arrives, to wake `_report_low_mark`."""
        self.lazy: dict[int, None] = {}
        """The messages that were delivered, and are not marked as done yet."""
        self.is_lazy_due = asyncio.Event()
        """Set to have the lazy messages marked as done at once."""
        self._marker: asyncio.Task[None] | None = None
        self._reporter = asyncio.get_running_loop().create_task(self._report_low_mark())

    def poll(self) -> None:
        """Assign each new message to its lane."""
        for number, message in send_queue.messages_after(
            self.routing.state(self.group), self._last_seen
        ):
            self._has_grown.set()
            try:
                self.put(number, message)
            except Unavailable:
                # The node has just started, and does not know the cluster's groups yet. `_report_low_mark` tries again.
                return
            self._last_seen = number

    def put(
        self,
        number: int,
        message: Message,
        *,
        is_new: bool = True,
        left: int = 0,
        to: GroupId | None = None,
    ) -> None:
        """Assign a message to the lane of the group ``to``, or else to that of its target's group.

        ``left`` is the last group that the target's id is known to have left. A message that ``is_new`` is sent without
        delay. Any other waits for the lane's next attempt.
        """
        run_id = send_queue.receiver_of(message)
        # Each id hashes to one of the groups that the cluster was founded with, its *founding group*. Suppose that this
        # is group 3 for order-7, and that group 15 was added (`has_grown`) and took over such ids. The route's `chain`
        # is then [3, 15]: the run is in group 3 if it was there already, and otherwise in 15. The message first tries
        # lane 3. If group 3 refuses it as moved, it comes here again with `left=3`, and goes to lane 15.
        if self.routing.locator.has_grown:
            route = forwarding.route_of(self.routing, number, message)
            to = to or self._next_group(route, left)
        else:
            route, to = None, self.routing.founding_group(run_id)
        if to not in self._lanes:
            self._lanes[to] = _Lane(self, to)
        # The last group of the chain is final. In any other, the message may have to move on.
        if route is not None and to != route.chain[-1]:
            self._lanes[to].add_route(number, route)
        if type(message) is Begin:
            self._lanes[to].starts[run_id] |= {number}
        self._lanes[to].put(number, run_id, is_new=is_new)
        self._unreported[to] = max(number, self._unreported.get(to, 0))
        self._has_grown.set()

    def _next_group(self, route: forwarding.Route, left: int) -> GroupId:
        """Return the first group of a route that may have the run, or whose lane has earlier messages to it."""
        *earlier, last = (group for group in route.chain if group > left)
        for group in earlier:
            # Even if the id has left this group, the message must not overtake those that still wait in its lane.
            if group in self._lanes and route.run_id in self._lanes[group].routes:
                return group
            if not forwarding.is_known_to_leave(self.routing, group, self.group, route):
                return group
        return last

    def low(self) -> int:
        """Return the low-water mark: all messages with lower numbers are done."""
        return send_queue.oldest_number(self.routing.state(self.group))

    def close(self) -> None:
        """Cancel all deliveries."""
        self._reporter.cancel()
        self.preparation.close()
        if self._marker is not None:
            self._marker.cancel()
        for lane in self._lanes.values():
            lane.close()

    async def acknowledge(self, finished: Sequence[_Finished]) -> None:
        """Mark messages as done: lazily if all of them allow it, and otherwise at once, with their follow-ups."""
        state = self.routing.state(self.group)
        pending = [(each, send_queue.find(state, each.number)) for each in finished]
        # A follow-up, such as the report of a refused start to its parent, must not wait.
        if len(self.lazy) >= LAZY_MAX or any(
            each.follow_ups or not _may_be_lazy(message) for each, message in pending
        ):
            await self._mark_done(finished)
            return
        # A message is None if it has left the send queue already, as the start of a child does when that child ends.
        self.lazy.update({each.number: None for each, message in pending if message is not None})
        if self.lazy and self._marker is None:
            self._marker = asyncio.get_running_loop().create_task(self._mark_lazily())

    async def _mark_lazily(self) -> None:
        """Mark the lazy messages as done after each `LAZY_DELAY_S`, or as soon as `is_lazy_due` is set."""
        while self.lazy:
            with suppress(TimeoutError):
                async with asyncio.timeout(LAZY_DELAY_S):
                    await self.is_lazy_due.wait()
            self.is_lazy_due.clear()
            try:
                await self._mark_done(())
            except RaftoralError as error:
                log.debug("cannot mark the messages of group %d as done: %s", self.group, error)
        self._marker = None

    async def _mark_done(self, finished: Sequence[_Finished]) -> None:
        """Propose the follow-up commands, and `MessagesDone` for these messages and the lazy ones, as one entry."""
        state, lazy = self.routing.state(self.group), [*self.lazy]
        numbers = [number for number in lazy if send_queue.is_pending(state, number)]
        numbers += [each.number for each in finished]
        if numbers:
            follow_ups = [command.encode() for each in finished for command in each.follow_ups]
            await self.routing.propose(
                self.group, Many([*follow_ups, MessagesDone(numbers).encode()]).encode()
            )
        for number in lazy:
            self.lazy.pop(number, None)

    def remove_lane(self, to: GroupId) -> None:
        """Remove a lane that has delivered all its messages."""
        del self._lanes[to]

    async def _report_low_mark(self) -> None:
        """Send the low-water mark to receivers when no further message will carry it.

        Also retry the messages whose target group was unknown when they were added.
        """
        while True:
            if not self._unreported:
                await self._has_grown.wait()
            await asyncio.sleep(LOW_MARK_INTERVAL_S)
            self._has_grown.clear()
            self.poll()
            low = self.low() if self._unreported else 0
            for to, last in sorted(self._unreported.items()):
                # A message to this receiver is still pending, so the mark has yet to pass it.
                if low <= last:
                    continue
                try:
                    await self.routing.propose(to, Passed(self.group, low).encode())
                except RaftoralError as error:
                    log.debug("cannot send the low-water mark to group %d: %s", to, error)
                    continue
                # A new message may have been assigned to this receiver during the proposal.
                if self._unreported.get(to) == last:
                    del self._unreported[to]


class _Lane:
    """Delivers the messages from one group to another, in order and in batches."""

    def __init__(self, source: _SendQueue, to: GroupId) -> None:
        self._source = source
        self._to = to
        self._waiting: dict[int, str] = {}
        """The messages in this lane, by number, each with its target run. Each is also in `_refused` or in `_new`."""
        self.starts: defaultdict[str, set[int]] = defaultdict(set)
        """The numbers of the waiting messages that start a run, by that run."""
        self._refused: dict[str, set[int]] = {}
        """The messages that were refused for now or are not prepared yet, by target run."""
        self._new: dict[int, None] = {}
        """The other messages, which are sent without delay."""
        self.routes: dict[str, dict[int, forwarding.Route]] = {}
        """The messages that may have to follow their run's id to a later group, by that run."""
        self._unchecked: dict[str, None] = {}
        """The runs in `routes` for which the next batch must first look up whether their ids have left this group."""
        self._has_seen_moved = False
        """Whether the group has refused a message as moved, so that the next look-up needs its latest state."""
        self._has_grown = asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(self._send_all())

    def put(self, number: int, run_id: str, *, is_new: bool) -> None:
        """Queue a message. One that ``is_new`` is sent without delay, after the refused messages to the same run."""
        self._waiting[number] = run_id
        if is_new:
            self._new.update(dict.fromkeys([*sorted(self._refused.pop(run_id, ())), number]))
            self._has_grown.set()
        else:
            self._refused.setdefault(run_id, set()).add(number)

    def add_route(self, number: int, route: forwarding.Route) -> None:
        """Note that a message may belong to a later group."""
        self.routes.setdefault(route.run_id, {})[number] = route
        self._unchecked[route.run_id] = None

    def _remove(self, number: int) -> None:
        run_id = self._waiting.pop(number)
        if run_id in self.routes:
            self.routes[run_id].pop(number, None)
            if not self.routes[run_id]:
                del self.routes[run_id]
        if run_id in self.starts:
            self.starts[run_id] -= {number}
            if not self.starts[run_id]:
                del self.starts[run_id]
        if number in self._new:
            del self._new[number]
        else:
            self._refused[run_id].remove(number)
            if not self._refused[run_id]:
                del self._refused[run_id]

    def close(self) -> None:
        """Cancel the delivery task."""
        self._task.cancel()

    async def _send_all(self) -> None:
        """Deliver batches until the lane is empty, retrying failures with backoff."""
        delay_s = RETRY_FIRST_S
        while self._waiting:
            try:
                if await self._send_batch():
                    delay_s = RETRY_FIRST_S
                # Nothing was finished, and nothing new waits. Pause, unless a message arrives.
                elif not self._new:
                    self._has_grown.clear()
                    with suppress(TimeoutError):
                        async with asyncio.timeout(delay_s):
                            await self._has_grown.wait()
                    delay_s = min(2 * delay_s, RETRY_MAX_S)
            except Exception as error:
                args = (len(self._waiting), self._source.group, self._to, error)
                if isinstance(error, Unavailable):
                    log.debug("%d messages from group %d to group %d are delayed: %s", *args)
                else:
                    log.exception("%d messages from group %d to group %d are delayed: %s", *args)
                await asyncio.sleep(delay_s)
                delay_s = min(2 * delay_s, RETRY_MAX_S)
        self._source.remove_lane(self._to)

    async def _send_batch(self) -> bool:
        """Deliver one batch, and mark the messages that have a final response as done.

        Returns False if all of them have to be sent again.
        """
        if self._unchecked:
            await self._forward()
        batch, locator = dict(self._next_batch()), self._source.routing.locator
        # ``counts[0]`` is the number of groups that the cluster was founded with, so a higher number is an added group.
        if batch and locator.has_grown and self._to > locator.counts[0]:
            await self._drop_done(batch)
        # Preparing makes a command of a message (`sent`), or finds that it needs none (`finished`). A message that is
        # not ready yet is in neither list, and is queued again at the end.
        deliveries = await self._prepare_all(batch)
        sent = [each for each in deliveries if isinstance(each, Delivered)]
        finished = [each for each in deliveries if isinstance(each, _Finished)]
        responses = await self._deliver([*map(self._with_target, sent)] if self.routes else sent)
        state = self._source.routing.state(self._source.group)
        # The number of the oldest pending start of each run. This reads the whole send queue, so do it only on demand.
        first_starts = cache(partial(earlier_children.first_starts, state))
        rejected: dict[int, RaftoralError] = {}
        for delivery, response in zip(sent, responses, strict=True):
            message = batch[delivery.number]
            if not is_refused(response):
                # A start that has only joined an existing run reports that, so that a schedule does not count it as
                # fired.
                joined = value_of(response) == "joined"
                finished.append(
                    _Finished(delivery.number, [NotBegun(delivery.number)] if joined else [])
                )
                continue
            code = refusal_code(response)
            # The run's id has left this group, so the next batch looks up where the message must go.
            if code == heirs.MOVED and self._waiting[delivery.number] in self.routes:
                self._unchecked[self._waiting[delivery.number]], self._has_seen_moved = None, True
                del batch[delivery.number]  # It keeps its place until it is forwarded.
            elif code == "result_expired" and _is_resumed(message):
                # A retried parent requests its child again, and the child is missing. It has expired, unless an earlier
                # message has yet to start it. In that case, this one is sent again later.
                if first_starts().get(message.run_id, delivery.number) == delivery.number:
                    finished.append(_finish_expired(delivery.number, message))
            # An *obsolete* message has nothing left to do, so its refusal is not recorded: a command for a run that has
            # ended or is gone, or a schedule's start for a time that has had its run.
            elif refused_messages.is_obsolete(message, code):
                finished.append(_finish_refused(delivery.number, message, refusal_of(response)))
            elif code not in refused_messages.RETRYABLE_CODES:
                rejected[delivery.number] = refusal_of(response)
        self._source.rejections |= rejected
        await self._source.acknowledge(finished)
        for each in finished:
            self._remove(each.number)
            self._source.rejections.pop(each.number, None)
            del batch[each.number]
        # Queue the rest again. Two kinds can make progress at once, and so count as new: a message whose preparation
        # has just ended, and a rejected one, whose refusal `_prepare` then records. The others wait for the lane's next
        # attempt.
        for number, message in batch.items():
            is_ready = self._source.preparation.is_ready(self._waiting[number], number)
            self._remove(number)
            self._source.put(number, message, is_new=is_ready or number in rejected, to=self._to)
        return bool(finished) or not batch

    async def _forward(self) -> None:
        """Pass the messages whose runs' ids have left this lane's group on to the lane of the next group."""
        source, unchecked, self._unchecked = self._source, self._unchecked, {}
        # A stale replica is enough for a guess. But once the group has refused a message as moved, only its latest
        # state shows the reason.
        confirm = Confirm.ALWAYS if self._has_seen_moved else Confirm.NEVER
        try:
            left = await source.routing.locator.left(self._to, [*unchecked], confirm)
            routes = dict(pair for each in left for pair in self.routes.get(each, {}).items())
            # An `Ask` that this group has handled before has a receipt there. It stays, so that it is not handled
            # twice.
            leaving = await source.receipts.without_receipt(self._to, source.group, routes)
        except RaftoralError:
            self._unchecked |= unchecked
            raise
        finally:
            self._has_seen_moved = False
        for number in leaving:
            source.preparation.forget(self._waiting[number], number)
            source.rejections.pop(number, None)
            self._remove(number)
            if (message := send_queue.find(source.routing.state(source.group), number)) is not None:
                source.put(number, message, left=self._to)

    async def _drop_done(self, batch: dict[int, Message]) -> None:
        """Remove the messages that a later leader has delivered from a batch for an added group.

        This node may have been deposed without knowing it. Its successor may have delivered a start to the older group,
        where the child has since been purged. The added group knows nothing of that, and would start the child again.

        While a message is pending, the older group keeps its run and its receipt. So it is enough that a majority of
        the sending group confirms (`barrier`) that the message is still pending.
        """
        routing, group = self._source.routing, self._source.group
        await routing.barrier(group)
        for number in [*batch]:
            if not send_queue.is_pending(routing.state(group), number):
                del batch[number]

    def _with_target(self, delivery: Delivered) -> Delivered:
        """Name the target run in a delivery, so that the group refuses it as moved if that id has left.

        An `Ask`, whose route has a ``receipt``, needs no target, since the group checks it in another way.
        """
        route = self.routes.get(self._waiting[delivery.number], {}).get(delivery.number)
        return (
            delivery if route is None or route.receipt else replace(delivery, target=route.run_id)
        )

    def _next_batch(self) -> list[tuple[int, Message]]:
        """Read the next batch of pending messages from the group's current state."""
        state = self._source.routing.state(self._source.group)
        batch: list[tuple[int, Message]] = []
        size = 0
        refused = (number for number in self._waiting if number not in self._new)
        for number in [*islice(chain(self._new, refused), BATCH_MAX)]:
            message = send_queue.find(state, number)
            if message is None:
                self._source.preparation.forget(self._waiting[number], number)
                self._source.rejections.pop(number, None)
                self._remove(number)  # It has left the send queue, and so needs no delivery.
                continue
            size += _size(message)
            if batch and size > BATCH_BYTES_MAX:
                break
            batch.append((number, message))
        # New messages were chosen first, and refused ones have filled the remaining space. But they are delivered in
        # the order of their numbers.
        return sorted(batch, key=lambda pair: pair[0])

    async def _prepare_all(self, batch: dict[int, Message]) -> list[Delivered | _Finished]:
        """Prepare the messages of a batch, leaving out those that fail or take long."""
        low = self._source.low()
        return await self._source.preparation.prepare(
            {
                number: self._waiting[number]
                for number in batch
                # An `Ask` is validated against its target, so it waits until the target's start is delivered.
                if type(batch[number]) is not Ask or not self._follows_start(number)
            },
            lambda number: self._prepare(number, batch[number], low),
            self._on_prepared,
        )

    def _follows_start(self, number: int) -> bool:
        """Return whether an earlier message has yet to start the target of this one, or to replace it."""
        return any(each < number for each in self.starts.get(self._waiting[number], ()))

    def _on_prepared(self, number: int) -> None:
        if number in self._waiting:
            self.put(number, self._waiting[number], is_new=True)

    async def _prepare(self, number: int, message: Message, low: int) -> Delivered | _Finished:
        """Return the command that delivers a message, or its outcome if that is known without delivering it."""
        if (error := self._source.rejections.get(number)) is not None:
            return await self._refuse(number, message, error)
        match message:
            case Ask():
                command = await self._source.asks.prepare(self._source.group, message)
                return Delivered(self._source.group, number, low, command)
            case Forward():
                command = await topic_events.prepare(self._source.asks, self._source.group, message)
                return Delivered(self._source.group, number, low, command)
            case Say(command=command):
                # Most commands pass unchanged. But a queue admits a run with a `Resume`, since older releases can read
                # that. It would also lift a user's pause, so `as_grant` turns it into a `Grant`, which does not. And if
                # the command has a child's encrypted result, `for_parent` decrypts it for a parent that is not
                # encrypted.
                command = await self._source.asks.for_parent(queued_runs.as_grant(command))
                return Delivered(self._source.group, number, low, command)
            case Begin():
                return await self._prepare_start(number, message, low)
            case _:
                assert_never(message)

    async def _prepare_start(self, number: int, begin: Begin, low: int) -> Delivered | _Finished:
        """Build the start command for a `Begin` message, or return its outcome if the run cannot be started."""
        routing = self._source.routing
        # Whether a retried parent requests a child that it had started before. That child must not start from scratch.
        must_exist = earlier_children.must_exist(routing.state(self._source.group), begin)
        requested = begin.version
        # A retried parent calls this child differently than before, so the start replaces the earlier child. If the
        # call names a version (0 means the newest), prefer the one that the earlier child had last.
        if requested and earlier_children.has_other_call(routing.state(self._source.group), begin):
            requested = await self._version_of_replaced(begin)
        try:
            start = await self._source.starts.from_stored(
                begin.run_id,
                begin.name,
                requested,
                unpack_trusted(begin.input),
                policy=begin.policy,
                parent=begin.parent,
                packed=begin.input,
                parameters=begin.parameters,
            )
        except Unavailable:
            raise
        except RaftoralError as error:
            return await self._on_unbuildable(number, begin, low, error, must_exist=must_exist)
        return await self._complete_start(number, begin, low, start, must_exist=must_exist)

    async def _complete_start(
        self, number: int, begin: Begin, low: int, start: StartRun, *, must_exist: bool
    ) -> Delivered | _Finished:
        """Add to a start what does not depend on its workflow's code."""
        routing = self._source.routing
        if begin.labels:
            start = replace(start, labels=begin.labels)
        # The child's time limit, and whether a run with a time limit awaits it.
        if begin.cancel_after or begin.reports_waits:
            limit = Millis(begin.cancel_after)
            start = replace(start, cancel_after=limit, reports_waits=begin.reports_waits)
        if begin.queue:
            holder = await self._source.family.holder_of_queue(begin)
            # An ancestor that waits for this child has a place in the same queue, so both could wait forever. That is
            # no reason to refuse a start that only joins a child which has started already.
            if holder and not (begin.policy == JOIN and await self._version_of(begin.run_id)):
                return await self._refuse(number, begin, children.held_queue_error(begin, holder))
            state = routing.state(self._source.group)
            start = await self._source.family.in_queue(start, begin, state)
        # The parent was retried, and so may retry a child that has not completed. The `cut` says which events of the
        # child's history stay.
        if begin.policy in RETRYING_POLICIES:
            start = replace(start, cut=await self._source.cuts.child_plan(begin.run_id))
        start = self._with_ancestry(start, begin, must_exist=must_exist)
        return Delivered(self._source.group, number, low, start.encode())

    async def _on_unbuildable(
        self, number: int, begin: Begin, low: int, error: RaftoralError, *, must_exist: bool
    ) -> Delivered | _Finished:
        """Handle a `Begin` message whose start command cannot be built, because of ``error``."""
        version = await self._version_of(begin.run_id)
        if version and begin.policy == JOIN:
            # The run exists, and an ordinary start (`JOIN`) would only join it. An earlier delivery may have started it
            # while another version was the newest.
            return _Finished(number)
        parked = parked_starts.command_for(begin, error, self._source.starts.rules())
        # No deployed version accepts the child yet. It is created all the same, as a *parked* run that waits for a
        # deploy.
        if parked and not version:
            return await self._complete_start(number, begin, low, parked, must_exist=must_exist)
        # A retried parent needs its earlier child, which has expired, unless an earlier message has yet to start it.
        if must_exist and not version:
            pending = earlier_children.first_starts(self._source.routing.state(self._source.group))
            if pending.get(begin.run_id, number) == number:
                return _finish_expired(number, begin)
        if version and not begin.version:
            # The child exists, and the newest version has refused its input. A retried parent needs that child, so try
            # the child's own version, whether or not that still takes new runs.
            return await self._prepare_start(number, replace(begin, version=version), low)
        return await self._refuse(number, begin, error)

    def _with_ancestry(self, start: StartRun, begin: Begin, *, must_exist: bool) -> StartRun:
        """Add what the receiver must know of the parent and its calls."""
        routing = self._source.routing
        state = routing.state(self._source.group)
        # The lineage tells the new run from other runs that have had its id.
        inherited = lineage.of_start(state, start)
        # Suppose that an earlier run has charged under the idempotency key order-7, and refunded that. The provider
        # would ignore a new charge with that key, so the parent uses a renewed key. Its child inherits those renewals.
        # A parent without a step's `path` is a schedule, which has none.
        if (parent := children.parent_of(begin.parent)) and parent.path:
            start = replace(start, renewed_keys=renewed_keys.of_run(state, parent.id))
        # Any policy but `JOIN` comes from a retried parent. The child's group needs the time of that retry. A child
        # that replaces an earlier one also starts at a higher *generation*, the number of its history, so that its
        # idempotency keys differ even if the earlier child has expired.
        if begin.policy != JOIN:
            start = replace(
                start,
                first_generation=earlier_children.first_generation(state, begin),
                retried_at=earlier_children.retry_time(state, begin),
            )
        # An *heir* is a group that was added after the founding; `counts[0]` is the number of founding groups. The
        # receiver may find a child with this id that an old release has started without a lineage, and must decide
        # whether it is this parent's. If the parent is in an heir, it is not: that group is newer than such a child.
        if routing.locator.has_grown and self._source.group > routing.locator.counts[0]:
            start = replace(start, from_heir=True)
        # These two help the receiver to tell a repeated request from another call: a digest of the input as the parent
        # has sent it, and whether the step has made the same call before and after every retry.
        start = replace(
            start,
            sent=deduplication.start_digest((), begin.input),
            is_unchanged=must_exist and earlier_children.has_one_call(state, begin),
        )
        # The parent of a scheduled run is its schedule, which has no step's path.
        is_scheduled = parent is not None and not parent.path
        # `restored` marks a run that may repeat work which the original cluster did after the backup from which this
        # one was restored. A `Begin` may have that mark already. A schedule's run also gets it until an operator has
        # reopened the restored cluster (`may_repeat_lost`), since the original may have started the same run.
        restored = begin.restored or (is_scheduled and self._source.starts.may_repeat_lost)
        if restored or inherited or must_exist:
            start = replace(start, restored=restored, lineage=inherited, must_exist=must_exist)
        return start

    async def _refuse(self, number: int, message: Message, error: RaftoralError) -> _Finished:
        """Record a message that can never be delivered, and return its outcome. This may wait for a third group."""
        source = self._source
        keep = Millis(millis_of(source.starts.config.retention))
        await refused_messages.record(source.routing, source.group, number, message, error, keep)
        return _finish_refused(number, message, error, cause=type(error).__name__)

    async def _version_of(self, run_id: RunId) -> int:
        """Return the version of a run, or 0 if no such run has started."""
        try:
            run = await self._source.lookup.show(run_id)
        except UnknownRun, ResultExpired:
            return 0
        return 0 if is_unstarted(run) else run.version

    async def _version_of_replaced(self, begin: Begin) -> int:
        """Return the version of the child that ``begin`` replaces, which may have been moved to a fix.

        Return the version in ``begin`` if that child or its version is gone, or it has another workflow.
        """
        try:
            run = await self._source.lookup.show(begin.run_id)
        except UnknownRun, ResultExpired:
            return begin.version
        if run.name != begin.name or is_unstarted(run):
            return begin.version
        is_deployed = catalog.find(self._source.routing.topology, run.name, run.version)
        return run.version if is_deployed else begin.version

    async def _deliver(self, deliveries: list[Delivered]) -> list[Result]:
        """Propose the deliveries to the receiving group as one log entry, and return the result of each."""
        if not deliveries:
            return []
        # The size of a batch was estimated without the retry plans that the starts of retried children carry.
        if len(deliveries) > 1 and sum(len(each.command) for each in deliveries) > BATCH_BYTES_MAX:
            half = len(deliveries) // 2
            return await self._deliver(deliveries[:half]) + await self._deliver(deliveries[half:])
        many = Many([delivery.encode() for delivery in deliveries])
        result = await self._source.routing.propose(self._to, many.encode())
        results: list[Result] = value_of(result)
        return results


class _Finished(NamedTuple):
    """A message that needs no further delivery, and the follow-up commands for the sending group."""

    number: int
    follow_ups: Sequence[Command] = ()


def _may_be_lazy(message: Message | None) -> bool:
    """Return whether nothing waits for a delivered message to be marked as done. None stands for a removed one."""
    match message:
        # Only the id of a child has a slash. `then` is a cancellation or termination that is sent once the start is
        # done.
        case Begin(run_id, then=then, policy=policy):
            return "/" in run_id and policy == JOIN and not then
        case Forward():
            return True
        # The message reports the end of the run `about`, to its parent or to a run that has asked for it.
        case Say(about=about):
            return "/" in about
        case _:
            return True


def _finish_refused(
    number: int, message: Message, error: RaftoralError, *, cause: str = ""
) -> _Finished:
    """Return the outcome of a permanently rejected message. ``cause`` is the error's class name, if recorded."""
    if isinstance(message, Say):
        log.debug("message %d was rejected by %s: %s", number, message.to, error)
        return _Finished(number)
    log.warning("run %s cannot start: %s", message.run_id, error)
    # The command that reports the failure to the parent, if there is one.
    follow_ups = children.start_rejected(message, failure_of(error))
    return _Finished(
        number, [NotBegun(number, cause), *([] if follow_ups is None else [follow_ups])]
    )


def _is_resumed(message: Message) -> TypeGuard[Begin]:
    """Return whether a message is a retried parent's request for a child that it has requested before."""
    return isinstance(message, Begin) and message.policy in (RESUME, RESUME_ANEW)


def _finish_expired(number: int, begin: Begin) -> _Finished:
    """Return the outcome of a retried parent's request for a child that has expired."""
    error = ResultExpired(earlier_children.expired_message(begin.run_id))
    return _finish_refused(number, begin, error)


def _size(message: Message) -> int:
    """Estimate the size of a message's delivery command, in bytes. The constants allow for its other fields."""
    match message:
        case Ask(command=command, event=event):
            return len(command) + len(event) + 500
        case Forward(command=command, size=size):
            return len(command) + size + 200
        case Say(command=command):
            return len(command) + 100
        case Begin(input=run_input, parent=parent):
            texts = message.queue + message.key + message.labels
            return len(run_input) + len(parent) + 500 + 4 * len(texts)
        case _:
            assert_never(message)
