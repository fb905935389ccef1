"""Delivers messages between groups, for each sending group that this node leads.

Messages stay in the sender's state until `OutboxDone`, so a new leader continues where the old one stopped.
Delivering a message twice is harmless, because `raftoral.machines.outbox` deduplicates. Messages from a group to
itself take the same route.

Invariants:

- A message is marked as done only after a final response from its receiver.
- Messages to one group are batched, and an unavailable group does not delay messages to other groups.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple, assert_never

from raftoral.codec import unpack
from raftoral.errors import (
    CodecFailed,
    InvalidInput,
    RaftoralError,
    ResultExpired,
    Unavailable,
    UnknownRun,
)
from raftoral.machines import children, outbox, queued_runs
from raftoral.machines.commands import (
    Delivered,
    Grant,
    Many,
    NotBegun,
    OutboxDone,
    Passed,
)
from raftoral.machines.outbox import Begin, Say
from raftoral.owner.core import WITHHELD
from raftoral.replay.failures import failure_of
from raftoral.replay.history import sealed_in
from raftoral.runtime.base.routing import refusal_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.ids import GroupId, RunId
    from raftoral.machines.base import Result
    from raftoral.machines.command_codec import Command
    from raftoral.machines.outbox import Message
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.control.starts import Starts
    from raftoral.runtime.visibility.lookup import Lookup

log = logging.getLogger("raftoral.outbox")

BATCH_MAX: Final = 64
"""The maximum number of messages in one log entry of the receiving group."""

BATCH_BYTES_MAX: Final = 384 * 1024

PAUSE_FIRST_S: Final = 0.05
PAUSE_MAX_S: Final = 5.0
"""The initial and maximum delay before retrying a group that did not accept its messages."""

SETTLED_S: Final = 1.0
"""The interval at which receivers are sent the low-water mark, once all their messages are done."""

LATER: Final = frozenset({"wrong_group", "unavailable"})
"""Refusal codes after which a message is delivered again."""


class Outboxes:
    """The outboxes of the groups that this node leads. All methods must be called on the node's loop."""

    def __init__(self, routing: Routing, starts: Starts, lookup: Lookup) -> None:
        self._routing = routing
        self._starts = starts
        self._lookup = lookup
        self._led: dict[GroupId, _Outbox] = {}

    def leads(self, group: GroupId, leads: bool) -> None:
        """Start or stop delivering a group's messages when its leadership changes."""
        if leads:
            self._led[group] = _Outbox(group, self._routing, self._starts, self._lookup)
            self._led[group].grew()
        elif group in self._led:
            self._led.pop(group).close()

    def grew(self, group: GroupId) -> None:
        """Check a group's outbox for new messages."""
        if group in self._led:
            self._led[group].grew()

    def close(self) -> None:
        """Stop all deliveries."""
        for each in self._led.values():
            each.close()
        self._led.clear()


class _Outbox:
    """The outbox of one group that this node leads, with a lane for each receiving group."""

    def __init__(self, group: GroupId, routing: Routing, starts: Starts, lookup: Lookup) -> None:
        self.group = group
        self.routing = routing
        self.starts = starts
        self.lookup = lookup
        self._seen = 0
        self._lanes: dict[GroupId, _Lane] = {}
        last = outbox.last(routing.state(group))
        self._untold = dict.fromkeys(routing.groups(), last) if last else {}
        """The last message number for each receiver that has not yet been sent a higher low-water mark."""
        self._has_grown = asyncio.Event()
        self._telling = asyncio.get_running_loop().create_task(self._tell())

    def grew(self) -> None:
        """Assign each new message to its lane."""
        for number, message in outbox.messages(self.routing.state(self.group), self._seen + 1):
            self._has_grown.set()
            try:
                self.put(number, message)
            except Unavailable:
                return  # Group 0 is not loaded yet after a start. `_tell` tries again.
            self._seen = number

    def put(self, number: int, message: Message) -> None:
        """Assign a message to the lane of the group that currently owns its target run."""
        to = self.routing.group_of(message.run_id if isinstance(message, Begin) else message.to)
        if to not in self._lanes:
            self._lanes[to] = _Lane(self, to)
        self._lanes[to].put(number)
        self._untold[to] = max(number, self._untold.get(to, 0))
        self._has_grown.set()

    def low(self) -> int:
        """Return the low-water mark: all messages with lower numbers are done."""
        return outbox.low(self.routing.state(self.group))

    def close(self) -> None:
        """Cancel all deliveries."""
        self._telling.cancel()
        for lane in self._lanes.values():
            lane.close()

    def lane_is_empty(self, to: GroupId) -> None:
        """Remove a lane that has delivered all its messages."""
        del self._lanes[to]

    async def _tell(self) -> None:
        """Send the low-water mark to receivers when no further message will carry it.

        Also retry the messages whose target group was unknown when they were added.
        """
        while True:
            if not self._untold:
                await self._has_grown.wait()
            await asyncio.sleep(SETTLED_S)
            self._has_grown.clear()
            self.grew()
            low = self.low() if self._untold else 0
            for to, last in sorted(self._untold.items()):
                if low <= last:
                    continue
                try:
                    await self.routing.propose(to, Passed(self.group, low).encode())
                except RaftoralError as error:
                    log.debug("group %d is not told that all is done: %s", to, error)
                    continue
                if self._untold.get(to) == last:
                    del self._untold[to]


class _Lane:
    """Delivers the messages from one group to another, in order and in batches."""

    def __init__(self, source: _Outbox, to: GroupId) -> None:
        self._source = source
        self._to = to
        self._waiting: dict[int, None] = {}
        self._task = asyncio.get_running_loop().create_task(self._carry_all())

    def put(self, number: int) -> None:
        """Queue a message for delivery."""
        self._waiting[number] = None

    def close(self) -> None:
        """Cancel the delivery task."""
        self._task.cancel()

    async def _carry_all(self) -> None:
        """Deliver batches until the lane is empty, retrying failures with backoff."""
        pause_s = PAUSE_FIRST_S
        while self._waiting:
            try:
                await self._carry()
                pause_s = PAUSE_FIRST_S
            except Exception as error:
                about = (len(self._waiting), self._source.group, self._to, error)
                if isinstance(error, CodecFailed) and pause_s == PAUSE_FIRST_S:
                    log.warning("%d messages of group %d to group %d wait: %s", *about)
                elif isinstance(error, Unavailable):
                    log.debug("%d messages of group %d to group %d wait: %s", *about)
                else:
                    log.exception("%d messages of group %d to group %d wait: %s", *about)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, PAUSE_MAX_S)
        self._source.lane_is_empty(self._to)

    async def _carry(self) -> None:
        """Deliver one batch, and mark the messages that have a final response as done."""
        batch = dict(self._batch())
        orders = await asyncio.gather(*(self._order(*each) for each in batch.items()))
        sent = [each for each in orders if isinstance(each, Delivered)]
        settled = [each for each in orders if isinstance(each, _Settled)]
        for order, answer in zip(sent, await self._deliver(sent), strict=True):
            if answer[0] == "ok":
                joined = answer[1] == "joined"
                settled.append(_Settled(order.number, [NotBegun(order.number)] if joined else []))
            elif answer[1] not in LATER:
                settled.append(_refused(order.number, batch[order.number], refusal_of(answer)))
        await self._acknowledge(settled)
        for each in settled:
            del self._waiting[each.number]
            del batch[each.number]
        for number, message in batch.items():
            # It may belong to another lane by now: slots move.
            del self._waiting[number]
            self._source.put(number, message)
        if not settled and batch:
            raise Unavailable("it takes none of them just now")

    def _batch(self) -> list[tuple[int, Message]]:
        """Read the next batch of pending messages from the group's current state."""
        state = self._source.routing.state(self._source.group)
        batch: list[tuple[int, Message]] = []
        size = 0
        for number in list(islice(self._waiting, BATCH_MAX)):
            found = next(outbox.messages(state, number), None)
            if found is None or found[0] != number:
                del self._waiting[number]  # It is no longer needed.
                continue
            size += _size(found[1])
            if batch and size > BATCH_BYTES_MAX:
                break
            batch.append(found)
        return batch

    async def _order(self, number: int, message: Message) -> Delivered | _Settled:
        """Return the command that delivers a message, or its outcome if that is known without delivering it."""
        match message:
            case Say(command=command):
                if self._source.routing.supports(Grant.tag):
                    command = queued_runs.as_grant(command)
                return Delivered(self._source.group, number, self._source.low(), command)
            case Begin():
                return await self._begin(number, message)
            case _:
                assert_never(message)

    async def _begin(self, number: int, begin: Begin) -> Delivered | _Settled:
        given = unpack(begin.input)
        encrypted = sealed_in(given) is not None
        if encrypted:
            given = await self._source.routing.encryption.open(given)
        try:
            start = await self._source.starts.command(
                begin.run_id,
                begin.name,
                begin.version or None,
                given,
                policy=begin.policy,
                parent=begin.parent,
            )
            if encrypted:
                start = replace(
                    start, input=await self._source.routing.encryption.seal(start.input)
                )
        except Unavailable:
            raise
        except RaftoralError as error:
            # An earlier delivery may have succeeded while another version was the newest.
            if await self._is_there(begin.run_id):
                return _Settled(number)
            if encrypted and isinstance(error, InvalidInput):
                return _refused(number, begin, InvalidInput(f"its input does not fit; {WITHHELD}"))
            return _refused(number, begin, error)
        start = replace(start, restored=begin.restored)
        return Delivered(self._source.group, number, self._source.low(), start.encode())

    async def _is_there(self, run_id: RunId) -> bool:
        try:
            await self._source.lookup.show(run_id)
        except (UnknownRun, ResultExpired):
            return False
        return True

    async def _deliver(self, orders: list[Delivered]) -> list[Result]:
        if not orders:
            return []
        many = Many([order.encode() for order in orders])
        result = await self._source.routing.propose(self._to, many.encode())
        answers: list[Result] = result[1]
        return answers

    async def _acknowledge(self, settled: list[_Settled]) -> None:
        if settled:
            done = OutboxDone([each.number for each in settled]).encode()
            news = [command.encode() for each in settled for command in each.news]
            await self._source.routing.propose(self._source.group, Many([*news, done]).encode())


class _Settled(NamedTuple):
    """A message that needs no further delivery, and the follow-up commands for the sending group."""

    number: int
    news: Sequence[Command] = ()


def _refused(number: int, message: Message, error: RaftoralError) -> _Settled:
    """Return the outcome of a message that its receiver has rejected permanently."""
    if isinstance(message, Say):
        log.debug("message %d is of no use to %s: %s", number, message.to, error)
        return _Settled(number)
    log.warning("run %s cannot start: %s", message.run_id, error)
    news = children.refusal(message, failure_of(error))
    return _Settled(number, [NotBegun(number), *([] if news is None else [news])])


def _size(message: Message) -> int:
    """Estimate the size of a message's delivery command, in bytes."""
    match message:
        case Say(command=command):
            return len(command) + 100
        case Begin(input=given, parent=parent):
            return len(given) + len(parent) + 500
        case _:
            assert_never(message)
