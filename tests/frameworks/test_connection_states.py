"""Which connections are kept or replaced, and what an error on them means. `test_interrupted_calls.py` has the law."""

import asyncio
import copy
import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
import sqlalchemy as sa
from sqlalchemy.util import await_only, greenlet_spawn

from raftoral import (
    BlockingNode,
    Compute,
    Flow,
    Node,
    Registry,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from raftoral.sqlalchemy import Transactions
from tests.frameworks import pools
from tests.waiting import until_async

pytestmark = pytest.mark.long

INSERT = sa.text("insert into ledger values ('step')")
ARCHIVE = sa.text("insert into ledger values ('archive')")
READS_LEVEL = re.compile(rb"show transaction isolation level|SELECT @@\w+_isolation")
NODE = {"listen": "127.0.0.1:0", "groups": 1}


class SoldOut(Exception):
    """A declared error."""


@durable("two_attempts")
def two_attempts() -> Flow[str]:
    """Return the result of a step that may fail once."""
    return (yield from Compute("step", "step").retry(2, first="10ms"))


@durable("reserve")
def reserve() -> Flow[str]:
    """Return how a step has ended under the default rules."""
    try:
        return (yield from Compute("step", "step").raises(SoldOut))
    except WorkflowFailed as error:
        return f"failed: {error}"


def run_closing(main, *stores):
    """Run a coroutine, and close the stores' connections on its loop."""

    async def closing():
        try:
            return await main
        finally:
            for store in stores:
                await greenlet_spawn(store.engine.dispose)

    return asyncio.run(closing())


def run_step(step):
    """Return the result of `two_attempts` with this activity."""
    with BlockingNode(
        Registry(workflows=[two_attempts], activities=[step]), data=":memory:", **NODE
    ) as node:
        return node.run(two_attempts)


# ------------------------------------------------------------------ isolation levels
@pytest.mark.parametrize("level", [None, "SERIALIZABLE"])
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg", "psycopg2", "pg8000", "pymysql"])
def test_an_ordinary_engine_keeps_its_connection(request, caplog, driver, level):
    """Its level is compared only once, and nothing is logged."""
    store = pools.Store(request, driver, "main", isolation_level=level)
    sql, queries = Transactions(store.source, outbox=True), []
    step = pools.transactional(
        store, sql, lambda own: own.execute(INSERT), isolation="serializable"
    )

    async def main():
        await pools.create_tables(sql)
        before = await greenlet_spawn(store.request, "before")
        store.link.on_request = lambda data: queries.append(bool(READS_LEVEL.search(data)))
        await greenlet_spawn(pools.poll, sql)
        compared = sum(queries)
        for _ in range(3):
            await step()
            await greenlet_spawn(pools.poll, sql)
        assert sum(queries) == compared
        await store.check("after", before)

    run_closing(main(), store)
    assert store.link.connections == 1
    assert not caplog.records


def test_a_level_from_a_listener_draws_one_warning(request, caplog):
    """It names the option that avoids the reconnections."""
    store = pools.Store(request, "psycopg", "main")
    store.listen("connect", commits=True)
    sql = Transactions(store.source, outbox=True)
    sql.create_table()
    for _ in range(3):
        pools.poll(sql)
    assert store.request("after") == "SERIALIZABLE"
    store.engine.dispose()
    (message,) = caplog.messages
    assert 'create_engine(isolation_level="SERIALIZABLE")' in message


def test_a_poll_leaves_the_drivers_autocommit_on(request):
    """The application's next write has no commit."""
    store = pools.Store(request, "psycopg", "main", connect_args={"autocommit": True})
    sql = Transactions(store.source, outbox=True)
    sql.create_table()
    pools.poll(sql)
    with store.engine.connect() as connection:
        connection.execute(INSERT)
    store.engine.dispose()
    assert store.entries() == ["step"]


@pytest.mark.parametrize(
    ("driver", "query"),
    [("pg8000", "show transaction_isolation"), ("pymysql", "select @@tx_isolation")],
)
def test_a_steps_level_does_not_stay_on_an_engine_with_autocommit(request, driver, query):
    """These drivers set the level on the server, where turning autocommit on again leaves it."""
    store = pools.Store(request, driver, "main", isolation_level="AUTOCOMMIT")

    def level():
        with store.engine.connect() as connection:
            return connection.exec_driver_sql(query).scalar()

    before = level()
    Transactions(store.source).transactional(isolation="serializable")(lambda _connection: None)()
    assert level() == before
    store.engine.dispose()


# ------------------------------------------------------------------ rollbacks
@pytest.mark.parametrize("driver", ["psycopg", "pymysql"])
def test_an_open_savepoint_on_the_second_database_keeps_the_error(request, driver):
    """The session rolls that savepoint back when it closes."""
    stores = [pools.Store(request, driver, name) for name in ("main", "archive")]

    @pools.two_binds(*stores).transactional
    def step(session) -> None:
        session.begin_nested()
        session.execute(ARCHIVE)
        raise SoldOut

    with pytest.raises(SoldOut):
        step()
    for store in stores:
        store.request("after")
        store.engine.dispose()
    assert [each.entries() for each in stores] == [["after"]] * 2


def test_a_step_does_not_disturb_a_request_in_a_listener_of_the_second_engine(request):
    """SQLAlchemy iterates over an event's listeners while it calls them."""
    stores = [pools.Store(request, "asyncpg", name, pool_size=2) for name in ("main", "archive")]
    archive, step_ended, waiting = stores[1], asyncio.Event(), []
    sa.event.listen(archive.engine, "begin", lambda _connection: None)

    @sa.event.listens_for(archive.engine, "engine_connect")
    def wait_once(_connection):
        if not waiting:
            waiting.append(True)
            await_only(step_ended.wait())

    @pools.two_binds(*stores).transactional
    async def step(session) -> None:
        await session.execute(ARCHIVE)

    async def main():
        other = asyncio.create_task(greenlet_spawn(archive.request, "request"))
        await until_async(lambda: waiting)
        await step()
        step_ended.set()
        await other

    run_closing(main(), *stores)
    assert sorted(archive.entries()) == ["archive", "request"]


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg_async"])
def test_a_cancellation_between_statements_keeps_the_connections(request, driver):
    """Both databases are rolled back, so their temporary tables would survive."""
    stores = [pools.Store(request, driver, name) for name in ("main", "archive")]

    @pools.two_binds(*stores).transactional
    async def step(session) -> None:
        await session.execute(INSERT)
        await session.execute(ARCHIVE)
        asyncio.current_task().cancel()
        await asyncio.sleep(60)

    async def main():
        with pytest.raises(asyncio.CancelledError):
            await asyncio.create_task(step())
        for store in stores:
            await store.check("after", "READ COMMITTED")

    run_closing(main(), *stores)
    assert [(each.link.connections, each.entries()) for each in stores] == [(1, ["after"])] * 2


@pytest.mark.parametrize("has_listener", [False, True], ids=["plain", "checkout"])
@pytest.mark.parametrize("busy", ["main", "archive"])
def test_a_rollback_that_meets_a_running_query_discards(request, busy, has_listener):
    """Its adapter would forget the transaction that asyncpg has refused to roll back."""
    stores = [pools.Store(request, "asyncpg", name) for name in ("main", "archive")]
    store, queries = stores[busy == "archive"], []
    if has_listener:
        store.listen("checkout")
    is_running = "select 1 from pg_stat_activity where wait_event = 'PgSleep'"

    @pools.two_binds(*stores).transactional
    async def step(session) -> None:
        await session.execute(INSERT)
        await session.execute(ARCHIVE)
        connection = await session.connection({"clause": busy})
        queries.append(asyncio.create_task(connection.exec_driver_sql("select pg_sleep(1)")))
        await until_async(lambda: store.query(is_running) or queries[0].done())
        raise SoldOut

    async def main():
        with pytest.raises((SoldOut, sa.exc.InterfaceError)):
            await step()
        await asyncio.gather(*queries, return_exceptions=True)
        for each in stores:
            await each.check("after", "READ COMMITTED")

    run_closing(main(), *stores)
    assert [each.entries() for each in stores] == [["after"]] * 2


def test_a_cancellation_while_a_surplus_connection_closes_frees_one_place(request):
    """The pool has taken that place back by itself."""
    store = pools.Store(request, "asyncpg", "main", max_overflow=1)

    @Transactions(store.source).transactional
    async def step(connection) -> None:
        await connection.execute(INSERT)
        async with store.source.connect():  # Its connection then fills the pool.
            pass

    async def main():
        task = asyncio.create_task(step())
        sa.event.listen(store.engine, "close", lambda *_: task.cancel())
        with pytest.raises(asyncio.CancelledError):
            await task
        assert (store.engine.pool.checkedout(), store.engine.pool.overflow()) == (0, 0)

    run_closing(main(), store)


# ------------------------------------------------------------------ the meaning of an error
@pytest.mark.parametrize(
    ("reaction", "ending"),
    [("raises", "no seat after 1"), ("continues", "done after 2"), ("wraps", "done after 2")],
)
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg_async"])
def test_a_query_that_the_activity_gives_up_is_no_death(request, driver, reaction, ending):
    """A declared error reaches the workflow. An activity that continues without its transaction is retried."""
    store = pools.Store(request, driver, "main")
    sql = Transactions(store.source)

    @activity("step")
    @sql.transactional
    async def step(connection) -> str:
        attempt = current_attempt().attempt
        if attempt == 1:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.05):
                    await connection.exec_driver_sql("select pg_sleep(30)")
        if reaction == "raises":
            raise SoldOut(f"no seat after {attempt}")
        if reaction == "wraps":
            try:
                await connection.execute(INSERT)
            except sa.exc.SQLAlchemyError as error:
                raise SoldOut("cannot store") from error
        return f"done after {attempt}"

    async def main():
        await sql.create_table()
        async with Node(
            Registry(workflows=[reserve], activities=[step]), data=":memory:", **NODE
        ) as node:
            return await asyncio.wait_for(node.run(reserve), 60)

    assert ending in run_closing(main(), store)


def test_a_listener_may_use_notices_as_a_list(request):
    """It runs while Raftoral listens for a cancelled wait."""
    store, seen = pools.Store(request, "psycopg2", "main"), []
    sql = Transactions(store.source)
    sql.create_table()

    @sa.event.listens_for(store.engine, "checkin")
    def read_notices(driver, _record):
        notices = driver.notices
        notices.extend(["a", "b", "c"])
        notices.remove("b")
        seen.append(([*notices], len(notices), notices[-1], copy.copy(notices), "a" in notices))
        del notices[:]
        assert (notices, bool(notices)) == ([], False)

    assert run_step(activity("step")(sql.transactional(lambda _connection: "done"))) == "done"
    store.engine.dispose()
    assert seen[0] == (["a", "c"], 2, "c", ["a", "c"], True)


def test_the_second_attempt_uses_the_pool_if_the_server_has_no_room(request):
    """The first has an unknown outcome, so the second would rather have a new connection."""
    store = pools.Store(request, "psycopg", "main")
    sql = Transactions(store.source)
    sql.create_table()
    store.server.query("postgres", f"alter database {store.name} allow_connections false")

    @activity("step")
    @sql.transactional
    def step(_connection) -> str:
        if current_attempt().attempt == 1:
            raise TimeoutError
        return "done"

    assert run_step(step) == "done"
    store.engine.dispose()


@pytest.mark.release
@pytest.mark.processes
def test_so_does_the_second_attempt_with_djangos_pool(postgres):
    """The project needs a process of its own."""
    script = Path(__file__).with_name("django_full_server.py")
    environment = {"SHOP_PORT": str(postgres.port), "SHOP_NAME": postgres.new_database()}
    output = subprocess.check_output(
        [sys.executable, script], env=os.environ | environment, text=True, timeout=100
    )
    assert output == "done after 2\n"
