"""Receipts share statements, each of which commits by itself."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa

from raftoral.sqlalchemy import Transactions
from raftoral.transactions import row_updates
from tests.frameworks.urls import new_url

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("frameworks")]

IDS = range(1, 41)


@pytest.fixture(params=["sqlite", "postgres", "mariadb"])
def sql(request):
    """Return an outbox with pending rows."""
    engine = sa.create_engine(new_url(request, request.param))
    sql = Transactions(engine, outbox=True)
    sql.create_table()
    with engine.begin() as connection:
        for _ in IDS:
            sql.start(connection, "order")
    yield sql
    engine.dispose()


def receipts(cluster, ids=IDS):
    """Return receipts that differ in a column of each type."""
    return {
        id: {
            "state": "delivered",
            "cluster_id": cluster,
            "delivered_at": 2**40 + id,
            "lineage": f"{cluster}-{id}" if id % 3 else None,
            "payload": bytes([0, 255, id]),
        }
        for id in ids
    }


def record(sql, changes):
    """Change rows as a relay does."""
    database = sql._database()
    with database.autocommit():
        row_updates.update_all(database, changes)


def stored(sql, like):
    """Return the stored values of the rows and columns in ``like``."""
    with sql._source.connect() as connection:
        rows = {row["id"]: row for row in connection.execute(sql._outbox.select()).mappings()}
    return {id: {name: rows[id][name] for name in values} for id, values in like.items()}


def test_each_row_gets_its_own_values_and_keeps_its_first_receipt(sql):
    """A refusal and a large payload each have their own statement."""
    changes, statements = receipts("a"), []
    changes[36] = {"state": "refused", "error": "RunEnded"}
    changes[40]["payload"] = bytes(10_000)
    sa.event.listen(sql._source, "before_cursor_execute", lambda *call: statements.append(call[2]))
    record(sql, changes)
    assert sum(each.startswith("UPDATE") for each in statements) == 5
    assert stored(sql, changes) == changes
    record(sql, receipts("b"))
    expected = changes | receipts("b", [36])
    assert stored(sql, expected) == expected


@pytest.mark.parametrize("sql", ["postgres", "mariadb"], indirect=True)
def test_two_nodes_record_the_same_rows_at_once(sql):
    """Each row gets one whole receipt, in whatever order they name the rows."""
    both, together = (receipts("a"), receipts("b", IDS[::-1])), threading.Barrier(2)

    def race(changes):
        together.wait()
        record(sql, changes)

    with ThreadPoolExecutor(2) as nodes:
        for _ in range(20):
            with sql._source.begin() as connection:
                connection.execute(sql._outbox.update().values(state="pending"))
            list(nodes.map(race, both))
            for id, row in stored(sql, both[0]).items():
                assert row in (both[0][id], both[1][id])


@pytest.mark.parametrize("sql", ["postgres", "mariadb"], indirect=True)
def test_a_receipt_does_not_wait_for_the_applications_open_transaction(sql):
    """MariaDB would scan so small a table, and wait at the new row."""
    with ThreadPoolExecutor(1) as node, sql._source.begin() as connection:
        sql.start(connection, "order")
        node.submit(record, sql, receipts("a")).result(30)
    assert stored(sql, receipts("a")) == receipts("a")


@pytest.mark.parametrize("sql", ["sqlite"], indirect=True)
def test_after_a_deadlock_the_rows_are_recorded_one_by_one(sql):
    """A statement for one row cannot deadlock."""

    class Deadlock(Exception):
        sqlstate = "40P01"

    def refuse_batches(_connection, _cursor, statement, *_):
        if "CASE" in statement:
            raise Deadlock

    sa.event.listen(sql._source, "before_cursor_execute", refuse_batches)
    record(sql, receipts("a"))
    assert stored(sql, receipts("a")) == receipts("a")
