"""Every member shows a run's steps, but only its owner replays it."""

import pytest

from raftoral.machines.runs.listing import Filter
from raftoral.runtime.visibility import listing
from tests.harness.sim.stack.service import Service


@pytest.mark.long
@pytest.mark.parametrize("owner_is", ["current", "frozen"])
def test_views_come_from_the_owner_unless_it_does_not_respond(owner_is, monkeypatch):
    """`show`, short lists, long lists and filters by step agree."""

    async def parse_without_thread(text):
        return listing._parse(text)

    monkeypatch.setattr(listing, "parse_where", parse_without_thread)
    cluster = Service()
    cluster.begin(1, "r", "waits", 0)
    cluster.events.run(cluster.events.now + 6)
    owner = cluster.find("r").owner
    number = min({1, 2, 3} - {owner})
    if owner_is == "frozen":
        cluster.lead_elsewhere(owner)
        cluster.nodes[owner].stand_still(100, asleep=False)

    async def read(engine):
        page, lookup = engine.services.listing.page, engine.services.lookup
        views = [
            *await page(Filter(where='step == "word"'), 10, None),
            *await page(Filter(), 10, None),
            *await page(Filter(), 1_000, None),
            await lookup.show("r"),
            await lookup.summary("r"),
        ]
        return views, any(each.cached for each in engine.executors.values())

    responses = cluster.ask(number, read)
    cluster.until(responses.__len__)
    [(views, has_replayed)] = responses
    shown = [(each.owner, each.waiting_for, each.standing[0].name) for each in views]
    assert shown == [(owner, "signal word (word#0)", "word")] * 5
    assert has_replayed == (owner_is == "frozen")
