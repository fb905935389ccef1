"""The helpers of `test_reports.py` that other tests use too."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral.codec import pack_record
from raftoral.registry.offers import Offer
from raftoral.runtime.execution.remote import protocol
from raftoral.runtime.execution.remote.protocol import (
    NONCE_END,
    Announcement,
    Exchange,
    News,
    Open,
    Opened,
)


class ByHand:
    """A session whose messages a test writes. ``job`` is the one that it has taken."""

    def __init__(self, site):
        self.site, self.offer = site, Offer.of(site.work("w"))

    async def send(self, kind, request, caller="token", version=protocol.PROTOCOL):
        """Send a record, or any bytes."""
        data = request if isinstance(request, bytes) else pack_record(request)
        return await self.site.engines[0].remote.work(version, 1, kind, data, 0, caller)

    async def take(self, run_id, nonce_end=NONCE_END):
        """Start a run, and take its step in the first exchange."""
        await self.send("offer", Announcement([self.offer], [], True))
        self.session = protocol.read(
            Opened, await self.send("open", Open(run_id + nonce_end, "w", [self.offer], (1, 1)))
        ).session
        await self.site.client.start("one", "work", [], id=run_id)
        await asyncio.sleep(0.2)
        (order,) = await self.exchange(1, take=(1, 0))
        self.order, self.sent = protocol.decode(protocol.ORDERS, order), order
        self.job = self.order.job
        return self

    async def exchange(self, number, *reports, take=(0, 0), **options):
        """Return the orders."""
        encoded = [each if isinstance(each, bytes) else protocol.encode(each) for each in reports]
        response = await self.send(
            "exchange", Exchange(self.session, number, encoded, take), **options
        )
        return protocol.read(News, response).orders

    @asynccontextmanager
    async def refused(self, error):
        """Expect an error, and no change of a log, a lease or a job."""

        def state():
            logs = [each.store.applied for each in self.site.engines[0].host.groups.values()]
            sessions = self.site.sessions()
            jobs = [
                (j.has_ended, j.attempt.context.pulse.details)
                for each in sessions
                for j in each.jobs.values()
            ]
            return logs, jobs, [(each.heard_at, each.last) for each in sessions]

        await asyncio.sleep(0.1)
        before = state()
        with pytest.raises(error):
            yield
        await asyncio.sleep(0.06)
        assert state() == before
