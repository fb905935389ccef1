"""Plays a story while an operator adds groups twice, so that a family's runs are in old and new groups."""

from __future__ import annotations

import asyncio
from random import Random

from raftoral import NodeStopped, Unavailable, UsageError
from tests.grown import watching_unlocated
from tests.harness.runs.cluster_stage import ClusterPlayer
from tests.harness.runs.player import Player, play
from tests.harness.runs.record import Violation
from tests.harness.runs.story import dumps

ESCAPES = "errors/Unlocated escapes the locator"


class GrowingPlayer(Player):
    """Half of the stories start on a cluster that has grown once already."""

    def __init__(self, story, stage):
        super().__init__(story, stage)
        self._growth = None

    async def _start_node(self):
        await super()._start_node()
        if self._growth is None:
            random = Random(dumps(self.story))
            first = asyncio.ensure_future(self._grow(random.choice((3, 4, 5))))
            self._growth = asyncio.gather(first, self._grow(6, first, random.uniform(0, 4)))
            if random.random() < 0.5:
                await first

    async def _grow(self, count, after=None, delay=0):
        if after is not None:
            await after
        await asyncio.sleep(delay)
        while True:
            try:
                return await asyncio.wait_for(self.node.grow_groups(count), 10)
            except Unavailable, NodeStopped, TimeoutError:
                pass
            except UsageError as error:
                if "no response from" not in str(error):
                    raise
            await asyncio.sleep(0.5)

    async def _collect(self):
        await self._growth
        await super()._collect()


class GrowingClusterPlayer(GrowingPlayer, ClusterPlayer):
    """Nodes are killed during the growths."""


def play_growing(story, stage=None, player_class=GrowingPlayer):
    """Play a story, and also report each `Unlocated` that escapes."""
    with watching_unlocated() as escaped:
        record = play(story, stage, player_class)
    record.violations += [Violation(ESCAPES, each) for each in escaped]
    return record
