"""An event that is published in the application's transaction reaches its subscribers, and beats their timeouts."""

import time
from datetime import UTC, datetime

import pytest
import sqlalchemy as sa

from raftoral import (
    BlockingNode,
    Flow,
    InvalidInput,
    ReceiveSignal,
    Registry,
    Subscribe,
    Topic,
    durable,
)
from raftoral.cli import main
from raftoral.sqlalchemy import Transactions
from raftoral.transactions import relay
from tests.frameworks.deadlines import frozen_timers
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("frameworks")]

PAID = Topic("paid", int)


@durable
def invoice(timeout: str) -> Flow[list[int]]:
    """Collect up to two payments."""
    yield from Subscribe(PAID, "i/7")
    first = yield from ReceiveSignal(PAID).timeout(timeout)
    return [first, (yield from ReceiveSignal(PAID).timeout(timeout))]


@durable
def reminder(since: datetime) -> Flow[int]:
    """Wait for a payment from that time on."""
    yield from Subscribe(PAID, "i/7", since=since)
    return (yield from ReceiveSignal(PAID))


@pytest.fixture
def shop(tmp_path, monkeypatch):
    """Return the engine of a database, and its outbox."""
    monkeypatch.setattr(relay, "POLL_S", 0.02)
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)
    sql = Transactions(engine, outbox=True)
    sql.create_table()
    return engine, sql


def node_of(folder, *databases):
    """Return a node that delivers some outboxes."""
    return BlockingNode(
        Registry.of(invoice, reminder, *databases), data=folder, listen="127.0.0.1:0", groups=2
    )


def test_committed_events_beat_a_timeout_and_share_their_ids_with_direct_ones(shop, tmp_path):
    """One that is rolled back has no effect, and a wrong one raises inside the transaction."""
    engine, sql = shop
    with engine.connect() as connection:
        with pytest.raises(InvalidInput, match="topic paid takes int"):
            sql.publish(connection, PAID, "i/7", "one")
        sql.publish(connection, PAID, "i/7", 9)
        connection.rollback()
        sql.publish(connection, PAID, "i/7", 1, id="first")
        sql.publish(connection, "paid", "i/7", 2)
        connection.commit()
    with frozen_timers(), node_of(tmp_path / "data") as node:
        node.start(invoice, "1ms", id="r")
        node.publish(PAID, "i/7", 1, id="first")
        until(lambda: node.show("r").events >= 5 and not node.show("r").unread)
    with node_of(tmp_path / "data", sql) as node:
        assert node.wait("r", 60).result == [1, 2]


def test_a_restored_cluster_gets_its_lost_events_while_it_is_closed(shop, tmp_path):
    """Those in the backup do not come twice. The others wait for their place among the timers, as signals do."""
    engine, sql = shop
    old, new, backup = (str(tmp_path / name) for name in ("old", "new", "a.backup"))

    def publish(cents):
        with engine.begin() as connection:
            sql.publish(connection, PAID, "i/7", cents)
        until(lambda: node.list(name="topic.paid") and kept() == cents)

    def kept():
        return node.show("topic.paid:i%2F7").topic_key.events

    with node_of(old, sql) as node:
        node.start(invoice, "1d", id="r")
        publish(1)
        assert main(["backup", backup, "--node", old]) == 0
        publish(2)
        node.wait("r", 60)
    assert main(["restore", backup, "--data", new]) == 0
    with node_of(new, sql) as node:
        until(lambda: kept() == 2)
        until(lambda: node.show("r").park_code == "restored_signal")
        node.reopen()
        assert node.wait("r", 60).result == [1, 2]


def test_since_compares_the_time_of_an_events_row(shop, tmp_path):
    """Whether the run subscribes before or after a late delivery."""
    engine, sql = shop
    with engine.begin() as connection:
        sql.publish(connection, PAID, "i/7", 1)
    time.sleep(0.002)
    since = datetime.now(UTC)
    with engine.begin() as connection:
        sql.publish(connection, PAID, "i/7", 2)
    with node_of(tmp_path / "data") as node:
        node.start(reminder, since, id="before")
        until(lambda: node.show("before").events >= 3)
    with node_of(tmp_path / "data", sql) as node:
        assert (node.wait("before", 60).result, node.run(reminder, since, id="after")) == (2, 2)
