"""A node waits for an outbox that only a worker delivers."""

import asyncio
import shlex

import pytest
import sqlalchemy as sa

from raftoral import InvalidInput, Node, Race, ReceiveSignal, Registry, Sleep, Worker, durable
from raftoral.machines.cluster import outbox_relays
from raftoral.runtime.transactions import outbox_questions
from raftoral.sqlalchemy import Transactions
from tests.advice.following import follow_on
from tests.frameworks import teller
from tests.waiting import until_async

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("frameworks")]


@durable
def claim(rival: str):
    """Race a withdrawal against a timer or a signal, once told to."""
    yield from ReceiveSignal("open")
    other = Sleep("1ms") if rival == "timer" else ReceiveSignal("approved")
    return (yield from Race("race", withdrawn=ReceiveSignal("withdraw"), other=other)).name


class Shop:
    """A database, and a data folder whose node has the outbox only if told so."""

    def __init__(self, folder):
        self.engine = sa.create_engine(f"sqlite:///{folder}/shop.db")
        self.sql = Transactions(self.engine, outbox=True)
        self.sql.create_table()
        self.data = folder / "data"

    def node(self, *databases):
        """Return a node on the folder."""
        registry = Registry.of(claim, *databases)
        return Node(registry, data=self.data, listen="127.0.0.1:0", http="127.0.0.1:0", groups=1)

    async def worker(self, node):
        """Return a worker that delivers the outbox."""
        token = await node.create_token(["work", "read", "values", "act"])
        registry = Registry.of(*teller.registry_of(self.sql).activities.values(), self.sql)
        return Worker(registry, node.url, token=token, slots=1)


async def recorded(node, count=1):
    """Wait until the cluster has so many outboxes on record."""

    async def read(engine):
        return len(outbox_relays.read(engine.services.routing.topology)) == count

    await until_async(lambda: node._with_engine(read))


async def winner(node, run_id):
    """Return the result of a run, which may be parked at first."""

    async def result():
        return (await node.show(run_id)).result

    await until_async(result)
    return await result()


@pytest.mark.parametrize("rival", ["timer", "signal"])
def test_a_committed_signal_wins_although_no_worker_runs(tmp_path, rival):
    """The node restarts meanwhile, so only the record in group 0 is left."""
    shop = Shop(tmp_path)

    async def main():
        async with shop.node() as node, await shop.worker(node):
            await recorded(node)
            for run_id in ("withdrawn", "other"):
                await node.start(claim, rival, id=run_id)
        with shop.engine.begin() as connection:
            shop.sql.signal(connection, "withdrawn", "withdraw")
        async with shop.node() as node:
            for run_id in ("withdrawn", "other"):
                await node.signal(run_id, "open")
                await node.signal(run_id, "approved")
            remote = node._engine.services.receipts.remote_outboxes
            await until_async(lambda: len(remote.open) >= 2)
            async with await shop.worker(node):
                return [await winner(node, run_id) for run_id in ("withdrawn", "other")]

    assert asyncio.run(main()) == ["withdrawn", "other"]


def _two_shops(folder):
    """Return two databases with equal names, for one cluster."""
    (folder / "other").mkdir()
    return Shop(folder), Shop(folder / "other")


def test_the_outboxes_of_two_shards_are_both_awaited(tmp_path):
    """The node's own says nothing about the one that a stopped worker has."""
    shop, shard = _two_shops(tmp_path)

    async def main():
        async with shop.node(shop.sql) as node:
            await recorded(node)
            async with await shard.worker(node):
                await recorded(node, 2)
            await node.start(claim, "timer", id="r")
        with shard.engine.begin() as connection:
            shard.sql.signal(connection, "r", "withdraw")
        async with shop.node(shop.sql) as node:
            await node.signal("r", "open")
            await until_async(lambda: node._engine.services.receipts.remote_outboxes.open)
            async with await shard.worker(node):
                return await winner(node, "r")

    assert asyncio.run(main()) == "withdrawn"


def test_a_new_shard_does_not_replace_one_whose_workers_are_stopped(tmp_path):
    """It has another address."""
    shop, shard = _two_shops(tmp_path)

    async def main():
        async with shop.node() as node:
            async with await shop.worker(node):
                await recorded(node)
            async with await shard.worker(node):
                await recorded(node, 2)
                await node.start(claim, "timer", id="r")
                await node.signal("r", "open")
                remote = node._engine.services.receipts.remote_outboxes
                await until_async(lambda: remote.open)
                return len(remote.lacking())

    assert asyncio.run(main()) == 2


def test_a_new_server_at_the_same_address_replaces_the_old_one(tmp_path):
    """No run waits for that."""
    shop = Shop(tmp_path)

    async def main():
        async with shop.node() as node:
            async with await shop.worker(node):
                await recorded(node)
            await node.start(claim, "timer", id="r")
            await node.signal("r", "open")
            shop.engine.dispose()
            (tmp_path / "shop.db").rename(tmp_path / "old.db")
            async with await Shop(tmp_path).worker(node):
                return await winner(node, "r")

    assert asyncio.run(main()) == "other"


def test_the_log_says_how_to_forget_the_outbox_of_retired_workers(tmp_path, monkeypatch, caplog):
    """The run parks, and continues after that command."""
    monkeypatch.setattr(outbox_questions, "CHECK_EVERY_S", 0.005)
    shop = Shop(tmp_path)

    async def main():
        async with shop.node() as node:
            async with await shop.worker(node):
                await recorded(node)
            await node.start(claim, "timer", id="r")
            await node.signal("r", "open")

            async def is_parked():
                return (await node.show("r")).park_code == "unread_outbox"

            await until_async(is_parked)
            await until_async(lambda: "workers forget" in caplog.text)
            name = shlex.split(caplog.text.split("`raftoral workers forget")[1].split("`")[0])[0]
            with pytest.raises(InvalidInput, match=name):
                await node.forget_activity("outbox:typo")
            await follow_on(
                caplog.text, "runtime/transactions/remote_outboxes.py: workers forget %s", node=node
            )
            return await winner(node, "r")

    assert asyncio.run(main()) == "other"


def test_an_outbox_that_only_nodes_had_is_forgotten_with_their_release(tmp_path):
    """No run waits for it."""
    shop = Shop(tmp_path)

    async def main():
        async with shop.node(shop.sql) as node:
            await recorded(node)
        async with shop.node() as node:
            await node.start(claim, "timer", id="r")
            await node.signal("r", "open")
            return await winner(node, "r")

    assert asyncio.run(main()) == "other"
