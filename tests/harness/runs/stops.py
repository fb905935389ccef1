"""Three simulated nodes that never crash, but are all stopped: together as by `docker compose stop`, or in turn.

Before such a stop, one of them may be removed from the cluster.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import timedelta

from raftoral import Unavailable
from tests.harness.runs.cluster_stage import NODES, ClusterPlayer, ClusterStage, Member

LATE_S = 14
"""A node that starts this much later than the others has lost its runs to them."""


class StoppingStage(ClusterStage):
    """Each process ends as soon as its own stop is over. Some clusters have a grace period that cuts attempts off."""

    def __init__(self, seed):
        super().__init__(seed)
        self._order = self.members
        self._grace = self.random.choice((None, None, timedelta(seconds=0.2)))

    async def start(self, registry, **settings):
        """Start the nodes. After a stop, the owner of a run may be late."""
        if self.node is not None and (late := self.random.choice((0, 0, 3, LATE_S))):
            self.node.registry = registry
            for member in self._order[:-1]:
                member.start()
            await asyncio.sleep(late)
        await super().start(registry, stop_grace=self._grace, **settings)

    async def stop(self, **_how):
        """Stop all nodes. In turn, the owner of a run comes last, when it has no majority."""
        self._order = sorted(self.members, key=Member.owns_runs)
        if len(self.members) == len(NODES) and self._grace and self.random.random() < 0.5:
            await self._remove(self._order.pop())
        if self.random.random() < 0.5:
            await asyncio.gather(*map(_stop, self.members))
        else:
            for member in self._order:
                await _stop(member)

    async def _remove(self, member):
        """Take a node out of the cluster for good. Its grace period may cut attempts off."""
        member.is_removed = True
        await self.node.remove_node(member.id, grace=self._grace)
        self.members.remove(member)
        while not member.main.done():  # noqa: ASYNC110 - it is on another loop
            await asyncio.sleep(0.05)
        member.kill()


async def _stop(member):
    async def stop(engine):
        await engine.wind_down()
        await engine.stop()

    with suppress(Unavailable):
        await member.ask(stop)
    member.kill()


class StoppingPlayer(ClusterPlayer):
    """Each outage, in the story or at random, is a graceful stop of all nodes."""

    def __init__(self, story, stage):
        super().__init__(story, stage)
        self.record.only_stops = True
