"""The helpers of `test_send_queues.py` that other tests use too."""

from __future__ import annotations

import asyncio
from collections import Counter
from datetime import timedelta
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast
from zlib import crc32

from raftoral.codec import pack
from raftoral.errors import (
    InvalidInput,
    ProposalDropped,
    ProposalUnknown,
    Unavailable,
    UnknownDefinition,
    UnknownRun,
)
from raftoral.ids import GroupId, Index, Millis, NodeId, RunId, Version
from raftoral.kv import MemoryKeyValue
from raftoral.machines import commands, execution
from raftoral.machines.placement import owned_slots, slot_of
from raftoral.machines.records import runs
from raftoral.machines.retry.refused_children import START_REFUSED
from raftoral.replay.history import (
    CancelRequested,
    ChildEnded,
    ChildRequested,
    Event,
    RunEnded,
    decode,
    encode,
)
from raftoral.replay.rules import CURRENT, Rules
from raftoral.runtime.control.delivery.send_queues import SendQueues

if TYPE_CHECKING:
    from raftoral.machines.base import Result

CHILDREN = 6


class Group:
    """One execution group: its machine, its state, and how often each run began."""

    def __init__(self, group: int, of: int) -> None:
        self.state = MemoryKeyValue()
        self.machine = execution.Execution()
        self.index = 0
        self.began: Counter[str] = Counter()
        self.settled: set[str] = set()
        self.apply(commands.OwnSlots(owned_slots((of,), GroupId(group))).encode())
        self.apply(commands.Publish(NodeId(1), "boot").encode())

    def apply(self, command: bytes) -> tuple[Result, list[execution.Event]]:
        """Apply a command."""
        self.index += 1
        at = Millis(1_000 + self.index)
        result, events = self.machine.apply(Index(self.index), at, command, self.state)
        self.began.update(e.run.id for e in events if isinstance(e, execution.RunCreated))
        self.settled.update(e.run.id for e in events if isinstance(e, execution.Settled))
        return result, list(events)


class World:
    """Some groups, whoever leads them, and the script that plays the owners of all runs."""

    def __init__(self, groups: int, seed: int, loss: float = 0.0) -> None:
        self.chance = Random(seed)
        self.loss = loss
        self.config = SimpleNamespace(retention=timedelta(days=7))
        self.locator = SimpleNamespace(has_grown=False)
        self.count = groups
        self.knows_groups = True
        self.topology = MemoryKeyValue()
        self.down: set[int] = set()
        self.logs = {GroupId(n): Group(n, groups) for n in range(1, groups + 1)}
        self.leaders = {group: self._leader(group) for group in self.logs}
        self._late: set[asyncio.Task[None]] = set()

    def serve_plain(self, _method: str, _handler: object) -> None:
        """No groups are added here, so no peer method is called."""

    async def for_parent(self, command: bytes) -> bytes:
        """Nothing is encrypted here."""
        return command

    def _leader(self, group: GroupId) -> SendQueues:
        leader = SendQueues(self, self, self, self, self, self)
        leader.on_leadership(group, is_leader=True)
        return leader

    def change_leader(self, group: GroupId) -> None:
        """Another node leads a group; what the old leader proposed may still come."""
        self.leaders[group].close()
        self.leaders[group] = self._leader(group)

    def move_slots(self) -> None:
        """Let one group own no slot for now, so that it refuses what is to begin there."""
        away = self.chance.choice([0, *self.logs])
        for group in self.logs:
            bitmap = owned_slots((self.count,), group)
            owned = bytes(len(bitmap)) if group == away else bitmap
            self.commit(group, commands.OwnSlots(owned).encode())

    def close(self) -> None:
        """Stop all."""
        for each in self.leaders.values():
            each.close()

    # -------------------------------------------------------------- what the send queue needs
    def groups(self) -> list[GroupId]:
        """Return all groups."""
        return sorted(self.logs)

    def group_of(self, name: str) -> GroupId:
        """Return the group of a slot, as group 0 has it."""
        if not self.knows_groups:
            raise Unavailable("group 0 has told nothing here yet")
        return GroupId(slot_of(RunId(name)) % self.count + 1)

    founding_group = group_of

    async def find_group(self, run_id: str) -> GroupId:
        """No group was added."""
        return self.group_of(run_id)

    def state(self, group: GroupId) -> MemoryKeyValue:
        """Return what the leader has applied."""
        return self.logs[group].state

    async def propose(self, group: GroupId, command: bytes) -> Result:
        """Put a command into a log: it may be lost, come late, or lose its answer."""
        await self._pause()
        if group in self.down:
            raise Unavailable("no leader")
        luck = self.chance.random()
        if luck < self.loss:
            raise ProposalDropped("lost before the log")
        if luck < 2 * self.loss:
            self._later(group, command)
            raise ProposalUnknown("it comes late")
        result = self.commit(group, command)
        if luck < 3 * self.loss:
            raise ProposalUnknown("the answer was lost")
        await self._pause()
        return result

    def commit(self, group: GroupId, command: bytes) -> Result:
        """Apply a command and tell the leader what happened."""
        result, events = self.logs[group].apply(command)
        if any(isinstance(event, execution.SendQueueGrew) for event in events):
            self.leaders[group].poll(group)
        return result

    def _later(self, group: GroupId, command: bytes) -> None:
        async def come() -> None:
            for _ in range(self.chance.randrange(200)):
                await asyncio.sleep(0)
            self.commit(group, command)

        task = asyncio.get_running_loop().create_task(come())
        self._late.add(task)
        task.add_done_callback(self._late.discard)

    async def _pause(self) -> None:
        for _ in range(self.chance.randrange(3)):
            await asyncio.sleep(0)

    def rules(self) -> Rules:
        """Return the rules of new runs."""
        return CURRENT

    async def from_stored(
        self,
        run_id: RunId,
        name: str,
        version: int,
        given: object,
        *,
        policy: str,
        parent: bytes = b"",
        packed: bytes = b"",
        parameters: str = "",
    ) -> commands.StartRun:
        """Resolve a start, as `raftoral.runtime.control.starts` does."""
        await self._pause()
        if self.chance.random() < self.loss:
            raise Unavailable("no answer from group 0")
        if name == "unknown":
            raise UnknownDefinition("no workflow is called 'unknown'")
        if name == "picky":
            raise InvalidInput("input.n: expected a text")
        return commands.StartRun(
            run_id, name, Version(version or 3), "m", pack(cast("Any", given)), Index(1),
            policy, parent,
        )  # fmt: skip

    async def show(self, run_id: str) -> SimpleNamespace:
        """Show as much of a run as the send queue reads."""
        run = self.find(run_id)
        if run is None:
            raise UnknownRun(run_id)
        error = SimpleNamespace(name=START_REFUSED) if run.unstarted else None
        return SimpleNamespace(epoch=run.epoch, error=error, version=run.version)

    # -------------------------------------------------------------- the owners
    def find(self, run_id: str) -> runs.Run | None:
        """Return a run."""
        return runs.find(self.state(self.group_of(run_id)), RunId(run_id))

    def history(self, run_id: str) -> list[Event]:
        """Return the events of a run."""
        found = runs.history(self.state(self.group_of(run_id)), RunId(run_id))
        return [decode(data) for data in found]

    def start(self, run_id: str, name: str) -> None:
        """Start a run as a user does."""
        start = commands.StartRun(RunId(run_id), name, Version(1), "m", pack({}), Index(1))
        self.commit(self.group_of(run_id), start.encode())

    def play(self, leave_early: bool) -> None:
        """Let the owner of some live run take its next step."""
        live = [
            run
            for group in self.logs.values()
            for run_id in runs.live_ids(group.state)
            if (run := runs.find(group.state, run_id)) is not None
        ]
        if not live:
            return
        run = self.chance.choice(live)
        events = self._next(run, leave_early)
        if events:
            data = [encode(event) for event in events]
            settle = commands.Settle(run.id, run.epoch, run.length, run.chain, data)
            self.commit(self.group_of(run.id), settle.encode())

    def _next(self, run: runs.Run, leave_early: bool) -> list[Event]:
        events = self.history(run.id)
        if any(isinstance(event, CancelRequested) for event in events):
            return [RunEnded("cancelled", ["Cancelled", "", {}])]
        if run.name == "child":
            return [] if goes_on(run.id) else [ending(run.id)]
        asked = [event for event in events if isinstance(event, ChildRequested)]
        if not asked:
            return [*map(child_of(run.id), range(CHILDREN))]
        done = {event.path for event in events if isinstance(event, ChildEnded)}
        awaited = {each.path for each in asked if not each.detached and not goes_on(each.id)}
        return [RunEnded("completed", len(done))] if leave_early or awaited <= done else []


def mark(run_id: str) -> int:
    """Return a number that a run's id decides."""
    return crc32(run_id.encode())


def goes_on(run_id: str) -> bool:
    """Tell whether a child never ends of itself: some that are awaited, and ``c3``."""
    return run_id.endswith("/c3") or (mark(run_id) % 5 == 4 and run_id[-2:] not in ("c4", "c5"))


def ending(run_id: str) -> RunEnded:
    """Return how a child ends; its id decides."""
    if mark(run_id) % 2:
        return RunEnded("completed", run_id)
    return RunEnded("failed", ["Declined", run_id, {}])


def child_of(parent: str) -> Any:
    """Return the maker of the children of a parent."""

    def make(number: int) -> ChildRequested:
        close = ("cancel", "terminate", "abandon")[number % 3]
        name = {4: "unknown", 5: "picky"}.get(number, "child")
        path = f"c{number}"
        detached = number in (2, 3)
        given = {"n": number} if number % 2 else [number]
        request = ChildRequested(
            path, f"{parent}/0/{path}", name, number % 2, given, close, detached
        )
        # Without the declaration, a child that cannot start would be parked.
        return request._replace(raises="InvalidInput UnknownDefinition")

    return make
