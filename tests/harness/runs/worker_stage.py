"""Stages whose nodes have no activities, so that every step runs on one of two workers."""

from __future__ import annotations

import asyncio
import copy

from raftoral import Unavailable
from raftoral.runtime.execution.remote.protocol import PROTOCOL
from tests.harness.runs.cluster_stage import ClusterPlayer, ClusterStage, _Loop
from tests.harness.runs.virtual_stage import LockstepThreads
from tests.harness.sim.worker import SimWorker

WORKERS, SLOTS = 2, 64
TIMEOUT_S = 3
LEASE_S = 15
"""How long the steps of a killed worker may stay with it."""


class WorkerStage(ClusterStage):
    """Three nodes and their workers. Each request of a worker goes to a random node."""

    def __init__(self, seed):
        super().__init__(seed)
        self.workers = []

    def run(self, main):
        """See `Stage.run`."""

        async def then_kill_workers():
            try:
                await main
            finally:
                for worker in self.workers:
                    worker.kill()

        return super().run(then_kill_workers())

    def block(self, seconds):
        """Sleep in the thread of a plain activity."""
        (threads,) = [each.threads for each in self.workers if each.threads.is_current]
        threads.sleep(seconds)

    async def start(self, registry, **settings):
        """Start the nodes and the workers that are down, and wait for their sessions."""
        without_activities = copy.copy(registry)
        without_activities.activities = {}
        await super().start(without_activities, **settings)
        self.workers = [each for each in self.workers if not each.loop.dead]
        while len(self.workers) < WORKERS:
            loop = _Loop(self.events, self.note)
            options = {"slots": SLOTS, "on_error": self.note, "threads": LockstepThreads(loop)}
            self.workers.append(SimWorker(loop, registry, self._call, self.unique, **options))
        while not self._is_connected():  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(0.05)

    def _is_connected(self):
        names = {each.name for each in self.workers}
        dispatchers = [member.engine.remote.dispatcher for member in self.members]
        return all(names <= {one.name for one in each.sessions.values()} for each in dispatchers)

    async def stop(self, **how):
        """Stop nodes. A thread outlives its owner, as documented, so its worker is killed too."""
        await super().stop(**how)
        for worker in self.workers:
            if worker.threads.is_busy:
                worker.kill()

    async def _call(self, _worker, owner, kind, data, wait_s):
        member = self.random.choice(self.members)
        try:
            async with asyncio.timeout(wait_s + TIMEOUT_S):
                return await member.ask(
                    lambda engine: engine.remote.work(PROTOCOL, owner, kind, data, wait_s, "token")
                )
        except TimeoutError:
            raise Unavailable("no response") from None


class WorkerPlayer(ClusterPlayer):
    """Adds no crash to half of the stories, since outages excuse much. In the others it kills nodes or a worker."""

    async def _kill_at_random(self):
        random = self.stage.random
        match random.choice(("none", "none", "nodes", "worker")):
            case "nodes":
                await super()._kill_at_random()
            case "worker":
                await asyncio.sleep(random.uniform(0, 2))
                async with self._one_outage:
                    self.record.outages.append(
                        (self.stage.now(), self.stage.now() + 1000 * LEASE_S)
                    )
                    max(self.stage.workers, key=lambda each: each.taker.running).kill()
                    await self._start_node()
