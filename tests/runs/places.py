"""Where stories happen: in the test world, on a real node, on three simulated nodes that crash.

Each place is a function from stories and a seed to the troubles of each story.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral import Node
from raftoral.errors import RunEnded
from raftoral.machines import outbox, runs
from raftoral.machines.events import Parked
from raftoral.registry.app import Registry
from raftoral.security.keys import KeyRing, create_ring
from raftoral.testing import World
from tests.bench.processes import free_port
from tests.runs.bank import Bank
from tests.runs.laws import troubles, unless_ended
from tests.runs.stories import FLOWS, PARENT, Pace, Story
from tests.sim.cluster import Options
from tests.sim.faults import Faults
from tests.sim.stack.callers import Caller
from tests.sim.stack.cluster import EXECUTION, StackCluster

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftoral.runtime.engine import Engine

Found: TypeAlias = dict[str, list[str]]

ENDS_S: Final = 60.0
"""How long after its beginning a run on a real node must have ended."""


def in_world(stories: Sequence[Story], seed: int) -> Found:
    """Run stories in test worlds, half of which crash now and then."""
    return {one.id: _in_world(one, Random(f"{seed} {one.id}")) for one in stories}


def _in_world(one: Story, chance: Random) -> list[str]:
    bank = Bank()
    world = World(Registry(workflows=FLOWS.values(), lint=False))
    world.choose = bank.choose
    crashes = chance.choice((0.0, 0.05))
    left = 4  # A step that loses five owners in a row parks its run.

    def settled(_run: str, _event: object) -> None:
        nonlocal left
        if left and chance.random() < crashes:
            left -= 1
            world.crash_soon()

    world.settled = settled
    world.start(PARENT, [one.tree], run_id=one.id)
    for ms, what, name in one.mail:
        send = partial(getattr(world, what), one.id, name)
        world.at(f"{ms}ms", partial(unless_ended, send if what == "cancel" else partial(send, 1)))
    world.run()
    found = troubles([world._store], one.id, bank)
    world.close()
    return found


# ------------------------------------------------------------------ a real node
async def send(run_id: str, what: str, name: str, engine: Engine) -> object:
    """Send a run one thing; the same again is one with it."""
    requests, mark = engine.services.requests, f"{what} {name}"
    if what == "cancel":
        return await requests.cancel(run_id, name, mark)
    if what == "resume":
        return await requests.resume(run_id, mark)
    if what == "signal":
        return await requests.signal(run_id, name, 1, mark)
    return await requests.update(run_id, name, 1, mark, ENDS_S)


def on_node(stories: Sequence[Story], _seed: int) -> Found:
    """Run stories on one node in memory, all at once."""
    return asyncio.run(_on_node(stories))


def on_node_with_keys(stories: Sequence[Story], _seed: int) -> Found:
    """The same with encryption."""
    with TemporaryDirectory() as folder:
        create_ring(file := Path(folder, "keys"))
        return asyncio.run(_on_node(stories, KeyRing(file)))


async def _on_node(stories: Sequence[Story], codec: KeyRing | None = None) -> Found:
    bank = Bank()
    registry = Registry(workflows=FLOWS.values(), activities=bank.activities(), lint=False)

    async def later(run_id: str, ms: int, what: str, name: str) -> None:
        await asyncio.sleep(ms / 1000)
        with suppress(RunEnded, TimeoutError):
            await node._with_engine(partial(send, run_id, what, name))

    async def look(engine: Engine) -> Found | None:
        """Return the troubles once nothing goes on, or once it has gone on for too long."""
        readers = [group.store.machine for gid, group in engine.host.groups.items() if gid]
        busy = any(outbox.count(each) or any(runs.live_ids(each)) for each in readers)
        if busy and time.monotonic() < ends_at:
            return None
        return {one.id: troubles(readers, one.id, bank, codec) for one in stories}

    async with (
        Node(registry, listen=f"127.0.0.1:{free_port()}", encryption=codec) as node,
        asyncio.TaskGroup() as all_,
    ):
        ends_at = time.monotonic() + ENDS_S
        await asyncio.gather(*[node.start_run(PARENT, [one.tree], id=one.id) for one in stories])
        for one in stories:
            for mail in one.mail:
                all_.create_task(later(one.id, *mail))
        while (found := await node._with_engine(look)) is None:  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(0.01)
    return found


# ------------------------------------------------------------------ three simulated nodes
SCALE: Final = 40
"""How many times slower all is there, so that runs are under way when nodes crash."""

FAULTS: Final = Faults(
    loss=0.01, delay_ms=3.0, partition_rate=0.1, crash_rate=1.5, pause_rate=0.1, transfer_rate=0.1
)


class _Sender(Caller):
    """Sends one thing by any node, again and again until it is answered; then others begin."""

    def __init__(self, cluster: _Stories, after_s: float, work: Any, *others: _Sender) -> None:
        super().__init__(cluster, 0)
        self._work, self._after_s, self._others = work, after_s, others
        self.is_idle = False

    def begin(self) -> None:
        """Send when it is time; the second call tells that the answer is there."""
        self.is_idle = self._attempt > 0
        if not self.is_idle:
            self.cluster.events.after(self._after_s, self._try)

    def _told(self, _answer: object) -> None:
        self.cluster.clients += self._others
        for each in self._others:
            each.begin()


class _Stories(StackCluster):
    """A cluster on which stories happen, one group of runs beside another."""

    def __init__(self, stories: Sequence[Story], seed: int) -> None:
        self.bank = Bank(SCALE)
        super().__init__(seed, Options(nodes=3, clients=0, seconds=12.0, faults=FAULTS))
        self.bank.attempts = self.journal.attempts
        for one in stories:
            mail = [
                _Sender(self, ms * SCALE / 1000, partial(send, one.id, what, name))
                for ms, what, name in one.mail
            ]
            begins = partial(self.start, run_id=one.id, name=PARENT, given=one.tree)
            self.clients.append(_Sender(self, self.random.uniform(0, 10), begins, *mail))
        self._check, self.promises.happened = self.promises.happened, self._happened

    def _happened(self, node: Any, group: Any, events: Sequence[Any]) -> None:
        """Be the operator: a step that met five crashes by chance is parked, as it should be, until it is resumed."""
        self._check(node, group, events)
        for run in (each.run for each in events if isinstance(each, Parked)):
            if "owners in a row" in run.fault:
                self.clients.append(
                    _Sender(self, 1.0, partial(send, run.id, "resume", str(run.epoch)))
                )
                self.clients[-1].begin()

    def registry(self) -> Registry:
        """Return what a process registers."""
        return Registry(workflows=FLOWS.values(), activities=self.bank.activities(), lint=False)


def on_cluster(stories: Sequence[Story], seed: int) -> Found:
    """Run stories on simulated nodes; what the cluster itself does wrong is under "cluster"."""
    cluster = _Stories(stories, seed)
    with Pace(SCALE).everywhere():
        report = cluster.run()
    if report.violation is not None:
        return {"cluster": [report.violation]}
    readers = [cluster._any_member(gid).store.machine for gid in EXECUTION]
    return {one.id: troubles(readers, one.id, cluster.bank) for one in stories}


PLACES: Final[dict[str, Callable[[Sequence[Story], int], Found]]] = {
    "world": in_world,
    "node": on_node,
    "encrypted": on_node_with_keys,
    "cluster": on_cluster,
}
