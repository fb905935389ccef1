"""What the application's database tells of a lost commit, an older data folder and a late commit."""

import asyncio
import shutil
import threading
from datetime import UTC, datetime

import pytest
from sqlalchemy import Connection, create_engine, text

from raftoral import (
    BlockingNode,
    Compute,
    ReceiveSignal,
    Registry,
    Subscribe,
    Topic,
    UsageError,
    Worker,
    activity,
    durable,
)
from raftoral.cli import main
from raftoral.sqlalchemy import Transactions
from raftoral.transactions.commit_dates import CommitDates
from tests.waiting import until

pytestmark = [pytest.mark.long]

MOVES = Topic("moves", str)


@durable
def transfer():
    """Book twice, on a worker."""
    yield from Compute("debit", "witness.book", -5)
    yield from ReceiveSignal("approved")
    yield from Compute("credit", "witness.book", 5)


@durable
def shipment(since: datetime):
    """Return the first move since a time."""
    yield from Subscribe(MOVES, "box", since=since)
    return (yield from ReceiveSignal(MOVES))


@pytest.fixture
def engine(tmp_path):
    """Return the engine of a SQLite file."""
    engine = create_engine(f"sqlite:///{tmp_path}/app.db")
    with engine.connect() as connection:
        connection.exec_driver_sql("pragma journal_mode=wal")
    yield engine
    engine.dispose()


def node_of(folder, *members, **settings):
    """Return a node with one group."""
    return BlockingNode(Registry.of(*members), data=folder, groups=1, **settings)


def test_a_worker_builds_on_no_lost_commit(engine, tmp_path):
    """The node has no access to the database."""
    sql, booked, is_over = Transactions(engine), [], threading.Event()
    sql.create_table()

    @activity("witness.book", remote=True)
    @sql.transactional
    def book(_connection: Connection, cents: int) -> None:
        booked.append(cents)

    async def serve(url, token):
        async with Worker(Registry.of(book), url, token=token):
            await asyncio.to_thread(is_over.wait)

    with node_of(tmp_path / "data", transfer, http="127.0.0.1:0") as node:
        work = serve(node.node.url, node.create_token("work"))
        (thread := threading.Thread(target=asyncio.run, args=[work])).start()
        try:
            until(lambda: node.workers().activities)
            for run in "lost", "kept":
                node.start(transfer, id=run)
                until(lambda run=run: "approved" in node.show(run).waiting_for)
            with engine.begin() as connection:
                connection.execute(text("delete from raftoral_results where run_id = 'lost'"))
            node.signal("lost", "approved")
            node.signal("kept", "approved")
            until(lambda: node.show("lost").status != "running")
            assert "lacks the row" in node.show("lost").reason
            assert (node.wait("kept", 30).status, booked) == ("completed", [-5, -5, 5])
        finally:
            is_over.set()
            thread.join()


def test_a_single_node_refuses_a_folder_that_its_outbox_has_passed(engine, tmp_path):
    """The newest folder starts, and so does the older one after the advised command."""
    sql, data, copy = Transactions(engine, outbox=True), tmp_path / "data", tmp_path / "copy"
    sql.create_table()

    def is_delivered():
        with engine.connect() as connection:
            return connection.scalar(text("select state from raftoral_outbox")) == "delivered"

    with node_of(data, MOVES, sql):
        pass
    shutil.copytree(data, copy)
    with node_of(data, MOVES, sql):
        with engine.begin() as connection:
            sql.publish(connection, MOVES, "box", "loaded")
        until(is_delivered)
    with node_of(data, MOVES, sql):
        pass
    with pytest.raises(UsageError, match="older copy"), node_of(copy, MOVES, sql):
        pass
    assert main(["recover", "--data", str(copy), "--force-new-cluster"]) == 0
    with node_of(copy, MOVES, sql):
        pass


def test_an_event_is_dated_by_the_last_poll_that_missed_it(engine, tmp_path, monkeypatch):
    """Its row was written before ``since``."""
    sql, polls, end_pass = Transactions(engine, outbox=True), [], CommitDates.end_pass
    sql.create_table()
    monkeypatch.setattr(CommitDates, "end_pass", lambda *a: polls.append(end_pass(*a)))
    with node_of(tmp_path / "data", shipment, MOVES, sql) as node:
        with engine.begin() as connection:
            sql.publish(connection, MOVES, "box", "loaded")
            polls.clear()
            until(lambda: len(polls) > 1)
            node.start(shipment, datetime.now(UTC), id="s")
            polls.clear()
            until(lambda: len(polls) > 1)
        assert node.wait("s", 30).result == "loaded"
