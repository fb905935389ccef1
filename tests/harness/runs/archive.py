"""Exports runs before they expire or are deleted, so that the laws also judge those that are gone."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress

from raftoral import NodeStopped, ResultExpired, Unavailable, UnknownRun
from tests.harness.runs.reading import first_generation
from tests.harness.runs.record import EXPIRED, is_within

EVERY_S = 1
"""Half of the shortest retention in a story."""
POLLS, POLL_S = 20, 0.037
"""How often, and at what interval, a family is read before a deletion. No step ends at a multiple of it."""


class Archive:
    """The last state of each run that has ended, and each generation that is over."""

    def __init__(self, player):
        self._player = player
        self._seen = {}
        self._views = {}
        self.exports = {}
        """The `HistoryView` of each run and generation."""

    async def keep_up(self):
        """Export what is over, until cancelled."""
        while True:
            await asyncio.sleep(EVERY_S)
            with suppress(NodeStopped, Unavailable):
                for listed in await self._player.views():
                    state = listed.generation, listed.ended_at
                    if (listed.ended or listed.generation) and state != self._seen.get(listed.id):
                        await self._export(listed.id)

    async def export_family(self, run):
        """Export a run and its descendants before a deletion, and return the states of all runs.

        It first waits until the family has stopped changing, since a child may be about to start.
        """
        player, earlier = self._player, None
        for _ in range(POLLS):
            await asyncio.sleep(POLL_S)
            views = await player.current_views()
            family = [view for view in views if is_within(view.id, run)]
            if family == earlier or not all(view.ended for view in family):
                break
            earlier = family
        for view in family:
            await self._export(view.id)
        return views

    async def _export(self, run):
        player = self._player
        if (view := await player.show(run)) is None:
            return
        for generation in range(first_generation(view), view.generation + view.ended):
            if (run, generation) not in self.exports:
                with suppress(UnknownRun, ResultExpired):
                    history = await player.node.history(run, generation=generation)
                    self.exports[run, generation] = history
        self._seen[run] = view.generation, view.ended_at
        if view.ended:
            self._views[run] = view

    def fill_in(self, record):
        """Add to a record the runs and generations that the node no longer has."""
        for run, view in self._views.items():
            record.views.setdefault(run, view)
            record.histories.setdefault(
                run, [EXPIRED] * (view.generation + 1 - first_generation(view))
            )
        replaced = defaultdict(list)
        for (run, generation), export in self.exports.items():
            history = self._player.decode(export)
            record.exported.append((run, history))
            if (at := generation - first_generation(record.views[run])) < 0:
                replaced[run].append(history)
            elif record.histories[run][at : at + 1] == [EXPIRED]:
                record.histories[run][at] = history
        for run, histories in replaced.items():
            record.histories[run][:0] = [*histories, EXPIRED]
