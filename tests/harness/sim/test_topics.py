"""Random publishers and subscribers on three simulated nodes, with kills, continue-as-new, retries and a restore.

The laws: each subscriber gets each event of its keys once, all get those of a key in one order, and no timeout precedes
an event that was acknowledged before its deadline.
"""

import asyncio
import io
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from raftoral import (
    Compute,
    ContinueAsNew,
    Flow,
    Now,
    ReceiveSignal,
    Registry,
    RunConflict,
    Sleep,
    Subscribe,
    Topic,
    Unsubscribe,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.owner.advancing import Advancing
from raftoral.runtime.backup import rebootstrap
from raftoral.storage.backup import BackupReader
from raftoral.storage.memory import MemoryNodeStore
from raftoral.values import millis_since_epoch
from tests import virtual
from tests.harness.runs.cluster_stage import ClusterStage
from tests.runtime.virtual_node import virtual_node

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:.*has joined a failed run")]

MOVES = Topic("moved", tuple[str, int], keep="36500d")
KEYS, EVENTS, SUBSCRIBERS = ("a", "b/c", "d"), 8, 6
TIMEOUT, TIMEOUT_MS = "timeout", 400
failing = set()


@activity(raises="Closed", idempotent=True)
async def declare(name: str) -> None:
    """Fail once for each name that is listed."""
    if name in failing:
        failing.remove(name)
        raise WorkflowFailed("Closed")


@durable
def follow(name: str, keys: list[str], plan: list[str], log: list[tuple[str, int]]) -> Flow[list]:
    """Log all events of some keys and the deadlines that pass. Take one action of the plan before each wait."""
    for key in keys:
        yield from Subscribe(MOVES, key)
    while sum(key != TIMEOUT for key, _ in log) < len(keys) * EVENTS:
        action, *plan = plan or [""]
        if action == "continue":
            yield from ContinueAsNew(name, keys, plan, log)
        elif action == "fail":
            yield from Compute(None, declare, name)
        elif action == "leave":
            yield from Unsubscribe(MOVES, keys[0])
            yield from Sleep("200ms")
            yield from Subscribe(MOVES, keys[0])
        deadline = millis_since_epoch((yield from Now())) + TIMEOUT_MS
        move = yield from ReceiveSignal(MOVES).timeout(f"{TIMEOUT_MS}ms")
        log = [*log, move or (TIMEOUT, deadline)]
    return log


class _Story:
    def __init__(self, seed):
        random = self.random = Random(seed)
        actions = ("", "", "", "continue", "fail", "leave")
        self.runs = {
            f"r{n}": (random.sample(KEYS, random.randint(1, 2)), random.choices(actions, k=8))
            for n in range(SUBSCRIBERS)
        }
        self.events = [(key, n) for key in KEYS for n in range(EVENTS)]
        self.acknowledged, self.seen = {}, Counter()
        failing.clear()
        failing.update(self.runs)

    async def play(self, get_node, now, seconds):
        """Start all runs and publish all events, some twice, within ``seconds``. Return the logs."""

        async def publish(event):
            await asyncio.sleep(self.random.uniform(0, seconds))
            await get_node().publish(MOVES, event[0], event, id=str(event[1]))
            self.acknowledged.setdefault(event, now())

        async def operate(name, keys, plan):
            await asyncio.sleep(self.random.uniform(0, seconds / 2))
            await get_node().start(follow, name, keys, plan, [], id=name)
            for _ in range(100):
                await asyncio.sleep(1)
                if (view := await get_node().show(name)).status == "completed":
                    return [tuple(each) for each in view.result]
                if view.status == "failed":
                    self.seen["retries"] += 1
                    with suppress(RunConflict):  # A node has died before its response.
                        await get_node().retry(name)
            raise AssertionError(f"the run does not end: {view}")

        twice = self.random.sample(self.events, len(self.events) // 3)
        _, logs = await asyncio.gather(
            asyncio.gather(*map(publish, self.events + twice)),
            asyncio.gather(*(operate(name, *each) for name, each in self.runs.items())),
        )
        return dict(zip(self.runs, logs, strict=True))

    def check(self, logs):
        """Assert the laws."""
        orders = defaultdict(set)
        for name, log in logs.items():
            own = [event for event in self.events if event[0] in self.runs[name][0]]
            assert sorted(each for each in log if each[0] != TIMEOUT) == sorted(own)
            for key in self.runs[name][0]:
                orders[key].add(tuple(each for each in log if each[0] == key))
            for at, (key, deadline) in enumerate(log):
                if key == TIMEOUT:
                    self.seen["timeouts"] += 1
                    late = [e for e in log[at:] if self.acknowledged.get(e, deadline) < deadline]
                    assert not late, f"a timeout of {name} has beaten these events"
        assert all(len(each) == 1 for each in orders.values())


def _on_cluster(story, seed):
    """Play a story while nodes are killed. Return a backup from its middle, and a time before that."""
    stage, registry, backup = ClusterStage(seed), Registry.of(follow), []

    async def main():
        await stage.start(registry)
        playing = asyncio.ensure_future(story.play(lambda: stage.node, stage.now, 8))
        while not (await asyncio.wait([playing], timeout=story.random.uniform(0.5, 2)))[0]:
            if story.seen["kills"] == 2:
                backup.extend((stage.now(), b"".join([each async for each in stage.node.backup()])))
            await stage.stop(crash=True, everyone=story.seen["kills"] % 3 == 1)
            story.seen["kills"] += 1
            await asyncio.sleep(story.random.choice((0, 0.5)))
            await stage.start(registry)
            if story.seen["kills"] == 6:
                break
        story.check(await playing)

    assert stage.run(main()) == []
    return backup


def _restored_store(backup, monkeypatch):
    store, reader = MemoryNodeStore(), BackupReader(io.BytesIO(backup), "the backup")
    with monkeypatch.context() as patch:
        patch.setattr(rebootstrap, "FolderStore", lambda *_, **__: store)
        patch.setattr(rebootstrap, "engine_of", lambda _: "")
        patch.setattr(rebootstrap.time, "time_ns", lambda: 1_800_000_000 * 10**9)
        patch.setattr(store, "close", lambda: None)
        rebootstrap._write_store(Path(), reader.groups(), "", reader.head.at, reopen=False)
    return store


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("seed", range(30))
def test_the_laws_hold_with_kills_and_after_a_restore(seed, monkeypatch):
    """The restored cluster gets all starts and events again, with their ids."""
    story = _Story(seed)
    backed_up_at, backup = _on_cluster(story, seed)
    story.acknowledged = {e: at for e, at in story.acknowledged.items() if at < backed_up_at}

    async def restored():
        store = _restored_store(backup, monkeypatch)
        async with virtual_node(Registry.of(follow), store=store, groups=2) as node:
            await node.reopen()
            story.check(await story.play(lambda: node, node.clock.wall, 1))

    virtual.run(restored())
    print(dict(story.seen))
    assert min(story.seen[each] for each in ("kills", "retries", "timeouts")) > 0


@pytest.mark.release
def test_the_laws_catch_a_timer_that_does_not_wait_for_events(monkeypatch):
    """So the stories reach that race."""
    monkeypatch.setattr(Advancing, "_await_events", lambda *_: None)
    with pytest.raises(AssertionError, match="has beaten these events"):
        [_on_cluster(_Story(seed), seed) for seed in range(30)]
