"""The shipped cart and pool on three real nodes, of which one is killed every few seconds.

At size 100, 500 concurrent additions go to 20 carts, and 100 jobs, which are stopped and retried, share three seats.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from random import Random

from raftoral import AsyncClient, RunEnded
from raftoral.replay.history import CellSet, decode
from tests.harness.bench.processes import Cluster

APP = Path(__file__).with_name("coordination_app.py")
POOL, SEATS = "lab", 3
PATIENCE_S = 300.0
KILL_GAP_S = 2.0
POLL_S = 0.1


def check(folder, size, seed=1):
    """Run both workloads together, print what happened, and raise `AssertionError` for a broken promise."""
    journal = folder / "journal"
    journal.touch()
    environment = {"CHAOS_JOURNAL": str(journal), "RAFTORAL_LOG": "warning"}

    async def main(cluster):
        urls = [member.url for member in cluster.members]
        async with asyncio.timeout(PATIENCE_S), AsyncClient(urls, patience=PATIENCE_S) as client:
            await _Workloads(cluster, client, journal, Random(seed)).run(size)

    with Cluster(folder, app=APP, environment=environment) as cluster:
        asyncio.run(main(cluster))


class _Workloads:
    def __init__(self, cluster, client, journal, random):
        self.cluster, self.client, self.journal, self.random = cluster, client, journal, random
        self.counts = Counter()
        self.seated = defaultdict(asyncio.Event)

    async def run(self, size):
        async with asyncio.TaskGroup() as group:
            work = [group.create_task(self.carts(size)), group.create_task(self.pool(size))]
            watcher = group.create_task(self.watch_seats())
            while (await asyncio.wait(work, timeout=KILL_GAP_S))[1]:
                await asyncio.to_thread(self.kill, self.cluster.members[self.counts["kills"] % 3])
            watcher.cancel()

    def kill(self, member):
        member.kill()
        self.counts["kills"] += 1
        member.start()
        member.wait_ready(self.cluster.client, PATIENCE_S)

    def noted(self, kind):
        """Return the words of the journal's complete lines of one kind."""
        lines = map(str.split, self.journal.read_text().split("\n")[:-1])
        return [words[1:] for words in lines if words[0] == kind]

    # -------------------------------------------------------------- carts
    async def carts(self, size):
        skus, count = [f"sku-{n}" for n in range(5 * size)], max(size // 5, 1)
        await asyncio.gather(*[self.cart(f"cart-{n}", skus[n::count]) for n in range(count)])
        quotes = self.noted("quote")
        keys = {(sku, key) for sku, key, _ in quotes}
        assert sorted(sku for sku, _ in keys) == sorted(skus), "an item was priced under two keys"
        print(
            f"{len(skus)} additions to {count} carts through {self.counts['kills']} kills: each priced under "
            f"one idempotency key ({len(quotes)} attempts), each response a true total"
        )

    async def cart(self, cart, skus):
        def add(sku):
            return self.client.update(cart, "add", {"sku": sku}, id=sku, start="patterns.cart")

        totals = await asyncio.gather(*map(add, skus))
        prices = {(sku, int(price)) for sku, _, price in self.noted("quote")}
        for (before, _), (total, sku) in pairwise(
            [(0, ""), *sorted(zip(totals, skus, strict=True))]
        ):
            assert (sku, total - before) in prices, f"{cart}: {sku} got the false total {total}"
        assert [await add(sku) for sku in skus] == totals, f"{cart}: a response has changed"
        assert await self.client.update(cart, "checkout") == max(totals), cart
        result = (await self.client.wait(cart, PATIENCE_S)).result
        assert result["items"] == dict.fromkeys(skus, 1), (cart, result)

    # -------------------------------------------------------------- the pool
    async def watch_seats(self):
        while True:
            for job, _ in self.noted("seat"):
                self.seated[job].set()
            await asyncio.sleep(POLL_S)

    async def job(self, number):
        """Run a job. Two of three are cancelled or terminated, in the line or on a seat; most start again."""
        client, job = self.client, f"job-{number}"
        await client.start("patterns.pool_job", job, id=job)
        if number % 3:
            with suppress(TimeoutError):
                limit = self.random.uniform(0, 10) if number % 3 == 1 else None
                await asyncio.wait_for(self.seated[job].wait(), limit)
            with suppress(RunEnded):
                await (client.cancel if number % 4 < 2 else client.terminate)(job)
        view = await client.wait(job, PATIENCE_S)
        if number % 3 and view.status in ("cancelled", "terminated"):
            self.counts["seated" if self.seated[job].is_set() else "waiting"] += 1
            if number % 5 == 0:
                return
            again = await client.start("patterns.pool_job", job, id=f"{job}-again")
            self.counts["retried"] += 1
            view = await client.wait(again.id, PATIENCE_S)
        assert (view.status, view.result) == ("completed", job), view

    async def pool(self, size):
        client, counts = self.client, self.counts
        await asyncio.gather(*map(self.job, range(size)))
        for holder in await client.list(name="patterns.pool_holder", limit=2 * size):
            await client.wait(holder.id, PATIENCE_S)
        while (view := await client.show(POOL)).unread:  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(POLL_S)
        for _ in range(100):  # The last release is received before its checkpoint is set.
            if not (holders := await client.query(POOL, "holders", consistent=True)):
                break
            await asyncio.sleep(POLL_S)
        assert holders == [], f"seats are still held: {holders}"
        histories = [await client.history(POOL, generation=n) for n in range(view.generation + 1)]
        events = [decode(event) for history in histories for event in history.events]
        most = max(len(event.value) for event in events if isinstance(event, CellSet))
        used = {seat for _, seat in self.noted("seat")}
        assert max(most, len(used)) <= SEATS, (most, used)
        assert not self.noted("shared"), f"a seat had two holders: {self.noted('shared')}"
        print(
            f"{size} jobs through {counts['kills']} kills, {counts['waiting']} stopped in the line and "
            f"{counts['seated']} on a seat, {counts['retried']} retried: at most {most} holders, no seat shared, "
            "all seats free"
        )
