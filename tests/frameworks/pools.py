"""An application with two databases on any driver, a link that can break, and checks of its pools."""

import asyncio
import socket
import sqlite3
from contextlib import closing, suppress

import pymysql
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.util import await_only, greenlet_spawn

from raftoral.sqlalchemy import Transactions
from tests.harness.failover.servers import Router
from tests.waiting import until

SCHEMES = {
    "asyncpg": "postgresql+asyncpg",
    "psycopg_async": "postgresql+psycopg_async",
    "asyncmy": "mysql+asyncmy",
    "aiosqlite": "sqlite+aiosqlite",
    "psycopg": "postgresql+psycopg",
    "psycopg2": "postgresql+psycopg2",
    "pg8000": "postgresql+pg8000",
    "pymysql": "mysql+pymysql",
}
ASYNC_DRIVERS = ("asyncpg", "psycopg_async", "asyncmy", "aiosqlite")

SERIALIZABLE = {
    "postgresql": "set session characteristics as transaction isolation level serializable",
    "mysql": "set session transaction isolation level serializable",
    "sqlite": "select 1",  # It has that level already.
}


class Link(Router):
    """Calls `on_request` before it passes a request on. If that returns True, it cuts the connection instead."""

    on_request = None

    def _copy(self, source, sink):
        with suppress(OSError):
            is_client = source.getsockname()[1] == self.port
            while data := source.recv(65536):
                on_request = self.on_request
                if is_client and on_request is not None and on_request(data):
                    break
                sink.sendall(data)
        for each in (source, sink):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)


class Store:
    """One database with the table `ledger`, and an engine whose pool has one connection."""

    def __init__(self, request, driver, name, **options):
        scheme = SCHEMES[driver]
        self.vendor = scheme.partition("+")[0]
        if self.vendor == "sqlite":
            self.name = request.getfixturevalue("tmp_path") / f"{name}.db"
            url = f"{scheme}:///{self.name}"
        else:
            fixture = "mariadb" if self.vendor == "mysql" else "postgres"
            self.server = request.getfixturevalue(fixture)
            self.name = self.server.new_database()
            self.link = Link(self.server.port)
            request.addfinalizer(self.link.close)
            url = f"{scheme}://test@127.0.0.1:{self.link.port}/{self.name}"
        if driver == "pymysql":
            options["connect_args"] = {"ssl_disabled": True}
        create = create_async_engine if driver in ASYNC_DRIVERS else sa.create_engine
        self.source = create(url, **{"pool_size": 1, "max_overflow": 0} | options)
        self.engine = getattr(self.source, "sync_engine", self.source)
        self.query("create table {ledger} (entry text)")

    def query(self, sql):
        """Execute a statement on a connection outside the pool."""
        if self.vendor == "mysql":
            return self.server.query(sql.format(ledger=f"{self.name}.ledger"))
        sql = sql.format(ledger="ledger")
        if self.vendor == "postgresql":
            return self.server.query(self.name, sql)
        with closing(sqlite3.connect(self.name, timeout=0)) as connection:
            return connection.execute(sql).fetchall()

    def entries(self):
        """Return the entries that have been committed."""
        return [entry for (entry,) in self.query("select entry from {ledger}")]

    def is_idle(self):
        """Return whether no session has a transaction. MariaDB and SQLite show only those with a lock."""
        if self.vendor == "postgresql":
            return not self.query(
                "select 1 from pg_stat_activity where datname = current_database() "
                "and backend_type = 'client backend' and pid <> pg_backend_pid() and state <> 'idle'"
            )
        lock = "lock tables {ledger} write nowait" if self.vendor == "mysql" else "begin exclusive"
        try:
            self.query(lock)
        except pymysql.OperationalError, sqlite3.OperationalError:
            return False
        return True

    def listen(self, event, *, commits=False):
        """Send a statement through the driver's cursor at each such event."""
        sql = SERIALIZABLE[self.vendor] if event == "connect" else "select count(*) from ledger"

        def listener(target, *_):
            driver = target.connection if event == "begin" else target
            if driver is not None:
                cursor = driver.cursor()
                cursor.execute(sql)
                cursor.close()
                if commits:
                    driver.commit()

        sa.event.listen(self.engine, event, listener)

    def request(self, entry):
        """Commit an entry as the application would, and return the isolation level of that transaction."""
        with self.engine.begin() as connection:
            connection.exec_driver_sql(f"insert into ledger values ('{entry}')")
            return connection.get_isolation_level()

    async def check(self, entry, level, *, may_be_dead=False):
        """Assert that the pool has exactly its places, and no transaction, and that a request works as before."""
        assert self.engine.pool.checkedout() == 0, entry
        await asyncio.to_thread(until, self.is_idle)
        if may_be_dead:
            try:
                await greenlet_spawn(self.request, "first after a cut")
            except Exception:  # A dead connection raises, so it loses nothing.
                if self.engine.driver == "pg8000":
                    self.engine.dispose()  # SQLAlchemy keeps one that dies in a `begin` listener.
        assert await greenlet_spawn(self.request, entry) == level, entry
        assert entry in self.entries()


def two_binds(main, archive):
    """Return `Transactions` for a session that sends the statements which mention the archive there."""

    class Routing(Session):
        def get_bind(self, mapper=None, clause=None, **_):
            return archive.engine if "archive" in str(clause) else main.engine

    if main.source is main.engine:
        return Transactions(sessionmaker(main.source, class_=Routing))
    return Transactions(async_sessionmaker(main.source, sync_session_class=Routing))


def transactional(store, sql, body, **options):
    """Return a coroutine function that calls `body` with a sync handle in a transaction, on any driver."""
    if store.source is store.engine:

        @sql.transactional(**options)
        def in_thread(handle) -> None:  # raftoral: allow RPY38 because the archive may get it twice
            body(handle)

        return lambda: asyncio.to_thread(in_thread)

    @sql.transactional(**options)
    async def on_loop(handle) -> None:  # raftoral: allow RPY38 because the archive may get it twice
        await handle.run_sync(body)
        await asyncio.sleep(0)

    return on_loop


def poll(sql):
    """Read the outbox as a node does."""
    database = sql._database()
    with database.autocommit():
        return database.execute("SELECT count(*) FROM {outbox}").rows


async def create_tables(sql):
    """Create Raftoral's tables, on any driver."""

    def create():
        if (awaitable := sql.create_table()) is not None:
            await_only(awaitable)

    await greenlet_spawn(create)
