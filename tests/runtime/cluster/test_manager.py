"""The manager of a leader over a machine in memory: what it proposes for members that are silent."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import pytest

from raftoral.codec import pack
from raftoral.errors import ProposalDropped
from raftoral.ids import SLOTS, GroupId, Index, Millis, NodeId, RunId, Version
from raftoral.kv import MemoryKeyValue
from raftoral.machines.commands import (
    Command,
    Forget,
    OwnSlots,
    Publish,
    Settle,
    StartRun,
    TakeOver,
    decode,
)
from raftoral.machines.execution import Execution
from raftoral.machines.records import runs
from raftoral.machines.runs import retention
from raftoral.replay.history import RunEnded, encode
from raftoral.runtime.cluster.manager import (
    FORGET_EVERY_TICKS,
    FORGET_LIMIT,
    TAKE_OVER_LIMIT,
    Manager,
)
from raftoral.runtime.config import NodeConfig
from raftoral.values import millis_of
from tests import virtual

if TYPE_CHECKING:
    from raftoral.machines.base import Result

GROUP = GroupId(1)
NODES = [NodeId(1), NodeId(2), NodeId(3)]


class FakeHost:
    """The group that node 1 leads; what is proposed is applied at once."""

    def __init__(self) -> None:
        self.state = MemoryKeyValue()
        raw = SimpleNamespace(is_leader=True, conf=SimpleNamespace(voters=NODES, learners=[]))
        self.groups = {GROUP: SimpleNamespace(state=self.state, raw=raw)}
        self.store = SimpleNamespace(is_damaged=False)
        self.silent: set[NodeId] = set()
        self.drops = False
        self.now = 1_000_000
        self.proposed: list[Command] = []
        self._index = 0

    def heard(self, node: NodeId) -> float:
        """Return how long ago a node was heard, in seconds."""
        return 60.0 if node in self.silent else 0.0

    def is_refused(self, node: NodeId) -> bool:
        """Return whether the process of a node has ended."""
        return node in self.silent

    def stamp_now(self, _: GroupId) -> Millis:
        """Return the group's clock."""
        return Millis(self.now)

    async def propose(self, _: GroupId, command: bytes, timeout: float) -> Result:
        """Apply a command."""
        self._index += 1
        self.proposed.append(decode(command))
        result, _events = Execution().apply(
            Index(self._index), self.stamp_now(GROUP), command, self.state
        )
        return result

    def submit(self, group, command, timeout, tell):
        """Apply a command, unless the leadership is being handed over."""
        if self.drops:
            tell(ProposalDropped("leadership is being handed over"))
            return
        task = asyncio.ensure_future(self.propose(group, command, timeout))
        task.add_done_callback(lambda done: tell(done.result()))


async def settled(host: FakeHost, **options: Any) -> Manager:
    """Return the manager of node 1 in a group of three, all up."""
    await host.propose(GROUP, OwnSlots(b"\xff" * (SLOTS // 8)).encode(), 1)
    for node in NODES:
        await host.propose(GROUP, Publish(node, "boot").encode(), 1)
    config = NodeConfig(**options)
    return Manager(NodeId(1), "boot", config, cast("Any", host), cast("Any", None))


async def start(host: FakeHost, count: int, **options: Any) -> list[runs.Run]:
    """Start so many runs."""
    started = []
    for number in range(count):
        run_id = RunId(f"r{number}")
        command = StartRun(run_id, "w", Version(1), "m", pack({}), Index(0), **options)
        await host.propose(GROUP, command.encode(), 1)
        run = runs.find(host.state, run_id)
        assert run is not None
        started.append(run)
    return started


async def turn(manager: Manager, able=NODES) -> None:
    """Let the manager look once, and what it began end."""
    manager._reconcile_group(GROUP, None, {*able}, [])
    while manager._tasks._running:
        await asyncio.gather(*manager._tasks._running.values())


@pytest.mark.long
def test_all_runs_of_a_silent_member_are_taken_over_in_parts() -> None:
    """The first part marks it down; later ticks take what it still owns, and then nothing."""

    async def story() -> None:
        host = FakeHost()
        manager = await settled(host)
        await start(host, 3 * TAKE_OVER_LIMIT + 600)
        owned = len(list(runs.owned_ids(host.state, NodeId(3))))
        assert owned > TAKE_OVER_LIMIT
        host.silent = {NodeId(3)}
        host.proposed.clear()
        await turn(manager)
        assert runs.members_up(host.state) == [1, 2]
        await turn(manager)
        assert not list(runs.owned_ids(host.state, NodeId(3)))
        await turn(manager)
        sent = [each for each in host.proposed if isinstance(each, TakeOver)]
        assert sent == [TakeOver(NodeId(3), NODES[:2], TAKE_OVER_LIMIT, False, "boot")] * 2

    virtual.run(story())


def test_a_takeover_that_was_dropped_is_not_repeated_once_the_member_is_back() -> None:
    """It would interrupt the attempts that the restarted node has begun."""

    async def story() -> None:
        host = FakeHost()
        manager = await settled(host)
        await start(host, 30)
        host.silent, host.drops = {NodeId(3)}, True
        await turn(manager)
        host.silent, host.drops = set(), False
        await turn(manager)
        assert runs.members_up(host.state) == NODES
        assert any(runs.owned_ids(host.state, NodeId(3)))

    virtual.run(story())


@pytest.mark.parametrize("why", ["silent", "leaves", "stops", "inherited"])
def test_a_takeover_that_lands_behind_a_restart_changes_nothing(why) -> None:
    """The new incarnation has resumed its runs by then."""
    node = NodeId(3 if why in ("silent", "leaves") else 1)

    async def story() -> None:
        host = FakeHost()
        manager = await settled(host)
        await start(host, 30)
        owned = list(runs.owned_ids(host.state, node))
        manager.stops = why == "stops"
        host.silent = {node} if why == "silent" else set()
        if why == "inherited":
            manager.incarnation = "next"
            manager._hand_over_inherited(GROUP, runs.members(host.state))
        else:
            manager._reconcile_group(GROUP, None, {*NODES}, [node] if why == "leaves" else [])
        await host.propose(GROUP, Publish(node, "next").encode(), 1)
        await asyncio.gather(*manager._tasks._running.values())
        assert host.proposed[-1].lost == node
        assert runs.members_up(host.state) == NODES
        assert list(runs.owned_ids(host.state, node)) == owned

    virtual.run(story())


def test_a_learner_that_has_published_is_marked_as_down_and_keeps_its_runs() -> None:
    """It was moved out and in again while it was away. It is alive, so it hands them over when they are idle."""

    async def story() -> None:
        host = FakeHost()
        manager = await settled(host)
        await start(host, 30)
        owned = list(runs.owned_ids(host.state, NodeId(3)))
        conf = host.groups[GROUP].raw.conf
        conf.voters, conf.learners = NODES[:2], NODES[2:]
        for _ in range(2):
            await turn(manager, able=NODES[:2])
        assert runs.members_up(host.state) == [1, 2]
        assert list(runs.owned_ids(host.state, NodeId(3))) == owned
        conf.learners = []
        await turn(manager, able=NODES[:2])
        assert not any(runs.owned_ids(host.state, NodeId(3)))

    virtual.run(story())


def test_the_log_names_a_silent_member_only_if_it_has_runs(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """After a full stop each group misses the nodes that start later; nobody takes over anything."""

    async def story(count: int) -> None:
        host = FakeHost()
        manager = await settled(host)
        await start(host, count)
        host.silent = {NodeId(3)}
        await turn(manager)
        assert runs.members_up(host.state) == [1, 2]

    virtual.run(story(0))
    assert caplog.messages == []
    virtual.run(story(30))
    assert caplog.messages == ["group 1: node 3 does not respond; other nodes take over its runs"]


@pytest.mark.long
def test_old_runs_are_removed_until_few_are_left() -> None:
    """While one entry is full of what it removes, the next one follows at once."""

    async def story() -> None:
        host = FakeHost()
        manager = await settled(host)
        for run in await start(host, 800, retention=Millis(0), id_retention=Millis(0)):
            await end(host, run)
        manager._ticks = 1
        await turn(manager)
        assert len(list(runs.expiring_histories(host.state))) == 800, "not each tick"
        manager._ticks = FORGET_EVERY_TICKS
        await turn(manager)
        assert not list(runs.expiring_histories(host.state))
        assert (
            sum(isinstance(each, Forget) for each in host.proposed) == 800 * 3 // FORGET_LIMIT + 1
        )

    virtual.run(story())


async def pass_time(host: FakeHost, manager: Manager, span: timedelta) -> None:
    """Let time pass, with a look at what is to be removed as often as there has to be."""
    for _ in range(millis_of(span) // retention.AGEING_MAX):
        host.now += retention.AGEING_MAX
        manager._ticks = FORGET_EVERY_TICKS
        await turn(manager)


async def end(host: FakeHost, run: runs.Run) -> None:
    """Let a run complete."""
    events = [encode(RunEnded("completed", None))]
    settled = Settle(run.id, run.epoch, run.length, run.chain, events)
    assert (await host.propose(GROUP, settled.encode(), 1))[0] == "ok"


@pytest.mark.long
def test_an_id_is_one_run_for_longer_than_its_history_is_kept(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Eight days after a payment its id still pays nothing a second time; after 31 days it does."""
    monkeypatch.setattr(retention, "AGEING_MAX", 3_600_000)  # So that a month takes few looks.

    async def story() -> None:
        host = FakeHost()
        manager = await settled(host)
        (run,) = await start(host, 1)
        await end(host, run)
        again = StartRun(run.id, "w", Version(1), "m", pack({}), Index(0)).encode()
        await pass_time(host, manager, timedelta(days=6, hours=23))
        assert (await host.propose(GROUP, again, 1))[:2] == ["ok", "joined"]
        await pass_time(host, manager, timedelta(days=1))
        assert runs.find(host.state, run.id) is None
        assert (await host.propose(GROUP, again, 1))[:2] == ["refused", "result_expired"]
        await pass_time(host, manager, timedelta(days=23))
        assert (await host.propose(GROUP, again, 1))[:2] == ["ok", "started"]

    virtual.run(story())


def test_a_clock_that_jumps_makes_nothing_forgotten() -> None:
    """Eight days ahead for some seconds, or for good, a clock removes no finished run."""

    async def story() -> None:
        host = FakeHost()
        manager = await settled(host)
        (run,) = await start(host, 1)
        await end(host, run)
        for jump in (timedelta(days=8), timedelta(days=-8), timedelta(days=800)):
            host.now += jump // timedelta(milliseconds=1)
            await pass_time(host, manager, timedelta(minutes=2))
            assert runs.find(host.state, run.id) is not None

    virtual.run(story())
