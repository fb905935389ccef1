"""Three simulated nodes that crash, used through the public methods of `Node`.

The clock, the network and the disks are those of `tests.harness.sim`. Each node has an event loop of its own, so a
crash is atomic: it can fall inside a write, a sync or a send, and nothing of the process runs after it. Callers are
on a fourth loop. Like a client, they send each request to any node, and resend it if no response comes.
"""

from __future__ import annotations

import asyncio
import itertools
import traceback
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from random import Random
from types import SimpleNamespace

from raftoral import NodeStopped, Registry, Unavailable
from raftoral.errors import NodeRemoved
from raftoral.ids import MANAGEMENT, GroupId, NodeId, Term
from raftoral.machines.commands import AddNode
from raftoral.machines.records import runs
from raftoral.raft.messages import ConfState, SnapshotMeta
from raftoral.runtime.engine import Engine
from raftoral.runtime.environment import Environment
from raftoral.runtime.handlers import Handlers
from raftoral.runtime.node import Node
from raftoral.storage.base import Identity, NodeStore
from raftoral.transport.base import Local
from tests.harness.runs.player import Player
from tests.harness.runs.record import NEVER
from tests.harness.runs.story import dumps
from tests.harness.runs.virtual_stage import JumpingLoop, LockstepThreads
from tests.harness.sim.clock import Events, ProcessClock, ProcessLoop
from tests.harness.sim.disk import SimDisk
from tests.harness.sim.network import Network, SimTransport
from tests.harness.sim.node import START_TIME, ProcessKilled
from tests.harness.sim.stack.process import Unwatched

NODES = (NodeId(1), NodeId(2), NodeId(3))
GROUPS = (MANAGEMENT, GroupId(1), GroupId(2))

RESEND_FOR_S = 30
"""How long a caller resends a request. No outage here is that long."""
KILL_GAPS_S = (0, 0, 0.5, 1, 1, 2)
"""Delays before a random crash. They are the durations of steps, so that crashes meet settlements."""
DOWN_S = (0, 0, 0.5, 3)


class _Loop(ProcessLoop):
    run_in_executor = JumpingLoop.run_in_executor


def _close_workflows(engine):
    """Close the generators of a dead process. The garbage collector would resume them outside their runs."""
    for executor in engine.executors.values():
        for cached in executor.cached.values():
            if cached.core.replay is not None:
                cached.core.replay.close()


class Member:
    """One node: a disk, and the process that currently runs on it, if any."""

    def __init__(self, cluster, node):
        self.cluster, self.id, self.disk = cluster, node, SimDisk()
        self.loop = self.engine = self.transport = self.threads = self.registry = None
        self.requests = {}
        """The futures of the callers that wait for this process, in the order of their arrival."""
        self.operations_left = 0
        """If positive, the process dies inside that many operations of its disk or network."""
        self.is_removed = False
        """Whether the node is meant to end, because it is being removed from the cluster."""
        store = NodeStore(self.disk)
        for group in GROUPS:
            store.group(group).bootstrap(SnapshotMeta(START_TIME, Term(1), ConfState(NODES)))
        store.set_identity(Identity("sim", node, f"n{node}"))
        store.flush(sync=True)

    @property
    def is_open(self):
        """Whether a process runs, and has opened its store."""
        return self.engine is not None and hasattr(self.engine, "services")

    def start(self, registry=None):
        """Start a process on the disk, by default with the cluster's current code."""
        cluster, previous = self.cluster, self.registry
        loop = self.loop = _Loop(cluster.events, cluster.note)
        clock = ProcessClock(loop, 0)
        threads = self.threads = LockstepThreads(loop)
        registry = self.registry = registry or cluster.node.registry
        local = Local("sim", self.id, f"n{self.id}")
        transport = self.transport = SimTransport(cluster.network, local, loop, clock)

        def operation(_what):
            if not loop.dead and self.operations_left:
                self.operations_left -= 1
                if not self.operations_left:
                    self.kill()
            if loop.dead:
                raise ProcessKilled

        self.disk.on_step = transport.on_step = operation
        config = replace(
            cluster.node.config,
            data=f"the simulated disk of node {self.id}",
            listen=f"127.0.0.1:{7400 + self.id}",
            name=f"n{self.id}",
        )
        environment = Environment(
            clock,
            cluster.random.randrange,
            cluster.unique,
            Unwatched(1e6),
            transport,
            lambda: NodeStore(self.disk, clock=loop.time),
        )

        async def main():
            engine = self.engine = Engine(config, registry, loop, environment)
            threads.serve(engine._attempts)
            cluster.network.join(transport)
            try:
                await engine.start()
                error = await engine.failed
                if not (self.is_removed and isinstance(error, NodeRemoved)):
                    cluster.note(error)
            except Exception as error:
                if not loop.dead and cluster.rolls_back(error):
                    cluster.events.after(0, self._restart, previous)
                elif not loop.dead:
                    cluster.note(error)

        self.main = loop.create_task(main())

    def _restart(self, registry):
        self.kill()
        self.start(registry)

    def kill(self):
        """End the process now. The disk keeps what was synced, and a random part of the rest."""
        if self.loop is None:
            return
        self.loop.die()
        self.threads.close()
        if self.engine is not None:
            self.cluster.events.after(0, _close_workflows, self.engine)
        self.loop = self.engine = None
        self.operations_left = 0
        self.cluster.network.leave(self.transport)
        self.disk.crash(self.cluster.random.randint(0, self.disk.unsynced))
        for response in self.requests:
            if not response.done():
                response.set_exception(Unavailable(f"node {self.id} has died"))

    async def ask(self, work):
        """Run ``work(engine)`` in this process, and return its result to the caller's loop."""
        if not self.is_open:
            raise Unavailable(f"node {self.id} is down")
        response, engine = asyncio.get_running_loop().create_future(), self.engine

        async def serve():
            try:
                engine.check_open()
                result = await work(engine)
            except Exception as error:
                if not response.done():
                    response.set_exception(error)
            else:
                if not response.done():
                    response.set_result(result)

        self.requests[response] = None
        task = self.loop.create_task(serve())
        try:
            return await response
        finally:
            del self.requests[response]
            task.cancel()

    def owns_runs(self):
        """Return whether this process owns a live run."""
        for group in GROUPS[1:] if self.is_open else ():
            state = self.engine.host.groups[group].state
            if any(runs.find(state, run).owner == self.id for run in runs.live_ids(state)):
                return True
        return False

    def leads(self):
        """Return whether this process leads a group."""
        groups = self.engine.host.groups.values() if self.is_open else ()
        return any(group.raw.is_leader for group in groups)


class _Client(Node):
    """The facade of all three nodes. Its registry and settings are those that a node gets at its next start."""

    def __init__(self, cluster, registry, **settings):
        super().__init__(registry, **settings)
        self._cluster, self._unique = cluster, cluster.unique

    async def _with_engine(self, work):
        cluster = self._cluster
        gives_up = cluster.events.now + RESEND_FOR_S
        while True:
            try:
                return await cluster.random.choice(cluster.members).ask(work)
            except Unavailable, NodeStopped:
                if cluster.events.now > gives_up:
                    raise
                await asyncio.sleep(0.02)

    async def _deploy_python(self, workflow):
        """Give every node the new code, as a rollout of the application does."""

        async def changed(engine):
            engine.application_changed()
            await engine.services.admission.record()

        key, members = (workflow.name, workflow.version), self._cluster.members
        outdated = [member for member in members if key not in member.registry.workflows]
        for registry in (self.registry, *(member.registry for member in outdated)):
            if key not in registry.workflows:
                registry.add_workflow(workflow)
        for member in outdated:
            with suppress(Unavailable):  # A node that is down starts with the new code.
                await member.ask(changed)
        return await super()._deploy_python(workflow)

    @property
    def _transport(self):
        return SimpleNamespace(call=self.call, stream=self._items_of)

    async def call(self, op):
        if (sent := await op.make_idempotent(self.call)) is None:
            return None
        return await self._with_engine(lambda engine: Handlers(engine).call(sent))

    async def _items_of(self, op):
        """Yield the items from one node. If it dies before the first item, try another."""

        async def first_item(engine):
            items = Handlers(engine).stream(op)
            return engine, items, await anext(items, None)

        engine, items, item = await self._with_engine(first_item)
        while item is not None:
            yield item
            member = next((each for each in self._cluster.members if each.engine is engine), None)
            if member is None:
                raise Unavailable(f"node {engine.node} has died")
            item = await member.ask(lambda _: anext(items, None))


class ClusterStage:
    """A `tests.harness.runs.stage.Stage` with three nodes. ``seed`` chooses the delays, the crashes and the victims."""

    slack_ms = 50

    def __init__(self, seed):
        self.random, self._ids, self._escaped = Random(seed), itertools.count(), []
        self.events = Events()
        self.network = Network(self.events, self.random, Counter(), grid_seconds=0.001, wire=False)
        self.members = [Member(self, node) for node in NODES]
        self.node = None
        self.forms_first = False
        """Whether the nodes first start without code. Otherwise one may check its code before there is a format."""
        self.rolls_back = lambda _error: False
        """Whether a node whose start fails with an error starts again on its previous code."""

    def note(self, error):
        """Record an error that has escaped to a loop."""
        if not isinstance(error, ProcessKilled):
            self._escaped.append("".join(traceback.format_exception(error)))

    def unique(self):
        """Return a new id."""
        return f"u{next(self._ids)}"

    def run(self, main):
        """Run ``main`` on the callers' loop, then kill all nodes. Return the errors that escaped to a loop."""
        loop = _Loop(self.events, self.note)
        task = loop.create_task(main)
        try:
            while not task.done():
                self.events.run(self.events.now + 0.25)
            task.result()
        finally:
            for member in self.members:
                member.kill()
            loop.die()
            self.events.run(self.events.now)
            self.events.stop()
        return self._escaped

    def now(self):
        """Return the wall time in milliseconds."""
        return int(self.events.real_ms())

    def block(self, seconds):
        """Sleep in the thread of a plain activity."""
        (threads,) = [each.threads for each in self.members if each.threads.is_current]
        threads.sleep(seconds)

    def stored(self):
        """Return the bytes on all disks."""
        pairs = [pair for member in self.members for pair in member.disk.pairs.scan(b"")]
        return b"".join(key + value for key, value in pairs)

    async def start(self, registry, **settings):
        """Start the nodes that are down, and wait until all three run."""
        if self.node is None and self.forms_first:
            await self._start(Registry(), **settings)
            await asyncio.sleep(1)
            for member in self.members:
                member.kill()
        await self._start(registry, **settings)

    async def _start(self, registry, **settings):
        is_new, self.node = self.node is None, _Client(self, registry, **settings)
        for member in self.members:
            if member.loop is None:
                member.start()
        for node in NODES if is_new else ():
            nonce = "sim" if node == 1 else f"nonce-{node}"
            add = AddNode(nonce, f"n{node}", f"127.0.0.1:{7400 + node}", "").encode()
            await self.node._with_engine(
                lambda engine, add=add: engine.host.propose(MANAGEMENT, add, timeout=1.0)
            )
        while not all(member.engine and member.engine.is_running for member in self.members):  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(0.05)

    async def stop(self, *, crash, everyone=False):
        """Stop or kill one node, usually the owner of a run and otherwise a leader; or all of them."""
        wanted = self.random.choice((Member.owns_runs, Member.owns_runs, Member.leads))
        victim = self.random.choice([*filter(wanted, self.members)] or self.members)
        victims = self.members if everyone else [victim]
        if not crash:
            await asyncio.gather(*[each.ask(Engine.wind_down) for each in victims])
        elif self.random.random() < 0.5:
            victim.operations_left = self.random.randint(1, 12)
            for _ in range(50):
                await asyncio.sleep(0.01 * (victim.loop is not None))
        for member in victims:
            member.kill()


class ClusterPlayer(Player):
    """Besides the crashes in its story, it kills nodes at random moments while callers continue."""

    def __init__(self, story, stage):
        super().__init__(story, stage)
        self._one_outage = asyncio.Lock()
        self._killer = None
        self.record.in_order = False
        stage.rolls_back = self.rolls_back
        stage.forms_first = self.declares or any(
            each in dumps(story) for each in ("rate_per_key", "edit_queue")
        )

    def report(self, law, detail):
        """Record a violation. What a process logs as the simulator unwinds it is none."""
        if ProcessKilled.__name__ not in str(detail):
            super().report(law, detail)

    async def _start_node(self):
        await super()._start_node()
        self._killer = self._killer or asyncio.ensure_future(self._kill_at_random())

    async def _kill_at_random(self):
        random = self.stage.random
        for _ in range(random.randint(1, 3)):
            await asyncio.sleep(random.choice(KILL_GAPS_S) + random.uniform(0, 0.03))
            await self._outage(random.choice(DOWN_S), crash=True)

    async def _collect(self):
        await self._killer
        await super()._collect()

    async def restart(self, *, crash=False, down=0):
        """Stop or kill one node, and sometimes all. New code always needs all to restart."""
        running = self.node.registry.workflows.values()
        is_outdated = any(each not in running for each in self.workflows.values())
        old, new = self.node.registry.schedules, self.registry(()).schedules
        is_outdated |= [each.digest for each in old.values()] != [e.digest for e in new.values()]
        everyone = is_outdated or self.stage.random.random() < 0.25
        await self._outage(down, crash=crash, everyone=everyone)

    async def _outage(self, down, **how):
        async with self._one_outage:
            outages, started = self.record.outages, self.stage.now()
            outages.append((started, NEVER))
            await self.stage.stop(**how)
            await asyncio.sleep(down)
            await self._start_node()
            outages[-1] = started, self.stage.now()
