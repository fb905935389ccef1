"""The rows of the SQL drivers in the table of clients, against real servers."""

import asyncio
from contextlib import closing
from functools import partial
from importlib import import_module

import pymysql
import pytest
import sqlalchemy

from tests.replay.clients import kind_of, refusing


def _by_driver(name, port, sql):
    connect = import_module(name).connect
    with closing(
        connect(host="127.0.0.1", port=port, user="test", dbname="postgres")
    ) as connection:
        connection.cursor().execute(sql)


def _by_asyncpg(port, sql):
    async def execute():
        address = {"host": "127.0.0.1", "port": port, "user": "test", "database": "postgres"}
        connection = await import_module("asyncpg").connect(**address)
        try:
            await connection.execute(sql)
        finally:
            connection.terminate()

    asyncio.run(execute())


def _by_sqlalchemy(port, sql):
    url = f"postgresql+psycopg://test@127.0.0.1:{port}/postgres"
    with sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool).begin() as connection:
        connection.exec_driver_sql(sql)


@pytest.mark.parametrize(
    "driver",
    [partial(_by_driver, "psycopg"), partial(_by_driver, "psycopg2"), _by_asyncpg, _by_sqlalchemy],
    ids=["psycopg", "psycopg2", "asyncpg", "sqlalchemy"],
)
def test_postgresql_has_rolled_back_after_a_conflict(postgres, driver):
    """A duplicate key may follow other work. A connection that the server ends is lost."""
    expected = dict.fromkeys(["40001", "40P01", "55P03"], "unsent") | {"23505": "bug"}
    for state, kind in expected.items():
        sql = f"do $$ begin raise using errcode = '{state}'; end $$"
        assert kind_of(driver, postgres.port, sql) == kind, state
    assert kind_of(driver, postgres.port, "select pg_terminate_backend(pg_backend_pid())") == "lost"
    with refusing() as port:
        assert kind_of(driver, port, "select 1") == "unsent"


@pytest.mark.long
def test_an_empty_pool_has_sent_nothing():
    """Its server refuses connections."""
    from psycopg_pool import ConnectionPool

    with refusing() as port, ConnectionPool(f"host=127.0.0.1 port={port}", open=True) as pool:
        assert kind_of(pool.getconn, 0.05) == "unsent"


def test_mariadb_has_rolled_back_after_a_conflict(mariadb):
    """PyMySQL has the same rows as mysqlclient."""
    for number, kind in {1205: "unsent", 1213: "unsent", 1062: "bug"}.items():
        sql = f"signal sqlstate '40001' set mysql_errno = {number}"
        assert kind_of(mariadb.query, sql) == kind, number
    with refusing() as port:
        assert kind_of(partial(pymysql.connect, host="127.0.0.1", port=port)) == "unsent"
