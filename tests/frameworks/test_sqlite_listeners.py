"""An application's listeners may start and end SQLite's transactions, through SQLAlchemy or the driver."""

import sqlite3
from contextlib import closing

import pytest
import sqlalchemy as sa

from raftoral.sqlalchemy import Transactions
from raftoral.transactions import outbox


def through_driver(statement):
    """Return a listener that SQLAlchemy's events do not see."""
    return lambda connection: connection.connection.driver_connection.execute(statement)


def through_sqlalchemy(statement):
    """Return a listener that they see."""
    return lambda connection: connection.exec_driver_sql(statement)


@pytest.mark.parametrize("end", [through_driver, through_sqlalchemy])
@pytest.mark.parametrize("start", [through_driver, through_sqlalchemy])
def test_a_listener_always_finds_a_transaction_to_end(start, end, tmp_path):
    """Reads, errors and writes keep their outcomes, and a read passes a writer unless the driver got the BEGIN."""
    file = tmp_path / "shop.db"
    options = {"isolation_level": None, "timeout": 0}
    engine = sa.create_engine(f"sqlite:///{file}", poolclass=sa.NullPool, connect_args=options)
    sql = Transactions(engine, outbox=True)
    sql.create_table()
    sa.event.listen(engine, "begin", start("BEGIN IMMEDIATE"))
    sa.event.listen(engine, "commit", end("/* ours */ COMMIT"))
    sa.event.listen(engine, "rollback", end("ROLLBACK"))
    database = sql._database()
    with closing(sqlite3.connect(file, **options)) as other:
        other.execute("CREATE TABLE notes (n)")
        if start is through_sqlalchemy:
            other.execute("BEGIN IMMEDIATE")
        with database.autocommit():
            assert outbox.last_pending(database) is None
        with pytest.raises(sa.exc.OperationalError, match="no such table"), database.autocommit():
            database.execute("SELECT * FROM missing")
        other.rollback()
        with database.autocommit():
            database.execute("SELECT * FROM notes")
            database.execute("INSERT INTO notes VALUES (1)")
        assert other.execute("SELECT * FROM notes").fetchall() == [(1,)]
