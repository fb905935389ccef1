"""Restored timers wait for workers' outboxes. `test_existing.py` has the case with a database and a backup."""

import asyncio
from hashlib import sha256

import pytest

from raftoral.codec import pack_message
from raftoral.ids import MANAGEMENT
from raftoral.machines.cluster import worker_outboxes
from raftoral.machines.commands import MarkOutboxes
from raftoral.runtime.transactions import redelivery
from tests.runtime.remote.rig import cluster, in_virtual_time


async def waiting_timer(engine, *labels):
    """Record outboxes as a restore leaves them, and return the event of a timer that waits."""
    digests = [sha256(each.encode()).digest() for each in labels]
    await engine.services.routing.propose(MANAGEMENT, MarkOutboxes(digests, "lost").encode())
    await engine.services.routing.barrier(MANAGEMENT)
    assert not engine.redelivery.is_done
    engine.redelivery.when_done((fired := asyncio.Event()).set)
    return fired


@pytest.mark.long
@in_virtual_time
async def test_timers_wait_for_a_pass_over_each_outbox_at_any_node(tmp_path):
    """A pass for the lost cluster does not count. That of a node does, but records no new outbox."""
    async with cluster(tmp_path, 2) as site:
        fired = await waiting_timer(site.engines[1], "shop", "bank")
        receipts = site.engines[0].services.receipts
        current = await receipts.cluster()
        for label, receiver in ("shop", current), ("bank", "lost"), ("shop", "lost"):
            await receipts.serve_worker(pack_message(["pass", label, receiver], 1000))
        await receipts.record_pass("own", current)
        await asyncio.sleep(2)
        assert not fired.is_set()
        await receipts.record_pass("bank", current)
        await asyncio.sleep(2)
        assert fired.is_set()
        assert len(worker_outboxes.clusters(site.engines[0].services.routing.topology)) == 2


@in_virtual_time
async def test_a_cluster_gives_up_on_an_outbox_once(tmp_path, monkeypatch):
    """Only an operator does that. The next process of a node does not wait for it again."""
    monkeypatch.setattr(redelivery, "WAIT_S", 3)
    async with cluster(tmp_path) as site:
        fired = await waiting_timer(site.engines[0], "retired")
        await fired.wait()
        own = site.engines[0].redelivery
        assert (own.is_overdue, own.is_done) == (True, False)
        fired.clear()
        own.when_done(fired.set)
        own.give_up_on_workers()
        await fired.wait()
        fired.clear()
        restarted = redelivery.Redelivery(0)
        restarted.include_workers(site.engines[0].services.routing)
        restarted.when_done(fired.set)
        await asyncio.sleep(1)
        assert fired.is_set()
