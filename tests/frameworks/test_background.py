"""A node's background work continues when a database hangs or fails, and says so meanwhile."""

import asyncio
import threading
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import await_only

from raftoral import BlockingNode, Flow, Registry, durable
from raftoral.runtime.monitoring import background_tasks
from raftoral.sqlalchemy import Transactions
from raftoral.transactions import abandoned, background_calls, locks, outbox, relay, service
from tests.frameworks.fences import Bank, plain
from tests.frameworks.urls import new_url
from tests.waiting import until

pytestmark = pytest.mark.xdist_group("frameworks")


@durable
def note() -> Flow[None]:
    """Do nothing."""
    yield from ()


class Shop:
    """The web process of an application on SQLite."""

    def __init__(self, url):
        self.url, self.engine = url, sa.create_engine(url, poolclass=sa.NullPool)
        self.sql = Transactions(self.engine, outbox=True)
        self.sql.create_table()

    def start(self, run_id, name="note"):
        """Commit a start."""
        with self.engine.begin() as connection:
            self.sql.start(connection, name, [], id=run_id)

    def query(self, sql):
        """Return the first column of a statement's rows."""
        with self.engine.begin() as connection:
            result = connection.exec_driver_sql(sql)
            return result.scalars().all() if result.returns_rows else None


@pytest.fixture
def shop(request, monkeypatch):
    """Return a shop whose nodes poll often."""
    monkeypatch.setattr(relay, "POLL_S", 0.02)
    monkeypatch.setattr(relay, "RETRY_S", 0.02)
    return Shop(new_url(request, "sqlite"))


def node_of(sql):
    """Return a node that serves a database."""
    return BlockingNode(
        Registry(workflows=[note], databases=[sql]), data=":memory:", listen="127.0.0.1:0", groups=1
    )


def warnings(node):
    """Return the texts of `doctor`'s warnings, by code."""
    return {each.code: each.text for each in node.status().warnings if each.severity != "note"}


def metric(node, name):
    """Return the value of a metric that has one series."""
    (line,) = [
        each for each in node.metrics().splitlines() if each.startswith(f"raftoral_{name}{{")
    ]
    return float(line.split()[-1])


@contextmanager
def silent_pool(engine, *, is_async=False):
    """Let every statement on a connection of the engine's own pool hang. Yield the list of those."""
    released, hung = threading.Event(), []

    def hang(connection, _cursor, statement, *_):
        if connection.connection._pool is engine.pool:
            hung.append(statement)
            await_only(asyncio.Event().wait()) if is_async else released.wait(60)

    sa.event.listen(engine, "before_cursor_execute", hang)
    try:
        yield hung
    finally:
        released.set()


@pytest.mark.sampled
@pytest.mark.parametrize("is_async", [False, True])
def test_delivery_and_purge_leave_a_silent_pool(shop, monkeypatch, caplog, is_async):
    """Each loses one connection to it."""
    monkeypatch.setattr(background_calls, "RESPONSE_S", 0.1)
    monkeypatch.setattr(service, "SCAN_RESPONSE_S", 0.1)
    engine = source = sa.create_engine(shop.url)
    if is_async:
        source = create_async_engine(shop.url.replace("sqlite:", "sqlite+aiosqlite:"))
        engine = source.sync_engine
    shop.start("a")
    sql = Transactions(source, outbox=True, purge_after="20ms")
    with silent_pool(engine, is_async=is_async) as hung, node_of(sql) as node:
        until(lambda: not shop.query("select id from raftoral_outbox"))
        assert node.wait("a").status == "completed"
    assert len(hung) <= 4  # The relay, the purge, the audit and the report of losses.
    assert "the outbox is not being delivered: DatabaseTimeout" in caplog.text


def test_a_purge_skips_a_replica(shop, monkeypatch, caplog):
    """It logs nothing and `doctor` has no note, whereas another error names the database."""
    monkeypatch.setattr(service, "REPORT_EVERY_S", 0.02)
    shop.start("a")
    shop.query("update raftoral_outbox set state = 'delivered', updated_at = 1")
    url = shop.url.replace("sqlite:///", "sqlite:///file:") + "?mode=ro&uri=true"
    engine, statements = sa.create_engine(url), []
    sa.event.listen(engine, "before_cursor_execute", lambda *args: statements.append(args[2]))
    with node_of(Transactions(engine, purge_after="20ms")) as node:
        until(lambda: sum(each.startswith(("INSERT", "DELETE")) for each in statements) > 3)
        assert "cannot" not in caplog.text
        assert not [each for each in node.status().warnings if "read-only" in each.text]
        shop.query("alter table raftoral_outbox rename column state to other")
        until(lambda: "transactional activities in the database " in caplog.text)


def test_an_abandoned_call_executes_no_further_statement():
    """The next call has twice the time."""
    released, executed, closed = threading.Event(), [], []
    database = SimpleNamespace(
        execute=executed.append,
        leave_pool=list,
        release_place=list,
        disconnect=lambda: closed.append(1),
    )

    async def main():
        calls = background_calls.BackgroundCaller(background_calls.Source(lambda: database), 0.01)
        for limit in ("0.01", "0.02"):
            with pytest.raises(background_calls.DatabaseTimeout, match=f"for {limit} s"):
                await calls.run(lambda each: released.wait(60) and each.execute("stale"))
        await calls.close()

    asyncio.run(main())
    released.set()
    until(lambda: len(closed) >= 2)
    assert not executed


def test_an_outbox_that_lags_or_cannot_be_read_is_reported(shop):
    """Until the cause is gone."""
    shop.start("a", "undeployed")
    shop.query("update raftoral_outbox set created_at = created_at - 7200000")
    with node_of(shop.sql) as node:
        until(lambda: "lags by 2h" in warnings(node).get("outbox_lagging", ""))
        assert metric(node, "outbox_lag_seconds") >= 7200
        assert metric(node, "background_last_success_timestamp_seconds") > 0
        shop.query("alter table raftoral_outbox rename to gone")
        until(
            lambda: (
                "(OperationalError); it last succeeded" in warnings(node).get("outbox_failing", "")
            )
        )
        assert [each.code for each in node.attention().warnings] == ["outbox_failing"]
        shop.query("delete from gone")
        shop.query("alter table gone rename to raftoral_outbox")
        until(lambda: metric(node, "outbox_lag_seconds") < background_tasks.LAG_S)
        assert not {"outbox_failing", "outbox_lagging"} & {*warnings(node)}


def test_a_row_that_cannot_be_updated_holds_up_only_its_run(shop, monkeypatch):
    """On its own page and on later ones."""
    monkeypatch.setattr(outbox, "BATCH", 2)
    for run_id in "abac":
        shop.start(run_id)
    shop.query(
        "create trigger t before update on raftoral_outbox when old.id = 1 begin select raise(abort, 'no'); end"
    )
    pending = "select id from raftoral_outbox where state = 'pending' order by id"
    with node_of(shop.sql):
        until(lambda: shop.query(pending) == [1, 3])
        shop.query("drop trigger t")
        until(lambda: not shop.query(pending))


@pytest.mark.long
def test_one_database_does_not_hold_up_the_watcher_of_another(request, monkeypatch):
    """The watcher of the first hangs."""
    monkeypatch.setattr(abandoned, "GRACE_S", 0.0)
    monkeypatch.setattr(abandoned, "CHECK_EVERY_S", 0.01)
    monkeypatch.setattr(background_calls, "RESPONSE_S", 600.0)
    stuck, other = (Bank(new_url(request, "postgres"), poolclass=sa.NullPool) for _ in range(2))
    end_session, hangs = abandoned._end_session, threading.Event()

    def end_unless_stuck(entry, database):
        if database.engine is stuck.engine:
            hangs.set()
            stuck.release.wait(600)
        return end_session(entry, database)

    monkeypatch.setattr(abandoned, "_end_session", end_unless_stuck)
    stuck.hang_once()
    other.hang_once()
    first, second = (
        BlockingNode(each.registry, data=":memory:", listen="127.0.0.1:0", groups=1)
        for each in (stuck, other)
    )
    with first, second:
        try:
            first.start(plain, 1000, "300ms")
            assert hangs.wait(60)
            second.start(plain, 1000, "300ms", id="r")
            until(lambda: second.show("r").status == "completed")
            until(lambda: 'task="sessions"' in second.metrics())
        finally:
            stuck.release.set()
            other.release.set()
    assert other.finish() == [-30]


@pytest.mark.long
@pytest.mark.parametrize("right", ["login", "role"])
def test_a_session_is_ended_under_a_switched_role(postgres, right):
    """Either the login or the role has the right to. The transaction keeps its role."""
    name = postgres.new_database()
    postgres.query(name, f"create role {name} {'in role pg_signal_backend' * (right == 'role')}")
    postgres.query(name, f"alter database {name} owner to {name}")
    for user in (f"{name}a", f"{name}b"):
        postgres.query(name, f"create role {user} login noinherit in role {name}")
        postgres.query(name, f"alter role {user} set role = {name}")
    address = f"127.0.0.1:{postgres.port}/{name}"
    one, two = (
        Transactions(
            sa.create_engine(f"postgresql+psycopg://{name}{user}@{address}", poolclass=sa.NullPool)
        )
        for user in ("aa" if right == "login" else "ab")
    )
    one.create_table()
    holder, ender = one._database(), two._database()
    with pytest.raises(sa.exc.OperationalError), holder.own_transaction():  # noqa: PT012
        lock = locks.take(holder, "1" * 32)
        with ender.own_transaction():
            assert locks.end_holder(ender, locks.holder(ender, lock.name))
            assert ender.execute("SELECT current_user").rows == [(name,)]
            until(lambda: locks.holder(ender, lock.name) is None)
