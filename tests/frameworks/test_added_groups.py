"""The outbox, the keys of steps and the purge, in clusters that add groups and are restored.

A run's group follows from its id and the number of groups. A restore from a backup *loses* the cluster that continued
after that backup, while the application's database keeps what the lost cluster has written.
"""

import asyncio
import threading
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace

import pytest
import sqlalchemy as sa

from raftoral import Registry, Worker
from raftoral.runtime.backup.recovery import Recovery
from raftoral.sqlalchemy import Transactions
from raftoral.storage.opening import FolderStore
from tests.cli.processes import free_address
from tests.frameworks.growing import Bank, check_growths_around_restores, credit, payment
from tests.frameworks.urls import new_url
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("frameworks")]


@pytest.fixture
def bank(request, tmp_path):
    """Return a bank on SQLite, or on the kind of database that the test asks for."""
    engine = sa.create_engine(new_url(request, getattr(request, "param", "sqlite")))
    sql = Transactions(engine, outbox=True)
    sql.create_table()

    def committed(work, *args, **options):
        with engine.begin() as connection:
            return work(connection, *args, **options)

    def query(connection, text):
        result = connection.execute(sa.text(text))
        return result.all() if result.returns_rows else None

    @sql.transactional
    def post(connection, text):
        connection.execute(sa.text("insert into entries values (:text)"), {"text": text})

    start, signal = partial(committed, sql.start), partial(committed, sql.signal)
    made = Bank(tmp_path, partial(committed, query), post, start, signal)
    made.purge = partial(sql.purge, older_than="0s")
    yield made
    engine.dispose()


@pytest.mark.release
@pytest.mark.parametrize("bank", ["postgres"], indirect=True)
def test_each_row_has_its_run_and_each_step_commits_once(bank):
    """No run that ended before a backup starts again, although its id is free."""
    check_growths_around_restores(bank, 8)


def test_a_group_that_is_added_again_has_none_of_the_rows_of_its_number(bank):
    """The cluster grows and is restored again before it sees the database. The lost groups' clocks were far behind."""
    with bank.node() as node:
        backup = bank.backup(node)
        node.grow_groups(4)
        lost = bank.release(bank.start("lost", 6))
        bank.settle(node)
    bank.query("update raftoral_outbox set delivered_at = id where cluster_id like '%/%'")
    with bank.node(backup, Registry()) as node:
        node.grow_groups(4)
        backup = bank.backup(node)
    with bank.node(backup) as node:
        last = bank.release(bank.start("last", 1))
        bank.settle(node)
    bank.check(last, lost)


def test_a_recovery_without_an_added_group_gets_only_its_rows_again(bank, tmp_path):
    """Ids that ended before the growth would now start there too, but their rows went to a founding group."""
    with bank.node() as node:
        run_ids = bank.release(bank.start("early", 6))
        bank.settle(node)
        node.grow_groups(3)
        run_ids += bank.release(bank.start("late", 6))
        bank.settle(node)
    rows = bank.query("select run_id from raftoral_outbox where cluster_id like '%/3'")
    lost = {run_id for (run_id,) in rows}
    assert lost
    with closing(FolderStore(tmp_path / "data")) as store:
        store.drop(3)
    with Recovery([tmp_path / "data"]) as recovery:
        recovery.rebuild(reopen=True)
    with bank.node() as node:
        run_ids += bank.release(bank.start("last", 1))
        bank.settle(node)
    bank.check({*run_ids} - lost, lost)


@pytest.mark.release
def test_a_worker_that_outlives_its_cluster_delivers_the_lost_rows_again(bank):
    """Only the worker has the database, so it must notice the restore itself."""
    workflows, api = Registry(workflows=[payment, credit]), {"http": free_address(), "trust": "all"}
    has_worker = threading.Event()

    def story():
        with bank.node(None, workflows, **api) as node:
            backup = bank.backup(node)
            node.grow_groups(4)
            assert has_worker.wait(60)
            lost = bank.release(bank.start("lost", 4))
            bank.settle(node)
        with bank.node(backup, workflows, **api):
            until(lambda: bank.finished.total() == 8)
        bank.check([], lost)

    async def main():
        played = asyncio.create_task(asyncio.to_thread(story))
        async with Worker(bank.registry(), f"http://{api['http']}", stop_grace=0):
            has_worker.set()
            await played

    asyncio.run(main())


def test_scheduled_runs_keep_their_group_and_their_keys(bank):
    """A backfill that is repeated after a restore commits no step again, although the number of groups differs."""
    due = datetime.now(UTC).replace(minute=0, second=0, microsecond=0) - timedelta(hours=2)

    def backfill(node, count):
        node.grow_groups(count)
        run_ids = node.backfill_schedule("hourly", due - timedelta(hours=5), due)
        until(lambda: len(node.list(status="completed")) == 6)
        return [node.show(each).group for each in run_ids]

    with bank.node() as node:
        node.put_schedule("hourly", credit, ["fee"], when="0 * * * *", end=datetime.now(UTC))
        backup = bank.backup(node)
        groups = backfill(node, 4)
    with bank.node(backup) as node:
        assert backfill(node, 7) == groups
    assert bank.query("select count(*) from entries") == [(6,)]


def test_a_purge_keeps_the_rows_of_live_runs_in_every_group(bank):
    """The rows stay even if a member without a majority still has an earlier, completed run with the same id."""
    with bank.node() as node:
        run_ids = bank.start("early", 4)
        bank.settle(node, but=run_ids)
        node.grow_groups(4)
        run_ids += bank.start("late", 6)
        bank.settle(node, but=run_ids)
        until(lambda: len(bank.query("select 1 from entries")) == 10)
        assert max(each.group for each in node.list()) > 2
        assert bank.purge(node) == 0
        stale = replace(node.show("early-0"), status="completed", unconfirmed=True)
        assert bank.purge(SimpleNamespace(show=lambda _: stale)) == 0
        bank.release(run_ids)
        bank.settle(node)
        assert bank.purge(node) == 20
